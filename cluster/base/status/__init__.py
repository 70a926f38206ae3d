"""What the parts of a cluster report about themselves, as typed dictionaries.

A status is plain data at run time. It travels between processes that may run different releases, and commands print
it as JSON. Fields may therefore be added, but not renamed or removed. Fields that end in `_at` are seconds since 1970.

Read `cluster.py` first: it has what `timetier status --json` prints. `actors.py` has the fields of every actor, which
`nodes.py` (with `storage.py` and `cold.py`), `router.py`, `gateways.py` and `scaling.py` extend. `sink_runs.py`,
`backups.py` and `job_states.py` describe jobs, `tasks.py` background tasks, and `consumers.py` consumer groups.
`summary.py` puts a status into words.
"""
