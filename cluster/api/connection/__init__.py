"""Clients that know their Router, and the way to the Router of a local store.

Read `cluster_store.py` first. `local_stores.py` finds a local store, and `local_connection.py` connects to it through
`socket_calls.py`; `actors/client/` does both for a cluster. `local_session.py` has what the processes of a local store
share. `resolver.py` has the stores and tables that connect later, or elsewhere, as `following.py` does.
"""
