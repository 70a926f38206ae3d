"""Storage nodes whose reads are slow now and then: messages wait for threads, and long answers pause for them."""

from __future__ import annotations

import asyncio
import zlib
from collections import Counter
from collections.abc import Sequence
from typing import ClassVar

import pytest
from timetier.cluster.base.support.read_threads import Done, Job
from timetier.cluster.nodes.replica.state.engine import EngineFailed
from timetier.cluster.nodes.storage.prefetch import prefetcher, slow_reads

from .environment.disk import SimEngine
from .plan import make_plan
from .runner import run_plan

SEEDS = range(601, 607)


class SimLoader:
    """A `prefetcher.Loader` for which two in five keys are slow."""

    is_outdated = False

    def __init__(self, engine: SimEngine) -> None:
        self._engine = engine

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        if not self._engine._open:
            raise EngineFailed("the database is closed")
        return list(map(self._engine._rows.get, keys))

    def seek_many(self, keys: list[bytes]) -> None:
        self.get_many(keys)

    def scan_many(self, ranges: Sequence[tuple[bytes, bytes]], most_bytes: int) -> None:
        self.get_many([low for low, _ in ranges])

    def sample(self, key: bytes, *, is_seek: bool) -> float:
        return 2 * slow_reads.SLOW_S * (zlib.crc32(key + b"%d" % self._engine.sequence) % 5 < 2)


class SimThreads:
    """`ReadThreads` in virtual time. `errors`: of jobs, other than those of a closed engine."""

    errors: ClassVar[list[Exception]] = []

    def __init__(self, name: str, most: int) -> None:
        pass

    def run(self, jobs: Sequence[Job], done: Done) -> None:
        def ended(results: asyncio.Future[list[BaseException | None]]) -> None:
            if not results.cancelled():
                errors = [error for error in results.result() if isinstance(error, Exception)]
                SimThreads.errors += [error for error in errors if not isinstance(error, EngineFailed)]
                done(errors[0] if errors else None)

        running = [asyncio.get_running_loop().run_in_executor(None, job) for job in jobs]
        asyncio.gather(*running, return_exceptions=True).add_done_callback(ended)

    def stop(self) -> None:
        pass


@pytest.fixture(autouse=True)
def slow_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimEngine, "loader", property(SimLoader), raising=False)
    monkeypatch.setattr(prefetcher, "ReadThreads", SimThreads)
    monkeypatch.setattr(SimThreads, "errors", [])
    monkeypatch.setattr(prefetcher, "thread_time", lambda: 0.0)
    monkeypatch.setattr(prefetcher, "MAX_MESSAGES", 4)
    monkeypatch.setattr(slow_reads, "WINDOW", 6)


@pytest.mark.long
def test_all_checks_hold_while_nodes_begin_and_cease_to_prefetch() -> None:
    counters: Counter[str] = Counter()
    for seed in SEEDS:
        outcome = run_plan(make_plan(seed, 80))
        assert not outcome.violations, seed
        counters.update(outcome.counters)
    assert not SimThreads.errors
    print({name: count for name, count in counters.items() if "prefetch" in name})
    assert counters["storage prefetches"] > 100, "the runs are worth something"


@pytest.mark.long
def test_a_seed_replays_its_run_exactly() -> None:
    first, second = (run_plan(make_plan(SEEDS[0], 80)) for _ in range(2))
    assert first.counters["storage prefetches"]
    assert first.digest == second.digest
