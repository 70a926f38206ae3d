"""Runs the *subtasks* of a job side by side.

A job plans its work as subtasks, has a `Runner` do them, and merges their results. A subtask is a function of a module
with plain data for arguments, so it can be done anywhere. This runner does it in the job's own process: for a local
store, in the simulation, and where no task can. That of a cluster starts Ray tasks (`actors/client/subtask_runner.py`).

A task may be killed, and is then repeated, perhaps while the first attempt still runs, and it may outlive its job. So
each subtask that changes anything must be safe to repeat, and must check that its job is still the current one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar, cast

from ...errors import Unavailable
from ..transports.base import Transport
from .view import View

T = TypeVar("T")

SUBTASKS_AT_ONCE = 4  # in one process


class TaskLost(Unavailable):
    """A task was killed, and can't be repeated: it has delivered some output, or was repeated too often."""


class Connection(NamedTuple):
    """How a process reaches the nodes."""

    view: View
    transport: Transport


async def _discard(_: Any) -> None:
    pass


@dataclass(frozen=True, slots=True)
class TaskContext:
    """The context in which a subtask runs: its connection, and its channels to the job.

    `progress`: tells the job how far it is; only the latest value is sure to arrive. `output`: hands the job a piece of
    the result, and waits while the job is behind. `rate_fraction`: the fraction of the job's rate limits that this
    subtask may use now. `attempt`: from 0. `is_task`: it runs in another process than its job. `delay_s`: how long it
    has waited for its turn, at least.
    """

    connection: Connection | None
    progress: Callable[[Any], None] = lambda _: None
    output: Callable[[Any], Awaitable[None]] = _discard
    rate_fraction: Callable[[], float] = lambda: 1.0
    attempt: int = 0
    is_task: bool = False
    delay_s: float = 0.0

    @property
    def view(self) -> View:
        assert self.connection is not None, "only a job that needs no cluster has no connection"
        return self.connection.view

    @property
    def transport(self) -> Transport:
        assert self.connection is not None, "only a job that needs no cluster has no connection"
        return self.connection.transport


@dataclass(frozen=True, slots=True)
class Subtask(Generic[T]):
    """A part of a job.

    `name`: for people. `beside`: nodes; it is best done on the machine of one of them. `needs`: functions that block,
    and raise a TimeTierError on a machine that can't do it. Only `work` and `needs` leave the job's process.
    """

    name: str
    work: Callable[[TaskContext], Awaitable[T]]
    beside: Sequence[str] = ()
    needs: Sequence[Callable[[], None]] = ()
    on_progress: Callable[[Any], None] = lambda _: None
    on_output: Callable[[Any], Awaitable[None]] = _discard


class Runner:
    """Does the subtasks of one job in this process, one step of the job at a time.

    `connection`: None for a job that needs no cluster.
    """

    def __init__(self, connection: Connection | None = None) -> None:
        self.connection = connection
        self._room = asyncio.Semaphore(SUBTASKS_AT_ONCE)
        self._at_work = 0
        self._handed_s = 0.0  # when it got the present subtasks

    async def results(self, subtasks: Sequence[Subtask[T]]) -> list[T]:
        """Return the result of each subtask. The first error ends the others, and is raised."""
        return cast("list[T]", await self._run(subtasks, ()))

    async def outcomes(self, subtasks: Sequence[Subtask[T]]) -> list[T | Unavailable]:
        """Like `results`, but a subtask that can't reach its group holds up no other: its error is returned."""
        return await self._run(subtasks, (Unavailable,))

    async def _run(
        self, subtasks: Sequence[Subtask[T]], tolerated: tuple[type[Unavailable], ...]
    ) -> list[T | Unavailable]:
        async def outcome(work: Callable[[], Awaitable[T]]) -> T | Unavailable:
            try:
                return await work()
            except tolerated as error:
                return error

        self._handed_s = asyncio.get_running_loop().time()
        if len(subtasks) < 2:  # another process would only add its start
            return [await outcome(self._here(subtask)) for subtask in subtasks]
        tasks = [asyncio.create_task(outcome(work)) for work in await self._place(subtasks)]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                if not task.cancelling():  # a second time would cut its cleaning up short
                    task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _place(self, subtasks: Sequence[Subtask[T]]) -> list[Callable[[], Awaitable[T]]]:
        """Return for each subtask a function that waits for its turn, and does it."""
        return [self._here(subtask) for subtask in subtasks]

    def _here(self, subtask: Subtask[T], attempt: int = 0) -> Callable[[], Awaitable[T]]:
        async def work() -> T:
            async with self._room:
                self._at_work += 1
                try:
                    progress, output = subtask.on_progress, subtask.on_output
                    context = TaskContext(
                        self.connection, progress, output, rate_fraction, attempt, delay_s=self._delay_s()
                    )
                    return await subtask.work(context)
                finally:
                    self._at_work -= 1

        def rate_fraction() -> float:
            return self._fraction_here() / max(1, self._at_work)

        return work

    def _delay_s(self) -> float:
        return asyncio.get_running_loop().time() - self._handed_s

    def _fraction_here(self) -> float:
        """Return the fraction of the rate limits that is left to this process."""
        return 1.0


class ProgressSum:
    """Adds up the progress of subtasks, which is a tuple of numbers. `on_change`: gets the sums."""

    def __init__(self, on_change: Callable[..., None]) -> None:
        self._on_change = on_change
        self._sums: list[int] = []

    def of_subtask(self) -> Callable[[Sequence[int]], None]:
        """Return the `on_progress` of a further subtask."""
        last: list[int] = []

        def update(now: Sequence[int]) -> None:
            self._sums = self._sums or [0] * len(now)
            for at, (new, old) in enumerate(zip(now, last or [0] * len(now), strict=True)):
                self._sums[at] += new - old
            last[:] = now
            self._on_change(*self._sums)

        return update


def divided(things: Sequence[T], count: int) -> list[Sequence[T]]:
    """Return up to `count` consecutive runs of about equal length, none of them empty.

    >>> divided([1, 2, 3, 4, 5], 2), divided([1], 3)
    ([[1, 2], [3, 4, 5]], [[1]])
    """
    runs = (things[at * len(things) // count : (at + 1) * len(things) // count] for at in range(count))
    return [run for run in runs if len(run)]
