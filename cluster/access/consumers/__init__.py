"""Consumer groups: every change of a table, in order for each owner, by any number of workers (`Table.consume`).

The unit of work is an owner that is *behind*: its timeline has a later version than the group's *position* for it.
Safety rests on two rules, and on no clock:

1. A position only rises, and only to a version up to which all changes were done (`positions.py`).
2. A cursor of `Table.changes` is stored only when each owner before it is done, or has a *pending entry* (`behind.py`).

Leases (`membership.py`) only keep workers out of each other's way. Progress rests on the round of `behind.py`.

| file | what |
|---|---|
| `state.py` | one worker as a state machine; `api/client/consumers/` runs it |
| `behind.py` | the owners of its partitions that are behind, and whose turn it is |
| `sweeps.py` | the deletions that have left the log, as gaps between the items |
| `group_calls.py` | what a worker asks of its store |
| `groups.py`, `membership.py`, `positions.py` | the stored state: the list of groups, the workers, and what is done |
| `beginning.py` | lets a new group wait until all clocks date later changes after it |
| `change_batches.py` | reads the changes of owners from the replicas |
| `lag.py` | how far groups are behind |
| `losses.py` | counts the owners for which a group has lost changes |
| `waiting.py` | the changes that wait for groups, as the sink sees them: their large values, and purges |
| `repair.py` | makes the stored state usable again after a loss was accepted |
| `work_keys.py` | the idempotency keys of a group's work |
| `group_erasure.py`, `erased_owners.py`, `former_leases.py` | keep an erased owner out of groups and workers |
| `erased_names.py` | keeps it out of `Table.changes` |
"""
