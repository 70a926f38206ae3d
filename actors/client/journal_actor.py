"""The `ReadJournal` of one execution of a Ray dataset, in an actor, so that it outlives the processes of read tasks."""

from __future__ import annotations

from typing import Any, cast

import ray
from ray.exceptions import RayActorError

from ...cluster.access.datasets.repeatable_reads import Chunk, ReadJournal, Segment
from ...cluster.errors import Unavailable


class JournalActor:
    """Starts the actor and calls it. Ray ends it once no task that has a copy of this object can be repeated."""

    def __init__(self) -> None:
        # On the machine whose loss ends the job anyway. It is never restarted: an empty journal would take a repeated
        # task for a new one.
        here = {"ray.io/node-id": ray.get_runtime_context().get_node_id()}
        options: dict[str, Any] = {"num_cpus": 0, "max_restarts": 0, "max_task_retries": -1, "label_selector": here}
        self._actor: Any = ray.remote(ReadJournal).options(scheduling_strategy="DEFAULT", **options).remote()

    def find(self, start: int) -> Segment | None:
        return cast(Segment | None, self._call("find", start))

    def record(self, start: int, segment: Segment) -> Segment:
        return cast(Segment, self._call("record", start, segment))

    def write(self, data: bytes) -> Chunk:
        return cast(Chunk, self._call("write", data))

    def read(self, chunk: Chunk) -> bytes:
        return cast(bytes, self._call("read", chunk))

    def _call(self, method: str, *arguments: Any) -> Any:
        try:
            # Not by `ray.get`, which gives up the task's CPU: Ray would start further worker processes for it.
            return getattr(self._actor, method).remote(*arguments).future().result()
        except RayActorError as error:
            raise Unavailable("the actor that records what this dataset has read is lost: run the job again") from error
