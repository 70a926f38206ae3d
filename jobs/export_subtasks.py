"""Reads and encodes a table for `timetier export`, in a subtask for each storage group (`scripting/subtasks.py`)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Generator, Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Any, NamedTuple

from ..cluster.access.catalog.timeline_listing import list_timelines
from ..cluster.access.datasets.access import RunOnLoop, TableAccess
from ..cluster.access.datasets.dataset import DatasetColumns
from ..cluster.access.datasets.whole_table import Selection, TableScan
from ..cluster.base.support.headway import note_headway
from ..cluster.infra.scripting.subtasks import ProgressSum, Runner, Subtask, TaskContext
from ..cluster.model.placement.bucket_set import BucketSet
from ..cluster.model.placement.topology import TablePolicy
from .export import FORMATS, Tally


class ExportOrder(NamedTuple):
    """What is to be exported, and in which of the `FORMATS`."""

    table: str
    policy: TablePolicy
    selection: Selection
    file_format: str


def exported_pieces(
    order: ExportOrder, runner: Runner, run: RunOnLoop, tally: Tally, progress: Callable[[int, int], None]
) -> Generator[bytes, None, None]:
    """Yield the pieces of all subtasks as they come, and then add to `tally`. `run`: on the runner's event loop.

    Raises Unavailable, Corrupt; TaskLost if a task is killed after its first piece.
    """
    export = _Export(order, runner, progress)
    try:
        while (piece := run(export.next_piece())) is not None:
            yield piece
    finally:
        run(export.stop())
    for one in export.tallies:
        tally.add(one)


class _Export:
    """The side of the event loop. A subtask waits until its last piece was taken."""

    def __init__(self, order: ExportOrder, runner: Runner, progress: Callable[[int, int], None]) -> None:
        self.tallies: list[Tally] = []
        self._order = order
        self._runner = runner
        self._progress = progress
        self._pieces: asyncio.Queue[bytes | None] = asyncio.Queue(1)
        self._task: asyncio.Task[None] | None = None
        self._error: Exception | None = None

    async def next_piece(self) -> bytes | None:
        self._task = self._task or asyncio.create_task(self._work())
        piece = await self._pieces.get()
        if self._error is not None:
            raise self._error
        return piece

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _work(self) -> None:
        try:
            self.tallies = await self._runner.results(self._subtasks())
        except Exception as error:
            self._error = error
        await self._pieces.put(None)

    def _subtasks(self) -> list[Subtask[Tally]]:
        assert self._runner.connection is not None, "an export reads a cluster"
        order, routing = self._order, self._runner.connection.view.routing
        total = routing.topology.buckets
        progress = ProgressSum(lambda done: self._progress(done, total))
        parts: list[tuple[str, Sequence[int], Sequence[str]]] = [("export", range(total), ())]
        if order.selection.owners is None:  # else a task would take longer to start than to read them
            parts = [
                (f"export of storage group {group}", buckets.tolist(), routing.storage_nodes(group))
                for group in range(routing.topology.storage_groups)
                if len(buckets := routing.buckets_of_storage_group(group))
            ]
        return [
            Subtask(name, partial(_read, order, buckets), nodes, (), progress.of_subtask(), self._pieces.put)
            for name, buckets, nodes in parts
        ]


async def _read(order: ExportOrder, buckets: Sequence[int], context: TaskContext) -> Tally:
    """A subtask: read some buckets, wherever they move meanwhile. The scan blocks, so it has a thread."""
    calls, view, tally = _CallsFromThread(), context.view, Tally()
    access = TableAccess(order.table, order.policy, view, context.transport, partial(list_timelines, view))
    scan = TableScan(access, calls.run, DatasetColumns(order.policy, text=False, times=False))
    selection = order.selection._replace(only=BucketSet.of(buckets, view.routing.topology.buckets))
    loop = asyncio.get_running_loop()

    def progress(done: int, total: int) -> None:
        loop.call_soon_threadsafe(context.progress, (done * len(buckets) // total,))

    async def output(piece: bytes) -> None:
        await context.output(piece)

    def read() -> None:
        for piece in FORMATS[order.file_format].encode(tally.watch(scan.batches(selection, progress))):
            calls.run(output(piece))

    try:
        await asyncio.to_thread(read)
    finally:
        calls.close()
    return tally


class _CallsFromThread:
    """Runs coroutines on the present event loop for one thread, which `close` ends at its next call."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._is_closed = False
        self._current: Future[Any] | None = None

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        note_headway()
        with self._lock:
            if self._is_closed:
                coroutine.close()
                raise CancelledError
            self._current = current = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        return current.result()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            if self._current is not None:
                self._current.cancel()
