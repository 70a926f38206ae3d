"""The subtasks of a job as processes of their own, like Ray tasks: they start late, die, and outlive their job."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from timetier.cluster.infra.scripting.subtasks import Connection, Runner, Subtask, TaskContext
from timetier.cluster.infra.transports.base import Then
from timetier.cluster.model.keys import is_system
from timetier.cluster.model.messages import Message, Write

if TYPE_CHECKING:
    from .jobs import Jobs

LOST_SHARE = 0.15  # of the attempts: the job repeats them, whether they are dead or not
_POLL_S = 0.01


def task_name(subtask: int, attempt: int, job: str) -> str:
    return f"task-{subtask}-{attempt}-of-{job}"


class SimulatedTasks(Runner):
    """`has_faults`: else each task starts at once and ends. `stall_s`: see `stalls.py`."""

    def __init__(self, jobs: Jobs, store: Any, name: str, random: Random, *, has_faults: bool, stall_s: float) -> None:
        super().__init__(Connection(store.view, stalling(store.transport, stall_s)))
        self._jobs = jobs
        self._name = name
        self._random = random
        self._has_faults = has_faults
        self._stall_s = stall_s

    async def _place(self, subtasks: Sequence[Subtask[Any]]) -> list[Callable[[], Awaitable[Any]]]:
        return [partial(self._do, subtask, number) for number, subtask in enumerate(subtasks)]

    async def _do(self, subtask: Subtask[Any], number: int) -> Any:
        random, loop, attempt = self._random, asyncio.get_running_loop(), 0
        while True:
            results: list[Any] = []
            is_lost = self._has_faults and random.random() < LOST_SHARE
            late_s = random.choice([0.0, 0.0, 0.02, 0.3]) * self._has_faults
            lost_after_s = random.uniform(0.0, 0.15)
            work = partial(self._task, pickle.dumps(subtask.work), attempt, late_s, results)
            self._jobs.start(task_name(number, attempt, self._name), work, lost_after_s * is_lost * random.randrange(2))
            ends_s = loop.time() + lost_after_s
            while not results and not (is_lost and loop.time() > ends_s):  # noqa: ASYNC110 (it is another process)
                await asyncio.sleep(_POLL_S)
            if not is_lost:
                return results[0]
            attempt += 1

    async def _task(self, work: bytes, attempt: int, late_s: float, results: list[Any], store: Any, *_: Any) -> None:
        await asyncio.sleep(late_s)
        connection = Connection(store.view, stalling(store.transport, self._stall_s))
        results.append(
            await pickle.loads(work)(TaskContext(connection, attempt=attempt, is_task=True, delay_s=self._delay_s()))
        )


def stalling(transport: Any, stall_s: float) -> Any:
    return _Stalling(transport, stall_s) if stall_s else transport


class _Stalling:
    """A transport that pauses before each write to a system timeline."""

    def __init__(self, transport: Any, stall_s: float) -> None:
        self._transport = transport
        self._stall_s = stall_s

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        if isinstance(message, Write) and any(map(is_system, message.timelines)):
            asyncio.get_running_loop().call_later(self._stall_s, self._transport.begin, node, message, timeout_s, then)
        else:
            self._transport.begin(node, message, timeout_s, then)
