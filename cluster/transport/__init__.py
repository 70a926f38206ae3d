"""How requests reach the nodes: merging, flow control, routing, time-outs and retries.

`lanes.py` merges concurrent calls into batches. `batch.py` sends a batch until every request has a result; read
`reads_and_writes.py` first, for the table of what each response leads to. Most reads end in `first_round.py`.
`probes.py` and `topology_poller.py` keep the client's view of the cluster current in the background.
"""
