"""What a storage node does about damage in its files, in the order in which it happens.

| file | job | its rules |
|---|---|---|
| `scrubber.py` | finds damage that nobody reads, and writes the file anew | `rocksdb/file_checks.py` |
| `bad_blocks.py` | cuts out what stays unreadable | `rocksdb/excision.py`, `replica/upkeep/gaps.py` |
| `relearner.py` | copies the lost timelines from the peers | `replica/paxos/relearning.py` |
| `rebuilder.py` | joins their remains, if an operator accepts a loss | `replica/paxos/rebuilding.py` |

`set_aside.py`, one folder up, keeps or removes the files that were cut out. The operator's side is `admin/losses.py`,
followed by `backup/salvage/dependents.py`.
"""
