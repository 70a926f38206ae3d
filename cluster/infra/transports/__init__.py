"""Transports move messages between nodes, as frames of bytes.

Read `base.py` first, the interface. The other files are the direct transport, over Unix sockets and TCP: `direct.py`
has its public names. The transport over Ray is in `actors/`, and the tests have one in memory.
"""
