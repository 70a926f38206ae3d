"""The CPU of every public call: `run.py` is the command, `cases.py` has the calls, `sql.py` those of PostgreSQL."""
