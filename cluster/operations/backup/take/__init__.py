"""Takes a backup. Read `take.py` first; `copying.py` and `order.py` divide the work into subtasks.

| file | subject |
|---|---|
| `cut.py`, `cut_dump.py` | take the state of all storage groups at one instant, and read it (scripts) |
| `bucket_reader.py`, `cold_copies.py` | the subtasks: buckets into parts, and cold files |
| `group_dump.py` | consumer groups |
| `reuse.py` | takes unchanged timelines from the backup before |
| `erased_names.py`, `waiting_parts.py` | leave out erased owners, and large values that only wait for consumers |
| `own_folder.py` | keeps apart the commands that take a backup under one name |
| `held_up.py` | ends an ordinary backup that waits for a lost timeline, or a group that is down |
"""
