"""Has Ray restart *stranded* actors: those that it holds to be alive on a machine that it knows is gone.

They arise when Ray's control store ends in the same moment as a raylet, as when the head is shut down: the machine's
end is on record, that of its actors is not. Ray never looks at them again. Once it is told of their end it restarts
them as after any other, so several processes may do so at once, and an actor that was ended on purpose stays away.
"""

from __future__ import annotations

from typing import Any

import ray

from ...cluster.base.support.error_reasons import root_cause
from ...cluster.errors import Unavailable
from .ray_internals import named_actors, report_worker_end
from .ray_nodes import ON_THE_HEAD

_HEAD_S = 60.0

_ray: Any = ray

# By namespace: a task that has not ended in time, and for which the next call waits. It is not cancelled: Ray 2.61
# aborts the caller's process, here a storage node, if the task ends just then.
_late: dict[str, Any] = {}


def restart_stranded(namespace: str) -> list[str]:
    """Restart the stranded actors of a namespace; return their names. Blocks. Not over `ray://`. Raises Unavailable."""
    gone = {node["NodeID"] for node in _ray.nodes() if not node["Alive"]}
    stranded = [actor for actor in named_actors(namespace, "ALIVE") if actor.worker.node_id in gone] if gone else []
    for actor in stranded:
        report_worker_end(actor.worker)
    return [actor.name for actor in stranded]


def restart_stranded_from_head(namespace: str) -> list[str]:
    """The same in a task on the head, for which it waits a minute: a read of Ray's tables has no time limit."""
    task = _late.pop(namespace, None) or _task.remote(namespace)
    try:
        return list(_ray.get(task, timeout=_HEAD_S))
    except ray.exceptions.RayError as error:
        if isinstance(error, ray.exceptions.GetTimeoutError):
            _late[namespace] = task
        raise Unavailable(f"can't look for actors that Ray has lost track of: {root_cause(error)}") from None


_task = _ray.remote(num_cpus=0, max_retries=0, resources=ON_THE_HEAD)(lambda namespace: restart_stranded(namespace))
