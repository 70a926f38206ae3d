"""One client process of a chaos run: it keeps its own pace whatever the store does, and records everything.

    python -m tests.chaos.client '{"folder": ..., "client": "c0", ...}'        (see `Task`; started by `clients.py`)

Operations begin at random instants at a given rate, not when the one before has ended: a store that stops answering
is noticed by as many operations as applications would have begun meanwhile. Its scenarios run beside them, in
threads. It ends when its input is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from random import Random
from typing import IO, Any, TypeVar

import msgspec
import timetier

from ..simulation.histories.history import Recorder, Refused
from .balancer import Balancer
from .blocking import sometimes_blocking
from .calls import Calls
from .notices import Notices
from .outcomes import excusing_lost_files
from .scenarios.context import Context
from .scenarios.runner import Runner
from .settings import TABLE
from .workload import READ, Timing, Workload

T = TypeVar("T")

AT_ONCE = 50  # operations under way; what would begin beyond that is counted instead
_END_S = 20.0
_READ_ALL_S = 60.0
_PROGRESS_S = 1.0
_CONNECT_S = 120.0


class Task(msgspec.Struct):
    """What a client process is to do.

    `folder`: where its files go. `client`: its name. `started_at`: of the run (monotonic). `per_second`: operations.
    `owners`: read these timelines from end to end, once, instead of anything else.
    `gateways`: call these URLs with `token`, instead of joining Ray.
    `scenarios`: the names of those that it repeats. `ballast`: see `Context`.
    """

    folder: str
    client: str
    seed: int
    namespace: str
    started_at: float
    per_second: float
    owners: list[str] | None = None
    gateways: list[str] = []
    token: str = ""
    scenarios: list[str] = []
    ballast: int = 0

    @property
    def history(self) -> Path:
        """File of its operations."""
        return Path(self.folder) / f"history-{self.client}.jsonl"

    @property
    def timings(self) -> Path:
        """File of how long its calls took."""
        return Path(self.folder) / f"timings-{self.client}.jsonl"

    @property
    def summary(self) -> Path:
        """File of its `Summary`."""
        return Path(self.folder) / f"summary-{self.client}.json"


class Summary(msgspec.Struct):
    """What a client leaves at its end. `wrong`: the violations that it has noticed itself.

    `requests`: see `Balancer.counts`. `calls`: see `Calls.answered`. `scenarios`: see `Runner.rounds`.
    """

    wrong: list[str] = []
    requests: dict[str, int] = {}
    calls: dict[str, int] = {}
    scenarios: dict[str, dict[str, int]] = {}


class Progress(msgspec.Struct):
    """What a client reports once a second: calls that ended since, those that failed, how many are under way, and how
    many were not begun since too many were. `unfinished`: kinds of operation and scenarios without a verdict yet."""

    reads: int = 0
    writes: int = 0
    errors: int = 0
    under_way: int = 0
    not_begun: int = 0
    unfinished: list[str] = []


class Timings:
    """Records how long calls took."""

    def __init__(self, path: Path) -> None:
        self._file: IO[bytes] = path.open("wb")
        self.progress = Progress()

    def note(self, timing: Timing) -> None:
        """Record a call that has ended."""
        self._file.write(msgspec.json.encode(timing) + b"\n")
        self.progress.errors += timing.outcome != "ok"
        if timing.access == READ:
            self.progress.reads += 1
        else:
            self.progress.writes += 1

    def take(self, under_way: int, unfinished: list[str]) -> Progress:
        """Progress since the last time."""
        taken, self.progress = self.progress, Progress()
        taken.under_way, taken.unfinished = under_way, unfinished
        return taken

    def close(self) -> None:
        """Close the file."""
        self._file.close()


async def run(task: Task, ended: threading.Event, tell: Callable[[Progress], None]) -> None:
    """Connect, and work until the run has `ended`. `tell` is called once a second."""
    recorder = Recorder(time.monotonic, task.history)
    timings = Timings(task.timings)
    summary = Summary()
    random = Random(f"{task.seed} {task.client}")
    with contextlib.closing(recorder), contextlib.closing(timings):
        async with (
            _address(task, summary) as address,
            await _connect(lambda: timetier.connect_async(**address)) as store,
            _scenarios(task, address, summary) as unfinished,
            _table(task, address, store) as table,
        ):
            over_http = bool(task.gateways)
            work = Workload(table, recorder, task.client, random, task.started_at, timings.note, over_http)

            def report(under_way: int) -> None:
                tell(timings.take(under_way, [*sorted(work.unfinished), *unfinished()]))

            if task.owners is not None:
                await _read_all(work, task.owners, recorder)
            else:
                notices = Notices(Path(task.folder))
                await _work(work, lambda: task.per_second * notices.pace(), random, timings, ended, report)
    summary.wrong += [f"{task.client}, {kind}: {error}" for kind, error in work.wrong.items()]
    task.summary.write_bytes(msgspec.json.encode(summary))


@contextlib.asynccontextmanager
async def _address(task: Task, summary: Summary) -> AsyncIterator[dict[str, Any]]:
    """Yield the arguments of `timetier.connect`: of Ray, or of a balancer in front of the gateways."""
    if not task.gateways:
        yield {"namespace": task.namespace}
        return
    balancer = Balancer(task.gateways, Random(f"{task.seed} {task.client} balancer"))
    async with balancer.serving() as url:
        yield {"address": url, "token": task.token}
    summary.requests = dict(balancer.counts)


@contextlib.asynccontextmanager
async def _table(task: Task, address: dict[str, Any], store: timetier.AsyncStore) -> AsyncIterator[timetier.AsyncTable]:
    """Yield the table of the workload. Without a gateway, blocking callers make some of its calls."""
    if task.gateways:
        yield store.table(TABLE)
        return
    blocking = await _connect(lambda: asyncio.to_thread(timetier.connect, **address))
    random = Random(f"{task.seed} {task.client} blocking")
    async with sometimes_blocking(store.table(TABLE), blocking, 2 * AT_ONCE, random) as table:
        yield table


@contextlib.asynccontextmanager
async def _scenarios(task: Task, address: dict[str, Any], summary: Summary) -> AsyncIterator[Callable[[], list[str]]]:
    """Run the task's scenarios on a synchronous store. Yield a function that names the unfinished ones."""
    if not task.scenarios:
        yield list
        return
    store = await _connect(lambda: asyncio.to_thread(timetier.connect, **address))
    calls, random = Calls(), Random(f"{task.seed} {task.client} scenarios")
    notices = Notices(Path(task.folder))
    context = Context(calls.counted(store), calls, address, notices, task.client, random, task.ballast)
    runner = Runner(context, task.scenarios)
    runner.start()
    try:
        yield runner.unfinished
    finally:
        await asyncio.to_thread(runner.stop)  # the balancer needs this loop meanwhile
        await asyncio.to_thread(store.close)
    summary.calls, summary.scenarios = dict(sorted(calls.answered.items())), runner.rounds
    summary.wrong += [f"{task.client}, {name}: {error}" for name, error in runner.wrong.items()]


async def _connect(connect: Callable[[], Awaitable[T]]) -> T:
    """Connect, also in the middle of a fault: unlike a call, that is tried only once."""
    async with asyncio.timeout(_CONNECT_S):
        while True:
            with contextlib.suppress(timetier.Unavailable):
                return await connect()
            await asyncio.sleep(0.1)


async def _work(
    work: Workload,
    per_second: Callable[[], float],
    random: Random,
    timings: Timings,
    ended: threading.Event,
    report: Callable[[int], None],
) -> None:
    loop = asyncio.get_running_loop()
    under_way: set[asyncio.Task[None]] = set()
    next_at = told_at = loop.time()
    while not ended.is_set():
        next_at += random.expovariate(per_second())
        await asyncio.sleep(max(0.0, next_at - loop.time()))
        if len(under_way) < AT_ONCE:
            one = loop.create_task(work.one())
            under_way.add(one)
            one.add_done_callback(under_way.discard)
        else:
            timings.progress.not_begun += 1
        if loop.time() - told_at >= _PROGRESS_S:
            told_at = loop.time()
            report(len(under_way))
    if under_way:
        await asyncio.wait(under_way, timeout=_END_S)
    for late in under_way:  # else they would fail for the closed store; in the history their outcome is unknown
        late.cancel()


async def _read_all(work: Workload, owners: list[str], recorder: Recorder) -> None:
    """Read each timeline until it has been read; what can't be read in time shows in the history."""
    deadline = time.monotonic() + _READ_ALL_S
    for owner in owners:
        while time.monotonic() < deadline:
            await work.read_all([owner])
            if not isinstance(recorder.operations[-1].result, Refused):
                break


def main() -> None:
    """The program."""
    task = msgspec.json.decode(sys.argv[1], type=Task)
    # Ray prints remarks on dead nodes: they go into the log, and progress alone to the run.
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    ended = threading.Event()

    def wait_for_end() -> None:
        os.read(sys.stdin.fileno(), 1)
        ended.set()

    threading.Thread(target=wait_for_end, daemon=True).start()
    with excusing_lost_files(Notices(Path(task.folder))):
        asyncio.run(run(task, ended, lambda told: print(msgspec.json.encode(told).decode(), file=out, flush=True)))


if __name__ == "__main__":
    main()
