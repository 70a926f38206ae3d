"""Runs a worker of a consumer group on a store. The rules and the stored state are in `cluster/access/consumers/`.

`consumer.py` has what applications get: `Consumer` and `Work`. `worker.py` has the tasks that make a worker's calls,
and `direct.py` answers them for a store that talks to the nodes, as a gateway's does. `backlogs.py` reads items in the
order of their versions, where the log no longer reaches. `tracked_changes.py` notices a loop that is left early.
"""
