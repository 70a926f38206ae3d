"""The status of background tasks, which `support/task_runner.py` runs."""

from typing import TypedDict

OK, WAITING, RETRYING, FAILING, HANGING, OVERDUE = "ok", "waiting", "retrying", "failing", "hanging", "overdue"


class TaskStatus(TypedDict):
    """One background task of an actor."""

    name: str
    state: str  # "ok", "waiting" or "retrying"; or one that needs attention: "failing", "hanging" or "overdue"
    reason: str  # why the state is not "ok", or ""
    succeeded_s_ago: float | None  # None if it has not succeeded since the actor's start
    last_error: str  # it stays after a success; "" if there was none
    last_error_s_ago: float | None
