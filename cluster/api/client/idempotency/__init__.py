"""What makes the attempts of a call with an idempotency key send the same requests.

`call_digests.py` identifies a call by its arguments, and `batch_sizes.py` lets the attempts of a bulk write split their
rows alike. The keys themselves are in `requests/keyed_writes.py`.
"""
