"""Does subtasks as tasks would, but in this process: pickled, each with a client of its own, and open to accidents."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from clusters.many_groups import ManyGroups
from timetier.cluster.infra.scripting.subtasks import Connection, Runner, Subtask, TaskContext
from timetier.cluster.model.messages import Message

from fakes.memory_network import MemoryTransport


class PausingTransport(MemoryTransport):
    """Holds back all calls from the first for which `pauses_at` is true, until `goes_on` is set."""

    def __init__(self, cluster: ManyGroups, name: str, pauses_at: Callable[[Message], bool]) -> None:
        super().__init__(cluster.network, name)
        self.has_paused, self.goes_on = asyncio.Event(), asyncio.Event()
        self._pauses_at = pauses_at

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        if self.has_paused.is_set() or self._pauses_at(message):
            self.has_paused.set()
            await self.goes_on.wait()
        return await super().call(node, message, timeout_s)


class PickledTasks(Runner):
    """The first task with the name `victim` pauses at a message, counts as lost, and is repeated.

    `zombie`: that task. `wake` lets it go on. `names`: of all subtasks that tasks have done.
    """

    def __init__(
        self, cluster: ManyGroups, victim: str = "", pauses_at: Callable[[Message], bool] = lambda _: False
    ) -> None:
        super().__init__(Connection(cluster.store.view, cluster.client))
        self.names: list[str] = []
        self.zombie: asyncio.Task[Any] | None = None
        self.paused = PausingTransport(cluster, "zombie", pauses_at)
        self.repeats = True
        self._cluster = cluster
        self._victim = victim

    async def wake(self) -> Any:
        """Return the zombie's result or error."""
        assert self.zombie is not None
        self.paused.goes_on.set()
        return (await asyncio.gather(self.zombie, return_exceptions=True))[0]

    async def _place(self, subtasks: Sequence[Subtask[Any]]) -> list[Callable[[], Awaitable[Any]]]:
        return [partial(self._do, subtask, 1 / len(subtasks)) for subtask in subtasks]

    async def _do(self, subtask: Subtask[Any], fraction: float) -> Any:
        self.names.append(subtask.name)
        if subtask.name != self._victim or self.zombie is not None:
            return await self._task(subtask, 0, fraction, self._cluster.client)
        task = asyncio.create_task(self._task(subtask, 0, fraction, self.paused))
        pause = asyncio.create_task(self.paused.has_paused.wait())
        await asyncio.wait([task, pause], return_when=asyncio.FIRST_COMPLETED)
        pause.cancel()
        if task.done():
            return task.result()
        self.zombie = task
        if not self.repeats:
            await asyncio.Event().wait()
        return await self._task(subtask, 1, fraction, self._cluster.client)

    async def _task(self, subtask: Subtask[Any], attempt: int, fraction: float, transport: MemoryTransport) -> Any:
        work, needs = pickle.loads(pickle.dumps((subtask.work, subtask.needs)))
        for need in needs:
            need()
        connection = Connection(self._cluster.connect().view, transport)
        context = TaskContext(
            connection, subtask.on_progress, subtask.on_output, lambda: fraction, attempt, is_task=True
        )
        return pickle.loads(pickle.dumps(await work(context)))
