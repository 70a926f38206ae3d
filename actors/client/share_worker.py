"""The Ray task that does one subtask of a job (`cluster/infra/scripting/subtasks.py`), and what it tells the job.

The task is a generator, since Ray passes on what that yields at once, and makes it wait while the job is behind. The
subtask itself runs on an event loop in another thread, which keeps its connections alive meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pickle
import queue
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, NamedTuple

from ...cluster.api.connection.cluster_store import ClusterStore
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.headway import watch_headway, without_headway_s
from ...cluster.base.support.interruption import interruptible
from ...cluster.errors import TimeTierError
from ...cluster.infra.scripting.subtasks import Connection, TaskContext
from ...cluster.infra.transports.reserved_places import use_reserved_places
from ...cluster.version import __version__
from ..runtime.process_facts import ray_threads_cpu_s

_WAKE_S = 1.0  # `ray.cancel` does not interrupt a wait
_NICENESS = 10  # jobs must not take processor time from the nodes beside them
_CLEAN_UP_S = 5.0
_MOST_WARNINGS = 20  # of one task; Ray's log of the worker has all

# The kinds of a task's messages. The last one is `REFUSED`, `FAILED` or `ENDED`.
BEGAN, PROGRESS, OUTPUT, REFUSED, FAILED, ENDED = "began", "progress", "output", "refused", "failed", "ended"
WARNING, STUCK = "warning", "stuck"  # a line of its log; for how many seconds it has made no headway

Connect = Callable[[], Awaitable[ClusterStore]]
"""Connects a task to the cluster. It is pickled."""


class Order(NamedTuple):
    """What a task is to do. `pickled`: the `work` and the `needs` of its subtask. `release`: that of the job."""

    connect: Connect
    cluster_id: str
    pickled: bytes
    attempt: int
    rate_fraction: float
    delay_s: float
    report_every_s: float
    release: str


class TaskMessage(NamedTuple):
    """`cpu_s`: the processor time that the subtask has taken so far. `ray_cpu_s`: at its end, that of Ray's threads."""

    kind: str
    value: Any = None
    cpu_s: float = 0.0
    ray_cpu_s: float = 0.0


def do_share(order: Order) -> Iterator[TaskMessage]:
    """Do a subtask. Something is yielded each `report_every_s`. `ray.cancel` ends it as Ctrl-C ends a command."""
    with contextlib.suppress(OSError):  # it is even higher
        os.setpriority(os.PRIO_PROCESS, 0, _NICENESS)
    use_reserved_places()
    worker = _Worker(order)
    warnings, log = _Warnings(worker.warn), logging.getLogger("timetier")
    log.addHandler(warnings)
    try:
        worker.start()
        while True:
            message = worker.next_message()
            yield message
            if message.kind in (REFUSED, FAILED, ENDED):
                return
    finally:
        log.removeHandler(warnings)
        worker.stop()


class _Warnings(logging.Handler):
    """Passes on what the command would have shown, had it done the subtask: each line once."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        super().__init__(logging.WARNING)
        self._warn = warn
        self._seen: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        if logging.lastResort is not None and not logging.root.handlers:  # this handler has taken its place
            logging.lastResort.handle(record)
        if (text := record.getMessage()) not in self._seen and len(self._seen) < _MOST_WARNINGS:
            self._seen.add(text)
            self._warn(text)


class _Worker(threading.Thread):
    """The thread with the event loop."""

    def __init__(self, order: Order) -> None:
        super().__init__(name="timetier-share", daemon=True)
        self._order = order
        self._messages: queue.SimpleQueue[TaskMessage] = queue.SimpleQueue()
        self._progress: Any = None
        self._report_at = 0.0
        self._began_cpu_s, self._began_ray_cpu_s = time.process_time(), 0.0
        self._loop = asyncio.new_event_loop()
        self._taken = asyncio.Event()  # the last output has left the queue
        self._taken.set()
        watch_headway(self._loop, lambda: not self._taken.is_set())
        self._main = self._loop.create_task(interruptible(self._work()))

    def run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop), contextlib.suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._main)

    def next_message(self) -> TaskMessage:
        while (wait_s := self._report_at - time.monotonic()) > 0:
            with contextlib.suppress(queue.Empty):
                message = self._messages.get(timeout=min(wait_s, _WAKE_S))
                if message.kind == OUTPUT:
                    self._loop.call_soon_threadsafe(self._taken.set)
                return message
        if not self.is_alive() and self._messages.empty():  # else the job would take its reports for work
            raise RuntimeError("the share has ended without a result")
        self._report_at = time.monotonic() + self._order.report_every_s
        if (still_s := without_headway_s()) > self._order.report_every_s:
            self._tell(STUCK, still_s)
        return TaskMessage(PROGRESS, self._progress)

    def warn(self, text: str) -> None:
        self._tell(WARNING, text)

    def stop(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._main.cancel)
        self.join(_CLEAN_UP_S)

    def _tell(self, kind: str, value: Any = None) -> None:
        cpu_s = time.process_time() - self._began_cpu_s
        ray_cpu_s = max(0.0, ray_threads_cpu_s() - self._began_ray_cpu_s) if kind == ENDED else 0.0
        self._messages.put(TaskMessage(kind, value, cpu_s, ray_cpu_s))

    def _note_progress(self, value: Any) -> None:
        self._progress = value

    async def _output(self, value: Any) -> None:
        self._taken.clear()
        self._tell(OUTPUT, value)
        await self._taken.wait()

    async def _work(self) -> None:
        order, has_begun, began_s = self._order, False, time.monotonic()
        try:
            work = await asyncio.to_thread(_prepared, order)
            self._began_ray_cpu_s = ray_threads_cpu_s()
            self._began_cpu_s = time.process_time()  # imports are part of the worker's start
            async with await order.connect() as store:
                if store.view.routing.topology.cluster_id != order.cluster_id:
                    raise TimeTierError("another cluster runs in that namespace by now")
                has_begun = True
                self._tell(BEGAN)
                context = TaskContext(
                    Connection(store.view, store.transport),
                    self._note_progress,
                    self._output,
                    lambda: order.rate_fraction,
                    order.attempt,
                    is_task=True,
                    delay_s=order.delay_s + time.monotonic() - began_s,
                )
                result = await work(context)
        except Exception as error:
            if has_begun:
                self._tell(FAILED, error)
            else:
                self._tell(REFUSED, root_cause(error))
        else:
            self._tell(PROGRESS, self._progress)
            self._tell(ENDED, result)


def _prepared(order: Order) -> Any:
    """Return the work of a subtask, if this machine can do it."""
    if order.release != __version__:  # the pickle names code, which may mean something else here
        raise TimeTierError(f"they run timetier {__version__}, and the job runs {order.release}")
    work, needs = pickle.loads(order.pickled)
    for need in needs:
        need()
    return work
