"""The Router: the one actor that holds the topology and schedules the sink. No read or write passes through it.

Read `actor.py` first, then `state.py` for what it stores, and `copies.py` for how that outlives its disk. Nodes and
clients call it through `stub.py`.
"""
