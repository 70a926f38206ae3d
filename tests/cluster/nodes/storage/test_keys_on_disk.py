"""Idempotency keys on real folders: through restarts and rejoins, and without keeping a value that is to be erased."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest
from clusters.erasing_group import ErasingGroup, hurry
from fakes.client_model import PATIENT, FixedSource
from support import virtual_time
from support.markers import marker
from support.waiting import wait_for
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.errors import KeyReused, OutcomeUnknown

pytestmark = pytest.mark.long

GONE = marker(1)


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)


def connect(group: ErasingGroup) -> AsyncStore:
    return AsyncStore(group.network.transport("app"), group.topology, FixedSource(), settings=PATIENT)


def test_keys_outlast_the_loss_of_every_folder_in_turn(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group, connect(group) as store:
            table = store.table("t")
            appended = await table.append("alice", b"x", idempotency_key="k")
            popped = await table.pop("alice", appended.timestamp, id=appended.id, idempotency_key="pop")
            await table.delete_timeline("alice")
            for number in range(3):
                await group.stop(number)
                shutil.rmtree(tmp_path / f"storage-0-{number}")
                await group.start(number, may_format=False, may_learn=True)
                await group.ready()
            assert await table.append("alice", b"x", idempotency_key="k") == appended
            assert await table.pop("alice", appended.timestamp, id=appended.id, idempotency_key="pop") == popped
            with pytest.raises(KeyReused):
                await table.append("alice", b"y", idempotency_key="k")

    virtual_time.run(scenario())


def test_only_a_purge_that_was_asked_for_erases_a_young_popped_value(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group, connect(group) as store:
            table = store.table("t")
            await table.put("alice", 1, GONE)
            popped = await table.pop("alice", 1, idempotency_key="k")
            popped_us = time.time_ns() // 1_000
            for node in group.services.values():
                node._purger._files._wanted.set()  # as when its round is due
            nodes = group.services.values()
            await wait_for(lambda: all(node.counters.totals.get("purges") for node in nodes), "rounds have ended")
            assert await table.pop("alice", 1, idempotency_key="k") == popped
            assert all(0 < node.status()["space"]["erased_until_us"] <= popped_us for node in nodes)

            await table.put("alice", 1, b"next")
            await group.purge()
            assert group.having(GONE) == []
            with pytest.raises(OutcomeUnknown, match=r"popped, as version 2 .* erased"):
                await table.pop("alice", 1, idempotency_key="k")
            assert await table.count("alice") == 1

    virtual_time.run(scenario())


def test_a_popped_value_is_erased_by_itself_long_before_its_key_expires(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path, erase_within_s=2.0) as group, connect(group) as store:
            await store.table("t").put("alice", 1, GONE)
            assert await store.table("t").pop("alice", 1, idempotency_key="k")
            await wait_for(lambda: not group.having(GONE), "no file has the value")

    virtual_time.run(scenario())
