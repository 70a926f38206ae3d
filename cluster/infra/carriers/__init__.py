"""Carriers move messages between nodes, as frames of bytes.

Read `base.py` first, the interface. The other files are the direct carrier, over Unix sockets and TCP: `direct.py` has
its public names. The carrier over Ray is in `actors/`, and the tests have one in memory.
"""
