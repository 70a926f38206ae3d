"""The durable state of the Router, and the rules for changing it.

Read `router_state.py` first: it opens the state, and has one part for each subject. All parts read and write through
`store.py`. `file.py` defines what is stored.
"""
