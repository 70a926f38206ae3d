"""Programs that run on top of a cluster.

Start with `command_line.py`, the entry point of `timetier`; its commands are in `commands/`, except for `demo.py`.
`sink.py` is the Ray job that moves old items to the cold tier. `loading/` and `bench/` do the work of `timetier load`
and `timetier bench`. `supervisor.py` restarts a local Ray that has crashed.
"""
