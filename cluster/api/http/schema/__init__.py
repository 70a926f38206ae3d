"""What the gateway and the light client share: the shapes of requests, results and errors over HTTP.

Read `types.py` first, then `errors.py`. Nothing here imports aiohttp or NumPy.
"""
