"""One replica of a storage group as a pure object, without I/O, asyncio or a clock; `cluster/nodes/storage/` runs it.

Read `replica.py` first: it takes messages and time, and returns what to send. Imports run down this list:

* `query_dispatch.py`: the table of queries to a storage node, and how to add one;
* `replica.py`: creates the parts below and passes each input to one of them;
* `upkeep/`: background work, moves of buckets, restores;
* `queries/`: answers to readers, the sink, backups and inspection;
* `paxos/`: consensus, with one log per timeline and neither leader nor leases;
* `writes/`: what requests mean: appends, keeping the newest items, bounds of time;
* `state/`: what all of them share, on disk and in memory.
"""
