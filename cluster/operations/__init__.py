"""What keeps a cluster running, and what operators call.

`sink/` moves old items to the cold tier, and `sink_job/` gives it a connected store. `backup/` and `scaling/` are the
other jobs that move data. `router/` has the Router's state and rules. `admin/`, `dashboard/` and `logs/` show what
goes on.
"""
