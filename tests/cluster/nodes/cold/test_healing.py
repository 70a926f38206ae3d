"""Cold nodes restore what is damaged or lost from whichever copies have it."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
from clusters.cold_node import flip
from clusters.healing_group import BLOCKS, DATA, FILES, HealingGroup, block_read, run
from timetier.cluster.model.messages import BlockBytes, Failure, FileDetails, FileInfo
from timetier.cluster.nodes.cold import repair_queue as repairs_module
from timetier.cluster.nodes.cold.repair import Repair


def test_a_lost_file_is_put_together_from_peers_that_are_damaged_in_different_blocks(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        group.path(0).unlink()
        for at, entry in enumerate(BLOCKS):
            flip(group.path(1 + at % 2), entry.offset + entry.length // 2)
        assert isinstance(await group.call(0, block_read()), Failure)
        await group.wait_for(lambda: group.total(0, "files_repaired") == 1)
        assert group.path(0).read_bytes() == DATA

    run(tmp_path, body)


@pytest.mark.parametrize("damaged", ["head", "tail"])
def test_a_lost_file_gets_head_and_tail_from_the_peer_that_has_them_right(tmp_path: Path, damaged: str) -> None:
    async def body(group: HealingGroup) -> None:
        group.path(0).write_bytes(DATA[: BLOCKS[2].offset])
        flip(group.path(1), 20 if damaged == "head" else len(DATA) - 60)
        flip(group.path(2), BLOCKS[0].offset + 30)
        assert isinstance(await group.call(0, block_read(5)), Failure)
        await group.wait_for(lambda: group.total(0, "files_repaired") == 1)
        assert group.path(0).read_bytes() == DATA

    run(tmp_path, body)


def test_what_only_the_truncated_copy_itself_has_right_is_kept(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        group.path(0).write_bytes(DATA[: BLOCKS[3].offset])
        for replica in (1, 2):
            flip(group.path(replica), BLOCKS[1].offset + 40)
        assert isinstance(await group.call(0, block_read(4)), Failure)
        await group.wait_for(lambda: group.total(0, "files_repaired") == 1)
        assert group.path(0).read_bytes() == DATA
        for replica in (1, 2):  # and they get it from there
            assert isinstance(await group.call(replica, block_read(1)), Failure)
            await group.wait_for(lambda r=replica: group.total(r, "blocks_repaired") == 1)  # type: ignore[misc]
            assert group.path(replica).read_bytes() == DATA

    run(tmp_path, body)


def test_a_block_that_no_copy_has_right_does_not_keep_the_others_from_being_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repairs_module, "_BACK_OFF_S", 0.002)

    async def body(group: HealingGroup) -> None:
        lost, other = BLOCKS[1], BLOCKS[3]
        group.path(0).unlink()
        for replica in (1, 2):
            flip(group.path(replica), lost.offset + 9)
        assert isinstance(await group.call(0, block_read(5)), Failure)
        await group.wait_for(lambda: group.path(0).exists(), "the other blocks")
        for at in range(len(BLOCKS)):
            assert isinstance(await group.call(0, block_read(at)), Failure if at == 1 else BlockBytes)
        flip(group.path(0), other.offset + 9)  # behind the lost one, and both in one repair
        group.nodes[0].repairs.add(Repair.of_file("a.arrow"))
        await group.wait_for(
            lambda: group.path(0).read_bytes()[other.offset :] == DATA[other.offset :], "what can be mended"
        )
        await group.wait_for(
            lambda: "damaged on every replica" in str(group.nodes[0].status()["repairs"]), "the reason"
        )
        group.path(2).write_bytes(DATA)
        await group.wait_for(lambda: group.at_rest(0))
        assert group.path(0).read_bytes() == DATA

    run(tmp_path, body)


def test_files_swapped_with_each_other_are_both_put_right_by_one_read(tmp_path: Path) -> None:
    async def body(group: HealingGroup) -> None:
        a, b = group.path(0), group.path(0, "b.arrow")
        first, second = a.read_bytes(), b.read_bytes()
        assert len(first) == len(second), "the read can't know by the size"
        a.write_bytes(second)
        b.write_bytes(first)
        for file in ("a.arrow", "b.arrow"):
            answer = await group.call(0, block_read(0, file))
            if isinstance(answer, BlockBytes):  # same rows, same bytes: only head and tail differ
                await group.scrub_now(0)
        await group.wait_for(lambda: group.at_rest(0))
        assert (a.read_bytes(), b.read_bytes()) == (first, second)

    run(tmp_path, body)


@pytest.mark.medium
def test_damage_of_any_kind_on_one_and_two_copies_is_made_good(tmp_path: Path) -> None:
    seed = 20_261
    print(f"seed={seed}")
    random = Random(seed)

    async def body(group: HealingGroup) -> None:
        for _ in range(6):
            hit = random.sample(range(3), 2)
            for replica in hit:
                damage(group, replica, random)
            for replica in hit:
                await group.scrub_now(replica)
            for replica in hit:  # what one of them could not get from the other by then
                await group.scrub_now(replica)
            for replica in range(3):
                for file, data in FILES.items():
                    assert group.path(replica, file).read_bytes() == data, (replica, file)

    run(tmp_path, body)


def damage(group: HealingGroup, replica: int, random: Random) -> None:
    """Flip bits in a file of a node, cut it, remove it, or swap it with another; never what the last good copy has."""
    file, other = random.sample(sorted(FILES), 2)
    path = group.path(replica, file)
    kind = random.choice(["flip", "cut", "remove", "swap", "grow"])
    if kind == "flip":
        for _ in range(5):
            flip(path, random.randrange(path.stat().st_size))
    elif kind == "cut":
        path.write_bytes(path.read_bytes()[: random.randrange(path.stat().st_size)])
    elif kind == "grow":
        path.write_bytes(path.read_bytes() + random.randbytes(100))
    elif kind == "remove":
        path.unlink()
    else:
        there = group.path(replica, other)
        mine, its = path.read_bytes(), there.read_bytes()
        path.write_bytes(its)
        there.write_bytes(mine)


@pytest.mark.parametrize("how", ["another's", "damaged"])
def test_nobody_is_told_the_index_of_a_damaged_file_or_of_another_one(tmp_path: Path, how: str) -> None:
    async def body(group: HealingGroup) -> None:
        if how == "damaged":
            at = DATA.index(b'"blocks":[[1,') + len(b'"blocks":[[')
            flip(group.path(0), at)  # a bucket of another number, in JSON as good as before
        else:
            group.path(0).write_bytes(FILES["b.arrow"])
        answer = await group.call(0, FileInfo("a.arrow"))
        assert isinstance(answer, Failure) and answer.kind == "Corrupt"
        await group.wait_for(lambda: group.at_rest(0))
        assert group.path(0).read_bytes() == DATA
        assert isinstance(await group.call(0, FileInfo("a.arrow")), FileDetails)

    run(tmp_path, body)
