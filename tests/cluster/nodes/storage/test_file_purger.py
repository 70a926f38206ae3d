"""What was deleted or replaced leaves all files of a storage node: on request, and by itself."""

from __future__ import annotations

import asyncio
import shutil
import time
from pathlib import Path

import pytest
from clusters.erasing_group import ErasingGroup, hurry, owner
from clusters.rebalancing_cluster import RebalancingCluster
from support import virtual_time
from support.markers import files_with, marker
from support.waiting import wait_for
from timetier.cluster.base.support.task_runner import TaskRunner
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import bucket_of, item_key
from timetier.cluster.model.messages import DELETE, PUT, Message, Purge, Purged
from timetier.cluster.nodes.replica.paxos.notices import ChosenNotices
from timetier.cluster.nodes.storage.file_purger import MAX_TICKETS, TicketedRounds
from timetier.cluster.nodes.storage.rocksdb.engine_space import LEDGER_FILE

GONE, KEPT = marker(1), marker(2)
ALL = [0, 1, 2]


@pytest.fixture(autouse=True)
def _hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)


async def stored(group: ErasingGroup) -> None:
    await group.store(owner(1), GONE)
    await group.store(owner(2), KEPT)


@pytest.mark.parametrize("place", ["log", "last level"])
@pytest.mark.medium
def test_a_purge_erases_deleted_and_replaced_values(tmp_path: Path, place: str) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await stored(group)
            await group.store(owner(3), marker(3), marker(4), marker(5))
            if place == "last level":
                group.to_last_level()
            await group.wipe(owner(1))
            await group.write(owner(3), DELETE, [item_key(0)], [b""])
            await group.write(owner(3), PUT, [item_key(1)], [b"new"])
            assert [group.having(one) for one in (GONE, marker(3), marker(4))] == [ALL] * 3
            began_us = time.time_ns() // 1000
            await group.purge()
            assert [group.having(one) for one in (GONE, marker(3), marker(4))] == [[]] * 3
            assert group.having(KEPT) == group.having(marker(5)) == ALL
            assert all(one.status()["space"]["erased_until_us"] >= began_us for one in group.services.values())

    virtual_time.run(scenario())


@pytest.mark.long
def test_a_replica_that_missed_the_deletion_waits_for_a_peer_and_catches_up(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await stored(group)
            for peer in ("storage-0-0", "storage-0-1"):
                group.network.cut(peer, "storage-0-2")
            await group.wipe(owner(1))
            await group.purge(2, until="one of its peers")
            await group.stop(0)
            group.network.heal()
            await group.purge(2)
            assert 2 not in group.having(GONE)

    virtual_time.run(scenario())


@pytest.mark.long
def test_a_deletion_is_erased_that_only_its_dead_proposer_knew_to_be_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await stored(group)
            for peer in ("storage-0-0", "storage-0-1"):
                group.network.cut(peer, "storage-0-2")
            monkeypatch.setattr(ChosenNotices, "send", lambda *_: None)
            monkeypatch.setattr(ChosenNotices, "take", lambda *_: [])
            (catching_up,) = (
                task for task, name in group.services[1]._node.tasks.running.items() if name == "catch-up"
            )
            catching_up.cancel()
            await group.write(owner(1), DELETE, [item_key(0)], [b""])
            await group.stop(0)
            replica = group.services[1]._life_cycle.replica
            assert replica is not None
            assert replica.core.timelines.of(owner(1)).record is not None, "open at the peer, and unknown to replica 2"
            group.network.heal()
            await group.purge(2)
            assert 2 not in group.having(GONE)

    virtual_time.run(scenario())


@pytest.mark.long
def test_a_purge_waits_for_a_scan_that_keeps_an_old_file(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await stored(group)
            group.to_last_level()
            scan = group.engine(0).scan(b"R", b"S")
            await group.wipe(owner(1))
            await group.purge(0, until="scans")
            assert 0 in group.having(GONE)
            del scan
            await group.purge(0)
            assert 0 not in group.having(GONE)

    virtual_time.run(scenario())


@pytest.mark.long
def test_a_deletion_is_erased_that_a_crash_kept_out_of_the_ledger(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await stored(group)
            await group.store(owner(3), *[marker(at) for at in range(10, 20)])
            await group.purge()
            group.to_last_level()
            ledger = group.folder_of(0) / "engine" / LEDGER_FILE
            before = ledger.read_bytes()
            await group.wipe(owner(1))
            rows = b"R" + owner(1), b"R" + owner(1) + b"\xff"
            await wait_for(lambda: not list(group.engine(0).scan(*rows)), "the deletion of its row")
            await group.stop(0)
            ledger.write_bytes(before)
            await group.start(0)
            assert 0 in group.having(GONE)
            await group.purge(0)
            assert 0 not in group.having(GONE)

    virtual_time.run(scenario())


@pytest.mark.long
def test_a_purge_removes_a_database_that_was_set_aside(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await stored(group)
            await group.stop(2)
            old = shutil.copytree(group.folder_of(2) / "engine", tmp_path / "copy")
            shutil.rmtree(group.folder_of(2))
            await group.wipe(owner(1))
            await group.start(2, may_format=False, may_learn=True)
            await group.purge()
            shutil.move(old, group.folder_of(2) / "engine")  # as if its removal had failed
            assert group.having(GONE) == [2]
            await group.purge(2)
            assert group.having(GONE) == []

    virtual_time.run(scenario())


@pytest.mark.long
def test_a_purge_waits_for_the_end_of_a_move_and_erases_its_leftovers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with RebalancingCluster(tmp_path) as cluster:
            moving = set(cluster.moving())
            timeline = next(one for at in range(100) if bucket_of(one := cluster.key("t", b"%d" % at)) in moving)
            await cluster.put(timeline, {item_key(0): GONE, item_key(1): KEPT})

            def answers() -> list[Message]:
                return [service._purger.answer(Purge(b"ticket")) for service in cluster.storage.values()]

            await cluster.move(2, batches=1)
            await wait_for(lambda: all("number of storage groups" in repr(one) for one in answers()), "all to wait")
            await cluster.move(2)
            await cluster.put(timeline, {item_key(0): None})
            await wait_for(lambda: all(one == Purged(True) for one in answers()), "the purge")
            assert files_with(tmp_path, GONE) == []
            having = {path.relative_to(tmp_path).parts[0] for path in files_with(tmp_path, KEPT)}
            assert having == {f"storage-1-{number}" for number in ALL}

    virtual_time.run(scenario())


@pytest.mark.long
def test_nodes_erase_by_themselves_and_then_compact_no_more(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path, erase_within_s=2.0) as group:
            await stored(group)
            group.to_last_level()
            await group.write(owner(1), PUT, [item_key(0)], [b"new"])
            now_us = time.time_ns() // 1000
            spaces = [service.status for service in group.services.values()]
            await wait_for(lambda: all(one()["space"]["erased_until_us"] > now_us for one in spaces), "a round")
            assert (group.having(GONE), group.having(KEPT)) == ([], ALL)
            compactions, rounds = group.count("compactions"), max(group.count("purges"))
            await wait_for(lambda: min(group.count("purges")) > rounds + 2, "more rounds")
            assert group.count("compactions") == compactions

    virtual_time.run(scenario())


@pytest.mark.long
def test_restarts_do_not_put_off_the_erasure(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with ErasingGroup(tmp_path) as group:
            await stored(group)
            await group.write(owner(1), PUT, [item_key(0)], [b"new"])
            await wait_for(lambda: group.engine(0).space.ledger.swept_us > 0, "the first look")
            group.engine(0).space.ledger.swept_us -= int(group.erase_within_s * 1e6) // 8
            await group.stop(0)
            await group.start(0)
            await wait_for(lambda: 0 not in group.having(GONE), "the round that is due")
            assert group.count("purges")[:2] == [0, 0], "the others have time"

    virtual_time.run(scenario())


def test_a_ticket_needs_a_round_that_began_after_it_and_tickets_are_bounded() -> None:
    async def scenario() -> None:
        begun, may_end = asyncio.Semaphore(0), asyncio.Semaphore(0)

        async def work() -> None:
            begun.release()
            await may_end.acquire()

        rounds = TicketedRounds(work)
        rounds.start(tasks := TaskRunner("node"), "rounds", 60.0)
        assert not rounds.ask(b"first").done
        await begun.acquire()
        assert not rounds.ask(b"late").done
        may_end.release()
        await begun.acquire()
        assert (rounds.ask(b"first").done, rounds.ask(b"late").done) == (True, False)
        for number in range(MAX_TICKETS):
            rounds.ask(b"%d" % number)
        assert not rounds.ask(b"first").done, "forgotten, so it begins anew"
        for ticket in (b"", bytes(65)):
            with pytest.raises(InvalidRequest, match="pass 1 to 64 random bytes"):
                rounds.ask(ticket)
        await tasks.stop()

    virtual_time.run(scenario())
