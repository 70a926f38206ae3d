"""The cache node (the memory tier): keeps the newest pages of timelines, and serves reads with strong consistency.

Start with `service.py`, which receives the messages. A read then takes one of two paths:

- *Hit.* `lookups.py` finds its page in `pages/`, and `revalidation_batcher.py` has a majority confirm that the page is
  current. A page that memory lacks is first loaded from `disk/`.
- *Miss.* `read_scheduler.py` batches it in a batcher (`read_batchers.py`) and runs a strong read (`reader/`).

`client_reads.py`, `feeds.py` and `spans.py` have the four kinds of requests; `excerpt_fetches.py` gets what a feed
lacks before its revalidation. `shared_block_reads.py` and `liveness.py` wrap the transport to other nodes.
`read_stats.py` and `read_ages.py` count items by age. Imports run from here to `reader/` and `disk/`, and from there to
`pages/`.
"""
