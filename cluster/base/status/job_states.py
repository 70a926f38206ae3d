"""The states of a job: a run of the sink, or a backup."""

PENDING, RUNNING, SUCCEEDED, FAILED = "pending", "running", "succeeded", "failed"
INTERRUPTED = "interrupted"  # the cluster or the job was stopped; a Ray task also ends with the Router that started it
ENDED = frozenset({SUCCEEDED, FAILED, INTERRUPTED})
