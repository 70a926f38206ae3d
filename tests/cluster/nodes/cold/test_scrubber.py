"""Rounds of the scrubber: they find damage that no read has met, go on after restarts, and keep to their rate."""

from __future__ import annotations

import asyncio
import json
from itertools import count
from pathlib import Path

import pytest
from clusters.cold_node import flip
from clusters.healing_group import BLOCKS, DATA, FAST, FILES, HealingGroup, block_read, run
from fakes.cold_model import cold_file
from timetier.cluster.model.messages import FileRemove, ScrubNow
from timetier.cluster.nodes.cold import scrubber as scrubber_module
from timetier.cluster.nodes.cold.repair import DiskWork, Repair
from timetier.cluster.nodes.cold.scrubber import STATE_FILE, ScrubRound


def test_a_round_finds_all_damage_that_no_read_has_met_and_has_it_repaired(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        flip(group.path(0), 20)
        for entry in BLOCKS[1:3]:
            flip(group.path(0), entry.offset + 5)
        flip(group.path(0, "b.arrow"), len(FILES["b.arrow"]) - 40)
        group.path(0, "c.arrow").unlink()
        last = await group.scrub_now(0)
        assert (last["found"], last["repaired"], last["errors"], last["files"]) == (5, 5, 0, 3)
        for file, data in FILES.items():
            assert group.path(0, file).read_bytes() == data
        again = await group.scrub_now(0)
        assert (again["found"], again["bytes"]) == (0, sum(map(len, FILES.values())))

    run(tmp_path, body)


def test_a_file_that_both_peers_have_is_restored_and_one_that_a_single_peer_has_is_not(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        await group.call(0, FileRemove(["a.arrow"]))
        for replica in (0, 1):
            await group.call(replica, FileRemove(["b.arrow"]))
        last = await group.scrub_now(0)
        assert (last["found"], last["repaired"]) == (1, 1)
        assert group.path(0).read_bytes() == DATA
        assert not group.path(0, "b.arrow").exists()

    run(tmp_path, body)


def test_a_file_that_is_young_or_that_a_peer_loses_meanwhile_is_not_restored(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        await group.call(0, FileRemove(["a.arrow"]))
        assert (await group.scrub_now(0))["found"] == 0, "it may still be on its way here"
        group.nodes[0].scrubber.settings = FAST
        for replica in (1, 2):  # the list says that both have it, and then one of them has removed it
            group.network.cut("cold-0-0", f"cold-0-{replica}")
        group.nodes[0].repairs.add(Repair.of_file("a.arrow", sure=False))
        await group.call(2, FileRemove(["a.arrow"]))
        group.network.heal()
        await group.wait_for(lambda: group.at_rest(0))
        assert group.total(0, "repairs_gone") == 1
        assert not group.path(0).exists()

    run(tmp_path, body, FAST._replace(grace_s=600.0))


def test_a_round_goes_on_after_a_restart_where_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber_module, "_SAVE_EVERY_S", 0.0)

    async def body(group: HealingGroup) -> None:
        await group.call(0, ScrubNow(0.1))
        await group.wait_for(lambda: group.nodes[0].status()["scrub"].get("round", {}).get("files", 0) >= 1)
        state = group.folder / "cold-0-0" / STATE_FILE
        await group.wait_for(lambda: json.loads(state.read_bytes())["state"]["now"])
        await group.wait_for(lambda: json.loads(state.read_bytes())["state"]["now"]["files"] >= 1)
        await group.kill(0)
        await group.start(0)
        round_ = group.nodes[0].status()["scrub"]["round"]
        assert round_["files"] >= 1
        await group.call(0, ScrubNow(100_000.0))
        await group.wait_for(lambda: group.total(0, "scrub_rounds") == 1)
        assert group.total(0, "scrub_files") < 3, "what was done before is not done again"
        last = group.nodes[0].status()["scrub"]["last"]
        assert last is not None and last["files"] == 3

    run(tmp_path, body)


def test_rounds_begin_by_themselves_and_status_says_when(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        told = group.nodes[0].status()["scrub"]
        assert (told["state"], told["mb_per_s_limit"]) == ("waiting", 50.0)
        assert told["next_at"] is not None
        group.nodes[0].scrubber._state.next_at = 1.0
        group.nodes[0].scrubber._asked.set()
        await group.wait_for(lambda: group.total(0, "scrub_rounds") == 1)
        told = group.nodes[0].status()["scrub"]
        assert told["last"] is not None and told["last"]["files"] == 3
        assert told["next_at"] == pytest.approx(told["last"]["began_at"] + 3_600.0)

    run(tmp_path, body, FAST._replace(mb_per_s=50.0))


def test_a_round_ends_however_many_files_come_meanwhile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber_module, "_PAGE", 1)

    async def body(group: HealingGroup) -> None:
        scrubber = group.nodes[0].scrubber
        check, later = scrubber._check, count()

        async def and_write_one(work: DiskWork, now: ScrubRound, file: str, size: int) -> None:
            name = f"d{next(later):04}.arrow"
            await group.write(name, cold_file(name, owners=1))
            await check(work, now, file, size)

        monkeypatch.setattr(scrubber, "_check", and_write_one)
        assert (await group.scrub_now(0))["files"] == len(FILES)

    run(tmp_path, body)


def test_what_is_missing_is_looked_for_at_the_end_of_a_round_when_a_replica_was_away_at_its_begin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(group: HealingGroup) -> None:
        scrubber = group.nodes[0].scrubber
        check = scrubber._check
        await group.call(0, FileRemove(["a.arrow"]))
        group.network.cut("cold-0-0", "cold-0-1")

        async def when_it_is_back(work: DiskWork, now: ScrubRound, file: str, size: int) -> None:
            group.network.heal()
            await check(work, now, file, size)

        monkeypatch.setattr(scrubber, "_check", when_it_is_back)
        assert (await group.scrub_now(0))["found"] == 1
        assert group.path(0).read_bytes() == DATA

    run(tmp_path, body)


@pytest.mark.long
def test_a_round_keeps_to_its_rate(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        size = sum(map(len, FILES.values()))
        began = asyncio.get_running_loop().time()
        await group.call(0, ScrubNow(size / 1e6))  # a second, or more: ends are read twice
        await group.wait_for(lambda: group.total(0, "scrub_rounds") == 1)
        assert asyncio.get_running_loop().time() - began >= 0.8

    run(tmp_path, body)


@pytest.mark.long
def test_a_round_makes_room_for_reads_and_still_gets_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber_module, "_MAX_WAIT_S", 0.2)

    async def body(group: HealingGroup) -> None:
        node = group.nodes[0]
        reading = True

        async def readers() -> None:
            while reading:
                await asyncio.gather(*[group.call(0, block_read(at % len(BLOCKS))) for at in range(40)])

        task = asyncio.create_task(readers())
        await group.wait_for(lambda: node._reads.waiting > 0)
        await group.call(0, ScrubNow(100_000.0))
        await group.wait_for(lambda: node.status()["scrub"]["state"] == "paused", "a pause")
        await group.wait_for(lambda: group.total(0, "scrub_rounds") == 1, "the end of the round")
        reading = False
        await task

    run(tmp_path, body)
