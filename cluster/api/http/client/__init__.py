"""The light client: a store that talks to a gateway over HTTP, and imports neither Ray nor NumPy.

It uses the ordinary table classes (`cluster/api/client/table.py`). Read `store.py` first, which maps their operations
to the public routes. `gateway.py` sends and retries the requests, using `connection.py`. `watch.py` reads event
streams, and `cancellation.py` closes abandoned streams. `splitting.py` splits requests that a proxy rejects as too
large.
"""
