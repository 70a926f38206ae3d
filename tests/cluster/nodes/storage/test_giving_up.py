"""A replica gives its data up only when they stay damaged, and never beside another one that does not vote."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import BUCKETS, StorageCluster
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.errors import Corrupt, TimeTierError
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import OK
from timetier.cluster.nodes.replica.state.engine import EngineDamaged, EngineFailed
from timetier.cluster.nodes.storage import anti_entropy, life_cycle
from timetier.cluster.nodes.storage.catch_up import catch_up
from timetier.cluster.nodes.storage.engine_backend import EngineBackend, rocks_opener
from timetier.cluster.nodes.storage.life_cycle import DAMAGED_FOR_S
from timetier.cluster.nodes.storage.rejoin import rejoiner
from timetier.cluster.nodes.storage.rejoin.script import Rejoin
from timetier.cluster.nodes.storage.rocksdb.engine import DurableEngine

ALICE = timeline_key(b"t", b"alice", BUCKETS)
CONFIG = StorageConfig(engine_cache_mb=8, engine_write_buffer_mb=4, catch_up_interval_s=0.5)
TIRED = 2  # replica whose engine complains


class Complaints:
    """Opens engines; that of one replica complains for as long as `error` is set."""

    def __init__(self) -> None:
        self.error: TimeTierError | None = None
        self.told = 0
        self._open = rocks_opener(CONFIG)

    def __call__(self, folder: Path, create: bool) -> DurableEngine:
        if self.error is not None and folder.parent.name == f"storage-0-{TIRED}":
            self.told += 1
            raise self.error
        return self._open(folder, create)


def now() -> float:
    return asyncio.get_running_loop().time()


def rid(number: int) -> bytes:
    return number.to_bytes(16, "big")


@pytest.mark.long
@pytest.mark.parametrize(
    "error", [Corrupt("Corruption: checksum mismatch"), EngineFailed("No space left on device (os error 28)")]
)
def test_an_error_at_opening_that_passes_costs_no_data(tmp_path: Path, error: TimeTierError) -> None:
    async def run() -> None:
        complaints = Complaints()
        async with StorageCluster(tmp_path, CONFIG, backend=EngineBackend(complaints)) as cluster:
            assert (await cluster.put(TIRED, ALICE, rid(1), [(item_key(1), b"x")]))[0] == OK
            service = cluster.services[TIRED]
            complaints.error = error
            service._life_cycle.end_after_error(EngineFailed("the disk stumbles"))
            await wait_for(lambda: complaints.told >= 2, "two attempts")
            assert service.status()["state"] == "failed"
            assert error.message in service.status()["reason"]
            complaints.error = None
            await cluster.ready()
            assert service.status()["incarnation"] == 1
            assert service.status()["boot"] == 2, "attempts that nobody heard of are no lives"

    virtual_time.run(run())


@pytest.mark.long
def test_a_start_with_damage_that_passes_costs_no_data(tmp_path: Path) -> None:
    async def run() -> None:
        complaints = Complaints()
        async with StorageCluster(tmp_path, CONFIG, backend=EngineBackend(complaints)) as cluster:
            await cluster.stop(TIRED)
            complaints.error = Corrupt("Corruption: checksum mismatch")
            service = await cluster.start(TIRED)
            await wait_for(lambda: complaints.told >= 2, "two attempts")
            complaints.error = None
            await cluster.ready()
            assert service.status()["incarnation"] == 1

    virtual_time.run(run())


@pytest.mark.long
def test_data_that_look_damaged_are_kept_while_another_replica_has_lost_its_own(tmp_path: Path) -> None:
    async def run() -> None:
        complaints = Complaints()
        async with StorageCluster(tmp_path, CONFIG, backend=EngineBackend(complaints)) as cluster:
            assert (await cluster.put(0, ALICE, rid(1), [(item_key(1), b"x")]))[0] == OK
            await cluster.stop(1)
            await cluster.stop(TIRED)
            shutil.rmtree(tmp_path / "storage-0-1")
            complaints.error = Corrupt("Corruption: checksum mismatch")
            tired = await cluster.start(TIRED)
            lost = await cluster.start(1, may_format=False, may_learn=True)
            await wait_for(lambda: "storage-0-1" in tired.status()["reason"], "the reason to wait", 20)
            began = now()
            await wait_for(lambda: now() > began + DAMAGED_FOR_S, "one more attempt")
            assert tired.status()["incarnation"] == 1
            assert lost.status()["state"] == "learning"
            assert "storage-0-2" in lost.status()["reason"]
            complaints.error = None
            await wait_for(lambda: tired.status()["state"] == lost.status()["state"] == "voting", "all to vote", 30)
            assert (tired.status()["incarnation"], lost.status()["incarnation"]) == (1, 2)
            assert (await cluster.put(1, ALICE, rid(2), [(item_key(2), b"x")], seen=1)) == (OK, 2)

    virtual_time.run(run())


@pytest.mark.long
def test_damage_that_stays_is_replaced_by_what_the_peers_have(tmp_path: Path) -> None:
    async def run() -> None:
        complaints = Complaints()
        async with StorageCluster(tmp_path, CONFIG, backend=EngineBackend(complaints)) as cluster:
            assert (await cluster.put(TIRED, ALICE, rid(1), [(item_key(1), b"x")]))[0] == OK
            complaints.error = Corrupt("Corruption: checksum mismatch")
            service, began = cluster.services[TIRED], now()
            service._life_cycle.end_after_error(EngineFailed("the disk stumbles"))
            # It is 0 only for moments: the next one begins at once, though its engine does not open yet.
            await wait_for(lambda: service.status()["incarnation"] != 1, "the data to be given up", 20)
            assert now() - began >= DAMAGED_FOR_S
            complaints.error = None
            await wait_for(lambda: service.status()["state"] == "voting", "the replica to have everything", 30)
            assert service.status()["incarnation"] == 2

    virtual_time.run(run())


@pytest.mark.long
def test_a_row_that_can_be_read_again_costs_a_boot_and_no_data(tmp_path: Path) -> None:
    async def run() -> None:
        async with StorageCluster(tmp_path, CONFIG) as cluster:
            assert (await cluster.put(TIRED, ALICE, rid(1), [(item_key(1), b"x")]))[0] == OK
            service = cluster.services[TIRED]
            service._life_cycle.end_after_error(
                EngineDamaged("Corruption: block checksum mismatch", rows=(b"", b"\xff"))
            )
            assert service.status()["state"] == "failed"
            await cluster.ready()
            assert service.status()["incarnation"] == 1

    virtual_time.run(run())


@pytest.mark.long
def test_an_error_while_peers_are_asked_keeps_damaged_data_and_the_node_reopens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    def fail(nodes: dict[int, str]) -> None:
        asked.append(nodes)
        raise RuntimeError

    async def run() -> None:
        complaints = Complaints()
        async with StorageCluster(tmp_path, CONFIG, backend=EngineBackend(complaints)) as cluster:
            monkeypatch.setattr(life_cycle, "DAMAGED_FOR_S", 0.2)
            monkeypatch.setattr(life_cycle, "find_missing", fail)
            complaints.error = Corrupt("Corruption: checksum mismatch")
            service = cluster.services[TIRED]
            service._life_cycle.end_after_error(EngineFailed("the disk stumbles"))
            await wait_for(lambda: len(asked) >= 2, "two attempts", 20)
            assert "RuntimeError" in service.status()["reason"]
            complaints.error = None
            await wait_for(lambda: service.status()["state"] == "voting", "the next life", 20)
            assert service.status()["incarnation"] == 1

    virtual_time.run(run())


@pytest.mark.long
def test_an_error_in_the_middle_of_a_scan_does_not_keep_the_database_locked(tmp_path: Path) -> None:
    async def run() -> None:
        async with StorageCluster(tmp_path, CONFIG) as cluster:
            service = cluster.services[TIRED]

            def scan(engine: Any) -> None:
                rows = engine._db.iter()  # the error's traceback refers to it
                rows.seek_to_first()
                raise EngineFailed("the disk stumbles")

            try:
                scan(service._life_cycle.engine)
            except EngineFailed as error:
                service._life_cycle.end_after_error(error)
            await wait_for(lambda: service.status()["state"] == "voting", "the next life", 20)

    virtual_time.run(run())


@pytest.mark.long
def test_an_engine_that_fails_to_close_does_not_keep_the_next_boot_from_beginning(tmp_path: Path) -> None:
    async def run() -> None:
        async with StorageCluster(tmp_path, CONFIG) as cluster:
            service = cluster.services[TIRED]
            engine: Any = service._life_cycle.engine
            close = engine._watermark.close

            def fail() -> None:
                close()
                raise OSError(5, "Input/output error")

            engine._watermark.close = fail
            service._life_cycle.end_after_error(EngineFailed("the disk stumbles"))
            await wait_for(lambda: service.status()["state"] == "voting", "the next life", 20)
            assert service.status()["boot"] == 2

    virtual_time.run(run())


@pytest.mark.long
def test_an_unexpected_error_ends_neither_a_rejoin_nor_the_comparisons(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = []

    def failing_once(work: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            if work not in failed:
                failed.append(work)
                raise IndexError("list index out of range")
            return work(*arguments, **named)

        return call

    async def run() -> None:
        async with StorageCluster(tmp_path, CONFIG) as cluster:
            await cluster.stop(TIRED)
            shutil.rmtree(tmp_path / f"storage-0-{TIRED}")
            monkeypatch.setattr(rejoiner, "Rejoin", failing_once(Rejoin))
            service = await cluster.start(TIRED, may_format=False, may_learn=True)
            await wait_for(lambda: service.status()["state"] == "voting", "the rejoin", 20)
            monkeypatch.setattr(anti_entropy, "catch_up", failing_once(catch_up))
            await wait_for(lambda: len(failed) == 2, "a comparison that fails", 20)
            rounds = {n: s.status()["catch_up"]["rounds"] for n, s in cluster.services.items()}
            await wait_for(
                lambda: all(s.status()["catch_up"]["rounds"] > rounds[n] for n, s in cluster.services.items()),
                "further comparisons",
                20,
            )

    virtual_time.run(run())
