"""A storage group over RocksDB, with helpers for tests of disk space and erasure."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path

import pytest
from support.markers import disk_bytes, files_with
from support.waiting import wait_for
from timetier.cluster.model.keys import item_key, timeline_key
from timetier.cluster.model.messages import OK, PUT, WIPE, Purge, Purged, Write, Written, pack_i64, pack_u32, unpack_i64
from timetier.cluster.nodes.storage import compactions, file_purger
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.garbage import END, KeyRange

from clusters.storage_cluster import BUCKETS, StorageCluster

_NUMBERS = itertools.count(1)


def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pauses of compactions and purges."""
    monkeypatch.setattr(compactions, "LOOK_S", 0.02)
    monkeypatch.setattr(compactions, "QUIET_S", 0.05)
    monkeypatch.setattr(compactions, "BUSY_S", 0.5)
    monkeypatch.setattr(compactions, "RETRY_S", 0.05)
    monkeypatch.setattr(file_purger, "RETRY_S", 0.02)


def owner(number: int) -> bytes:
    return timeline_key(b"t", b"owner-%d" % number, BUCKETS)


class ErasingGroup(StorageCluster):
    """Writes go to the first replica that runs."""

    async def write(self, timeline: bytes, kind: int, keys: list[bytes], values: list[bytes]) -> None:
        service = self.services[min(self.services)]
        assert service._life_cycle.replica is not None
        outcome = None
        request, seen = (
            next(_NUMBERS).to_bytes(16, "big"),
            service._life_cycle.replica.core.timelines.of(timeline).chosen,
        )
        while outcome != OK:  # a loaded machine may need more than the time-out
            columns = pack_i64([seen]), pack_i64([-1]), pack_u32([len(keys)]), bytes((kind,)) * len(keys)
            answer = await self.client.call(
                service.name, Write(1, [timeline], [request], *columns, keys, values, 3000), 300
            )
            assert isinstance(answer, Written), answer
            outcome, self.version = answer.outcomes[0], unpack_i64(answer.versions)[0]

    async def store(self, timeline: bytes, *values: bytes) -> None:
        """Write items with the timestamps 0, 1, ..., and wait until all replicas have them."""
        await self.write(timeline, PUT, [item_key(at) for at in range(len(values))], list(values))
        replicas = [service._life_cycle.replica for service in self.services.values()]
        await wait_for(
            lambda: all(one and one.core.timelines.of(timeline).chosen >= self.version for one in replicas), "the write"
        )

    async def wipe(self, timeline: bytes) -> None:
        await self.write(timeline, WIPE, [b""], [b""])

    def engine(self, number: int) -> RocksEngine:
        engine = self.services[number]._life_cycle.engine
        assert isinstance(engine, RocksEngine)
        return engine

    def to_last_level(self) -> None:
        """Move all rows to the last level, as time does."""
        for number in self.services:
            self.engine(number).commit()
            self.engine(number).space.compact(KeyRange(b"", END))

    def having(self, value: bytes) -> list[int]:
        """Return the replicas that have a marker in any file."""
        return [number for number in range(3) if files_with(self.folder_of(number), value)]

    def folder_of(self, number: int) -> Path:
        return self.folder / f"storage-0-{number}"

    def sizes(self) -> list[int]:
        return [disk_bytes(self.folder_of(number)) for number in range(3)]

    def count(self, name: str) -> list[int]:
        return [service.counters.totals.get(name, 0) for service in self.services.values()]

    async def ask(self, number: int, ticket: bytes) -> Purged:
        answer = await self.client.call(f"storage-0-{number}", Purge(ticket), 300)
        assert isinstance(answer, Purged), answer
        return answer

    async def purge(self, *numbers: int, until: str = "") -> None:
        """Purge replicas, all by default. `until`: end when they wait for this instead; they must not be done then."""
        ticket = next(_NUMBERS).to_bytes(16, "big")
        async with asyncio.timeout(300):
            while True:
                answers = [await self.ask(number, ticket) for number in numbers or self.services]
                assert not (until and any(answer.done for answer in answers))
                if all(until in answer.waits_for if until else answer.done for answer in answers):
                    return
                await asyncio.sleep(0.01)
