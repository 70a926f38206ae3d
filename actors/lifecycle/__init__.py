"""Creating, finding and stopping the actors of a cluster: steps that commands and background actors share.

Read `actor_calls.py` first, then `node_lifecycle.py`. `idle_exit.py` is for actors that exist only while they have
work.
"""
