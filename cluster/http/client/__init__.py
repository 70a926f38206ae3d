"""The light client: a store that talks to a gateway over HTTP, and imports neither Ray nor NumPy.

Its tables are the ordinary ones (`client/table.py`). Read `store.py` first: it turns their requests into those of the
public routes. `gateway.py` sends these and retries them, over `connection.py`. `watch.py` reads events.
`splitting.py` divides what a proxy refuses as too large.
"""
