"""Backup and restore of a whole cluster, to and from a folder or an object store.

Start with `format.py`, then `take.py` or `restore.py`.

| file | subject |
|---|---|
| `target.py` | the folder of backups: writes and reads whole files, by name |
| `listing.py` | lists a folder in the same way on every file system |
| `leases.py` | keeps pruning apart from backups and restores |
| `own_folder.py` | keeps apart the commands that take a backup under one name |
| `redacted_uri.py` | the backup URI without its credentials (pure) |
| `format.py` | content of a backup: manifest, parts with timelines and items, list of cold files |
| `columns.py` | converts between a replica's rows and the columns of a part (pure) |
| `cut.py` | takes the state of all storage groups at one instant (script) |
| `cut_dump.py`, `dump.py` | read the timelines of one group from it, in pages (script) |
| `open_jumps.py` | gives an open entry the version that it jumps to (pure) |
| `cold_files.py` | copies cold files out of a cluster, and into one, verified on the way |
| `take.py`, `copying.py`, `order.py` | takes a backup, in subtasks |
| `bucket_reader.py`, `cold_copies.py` | these subtasks: buckets into parts, and cold files |
| `part_index.py` | finds the parts that have some buckets |
| `group_dump.py`, `group_restore.py` | consumer groups, into a backup and out of it |
| `reuse.py` | takes unchanged timelines from the backup before |
| `survivors.py` | finds and reads the last replica of a group without a majority (script) |
| `salvage.py` | makes a backup from survivors consistent, and says what it lacks |
| `dependents.py` | does the same for a running cluster whose losses were accepted (script) |
| `unlinked_files.py` | finds the items of cold files that a survivor does not know |
| `current_blocks.py` | tells from cold files alone which of their rows are replaced |
| `held_up.py` | ends an ordinary backup that waits for a lost timeline, or a group that is down |
| `families.py` | which cluster has replaced which, and whose the folder is |
| `writer.py`, `take_over.py` | keep all others from writing backups there, until they take over |
| `destinations.py` | the folders that a cluster knows; notices one that has lost its backups |
| `erasure_files.py`, `erasure_folders.py` | the records of erased owners in a folder, and how they get there |
| `erased_names.py` | leaves the timelines of erased owners out of a backup |
| `waiting_parts.py` | leaves out the large values that only wait for consumer groups (pure) |
| `prune.py` | removes old backups, and the cold files that none needs |
| `reader.py` | reads a backup and checks everything that it reads |
| `choice.py`, `lineage.py` | which backup is meant in a folder of several clusters |
| `erased_since.py` | the erasures that a backup lacks, and its restore applies |
| `check.py` | checks a backup without restoring it |
| `link_rewriter.py` | rewrites links for a restored cluster, whose blocks may be in other files |
| `restore.py`, `restore_calls.py` | restores a backup to an empty cluster |
| `restore_subtasks.py` | its subtasks: cold files, and the states of each group |
| `state_sender.py` | sends a restore's states to the replicas |
| `table_items.py` | the items of some tables as they were visible at a backup |
| `table_restore.py` | restores one table or timeline into a running cluster |
"""
