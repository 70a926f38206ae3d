"""The second half of the comparison: a million owners, of whose data the cache node holds a tenth.

`shape.py` has the data and the workloads, `template.py` writes the data to files. `run.py` starts a cluster and a Redis
on them, and has their clients (`worker.py`) run the slices; `faults.py` measures reads while a replica is away.
`report.py` shows the result.
"""
