"""The HTTP gateway: a server around one `AsyncStore`.

Read `routes.py` first, the table of routes; then `api.py`, a request's way to its handler in `handlers.py` or
`events.py`. Connections and limits begin at `server.py`, tokens at `rights.py`. Large values come in by `bodies.py`,
and go out by `downloads.py` or, in JSON, `responses.py`. What takes memory is counted by `limits.py`.
Tokens for end users begin at `issuing.py`.
"""
