"""TimeTier over HTTP.

`gateway/` is the server, and `client/` the Python client that talks to it. Neither imports the other: `schema/` has
the requests, results and errors that they share.
"""
