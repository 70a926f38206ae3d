"""The same steps and the same model on `timetier.local()`: in real time, so without the bounds on a call's work."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from support.local_stores import local_in_this_process
from support.waiting import TIMEOUT_S, until
from timetier import LocalStore
from timetier.cluster.nodes.storage.clock_monitor import ClockMonitor
from timetier.cluster.operations.backup.archive.format import Manifest
from timetier.local_store import server
from timetier.local_store.clock import Clock

from .checked import Checked
from .cluster import Shape
from .model import DAY_S, LEAST, POLICIES, START_S, Owner, raw
from .steps import Steps

DAILY = {"cold_after": "1d", "window": "1d"}
CONFIG = {
    "buckets": 64,
    "client": {"timeout_s": TIMEOUT_S},  # it runs at a low priority, and a page may have thousands of blocks
    "tables": {
        "plain": DAILY,
        "expiring": DAILY | {"timestamp_unit": "ms", "retention": "10d"},
        "short": DAILY | {"timestamp_unit": "s", "keep_last": 20, "timestamps": "numbers"},
    },
    "default_table": DAILY | {"timestamp_unit": "ns"},
}


class LocalChecked(Checked):
    """Whatever would stop a node closes the store, and opens it again.

    `_erased`: the owners that a restore erases again, each with its tables. This store has a Router, which records
    erasures in the folder of backups. A restored one is a drill, and records none.
    """

    loop: Any
    cluster: Any
    client: Any

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._erased: list[tuple[bytes, list[str] | None]] = []
        super().__init__(Shape(buckets=64))

    def _begin(self, shape: Shape) -> None:
        self._clusters += 1
        self._is_revoked, self._done, self._copies, self._began = {}, {}, {}, {}
        self.loop.close()
        self.loop = SimpleNamespace(run=self._run, beside=lambda work: work(), close=lambda: None, end=lambda: None)
        self.cluster = SimpleNamespace(
            shape=shape,
            steps=Counter(),
            stopped=[],
            nodes={},
            stop_nodes=lambda: None,
            set_restoring=lambda *phase: self.client.router_call("set_restoring", *phase),
            raise_version_base=lambda *base: self.client.router_call("raise_version_base", *base),
        )
        self._connect()

    def _connect(self) -> None:
        self.store = self.direct = local_in_this_process(self._folder / f"store-{self._clusters}", CONFIG)
        self.client = self.store._store
        self.client.use_clock(self._clock.wall_s)
        self.cluster.topology = self.client.view.routing.topology
        # Days that were skipped since the node last stored its time look like a long stop, which an operator confirms.
        self.store.confirm_clock()

    def _run(self, work: Coroutine[Any, Any, Any] | None) -> Any:
        return None if work is None else self.store.run(work)

    def _now_us(self) -> int:
        return self._clock.wall_us()

    def _costs(self, *_: Any, **__: Any) -> Any:
        return contextlib.nullcontext()

    def wait(self, seconds: float = 0.0) -> None:
        """A single replica knows at once what is chosen."""

    def pass_days(self, days: int) -> None:
        """A run of the sink is due then, which applies all policies and moves no rows."""
        self.put("plain", "z", 0, b"")  # nothing expires in a store without any item
        super().pass_days(days)
        seconds = days * DAY_S
        while self.store.run(self.client.router_call("advance_clock", seconds, self._now_us())):
            seconds = 0
            time.sleep(0.01)
        for table in sorted({*POLICIES, *(table for table, _ in self.model.timelines)}):
            self.model.sink(table, LEAST, is_sure=True)
            self._note_sink(table)

    def _publish_policy(self, table: str) -> None:
        """The run of the sink comes at once, or a later one that is due would lower the horizon unnoticed."""
        assert isinstance(self.store, LocalStore)
        retention_ms = self.model.policy(table).retention
        self.store.set_policy(table, retention=f"{retention_ms / 1_000}s" if retention_ms else None)
        self.sink(table)

    @contextlib.contextmanager
    def _within_a_day(self, bound: str) -> Iterator[None]:
        store: Any = self.store
        store.set_policy("plain", **{bound: "1d"})
        yield
        store.set_policy("plain", **{bound: None})

    def drop_table(self, table: str) -> None:
        """This store has a Router, which also drops the policy that was set."""
        super().drop_table(table)
        self.model.policies.pop(table, None)

    def erase_owner(self, owner: Owner, tables: list[str] | None = None) -> None:
        super().erase_owner(owner, tables)
        if self._clusters == 1:
            self._erased.append((raw(owner), tables))

    def backup(self) -> None:
        super().backup()
        self._erased.clear()

    def _note_restore(self, manifest: Manifest) -> None:
        for (table, owner), timeline in list(self.model.timelines.items()):
            if timeline.version and any(owner == its and table in (tables or [table]) for its, tables in self._erased):
                timeline.erased_at = self.model.write(table, owner, span=timeline.rows)
        super()._note_restore(manifest)

    def restart(self, tier: str = "") -> None:
        self.close()

    def stop(self, node: str) -> None:
        self.close()

    def lose(self, node: str) -> None:
        self.close()

    def heal(self) -> None:
        """No node stays stopped."""

    def compare_replicas(self) -> None:
        """There is only one."""

    def sink_outlook(self) -> None:
        assert self.store.sink_outlook().next_at_us is not None


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalChecked]:
    clock = Clock()
    clock.ahead_s = START_S - time.time()
    monkeypatch.setattr(server, "Clock", lambda: clock)
    monkeypatch.setattr("timetier.cluster.operations.sink.script.PURGE_GRACE_S", 0.0)

    async def last_midnight(*_: object) -> int:
        """As in `Session.sink`, so that the model knows the horizon."""
        return (START_S + session.model.day * DAY_S) * 1_000_000

    monkeypatch.setattr("timetier.cluster.operations.sink_job.sink_run.time_of_run", last_midnight)
    session = LocalChecked(clock)
    try:
        yield session
        session.finish()
    finally:
        session._end()


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 12))])
@pytest.mark.long
@pytest.mark.filterwarnings("ignore::UserWarning")  # of timestamps at the edges
def test_random_steps(api: LocalChecked, seed: int) -> None:
    random = Random(seed)
    steps = Steps(api, random)
    for _ in range(150):
        step = steps.choose(random)
        print(step)
        take: Callable[..., object] = getattr(api, step.method)
        take(*step.arguments, **step.options)


@pytest.mark.medium
def test_the_store_closes_before_it_has_stored_the_skipped_days(api: LocalChecked) -> None:
    api.put("expiring", "a", START_S * 1_000, b"v")
    with mock.patch.object(ClockMonitor, "save", autospec=True, side_effect=ClockMonitor.save) as save:
        until(lambda: save.call_count > 1, "the node stores its time")
        save.side_effect = None
        api.pass_days(12)
        api.restart()
    api.sink("expiring")


@pytest.mark.long
def test_an_owner_who_was_erased_since_the_backup_stays_erased_in_each_restore(api: LocalChecked) -> None:
    for owner in "ab":
        api.put("plain", owner, START_S * 1_000_000, b"v")
    api.backup()
    api.erase_owner("a")
    for _ in range(2):
        api.restore()
        assert [api.store.table("plain").count(owner) for owner in "ab"] == [0, 1]
        api.erase_owner("b")  # in a drill
