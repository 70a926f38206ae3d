"""The HTTP gateway: a server around one `AsyncStore`. Tokens: `rights.py`, `tokens.py`, `verdicts.py`, `scoped.py`."""
