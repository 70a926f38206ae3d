"""The HTTP gateway: a server around one `AsyncStore`.

Read `routes.py` first, which lists the routes. Then read `api.py`, which takes a request to its handler in
`handlers.py` or `events.py`. For the other subjects, begin here:

- Connections and time-outs: `server.py`, `connections.py`, `aiohttp_internals.py`.
- Rate limits and memory accounting: `limits.py`, `rates.py`, `quotas.py`.
- Authentication and authorization: `rights.py`, `token_cache.py`. Tokens for end users: `issuing.py`.
- Conditional writes of tokens and of the names of tables: `async_update.py`.
- Links to one item: `links.py`, `subject_rates.py`.
- Large values: `bodies.py` for uploads, `downloads.py` for raw downloads, `responses.py` for JSON.
"""
