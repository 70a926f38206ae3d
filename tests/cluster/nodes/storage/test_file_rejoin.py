"""A rejoin that begins with the files of a peer."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from clusters.rebalancing_cluster import RebalancingCluster
from clusters.rejoining_group import MARKER, A, B, C, RejoiningGroup, play
from support.seeds import seeded
from support.verifying import verify_replicas
from support.waiting import wait_for
from timetier.cluster.errors import InvalidRequest, ProtocolError
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import (
    PUT,
    AskAccepted,
    AskBootIds,
    AskChanged,
    AskCheckpoint,
    AskCheckpointPiece,
    AskDigests,
    CheckpointFiles,
    CheckpointPiece,
    Digests,
    Value,
    raise_failure,
)
from timetier.cluster.nodes.replica.queries import digests
from timetier.cluster.nodes.replica.state import row_kinds
from timetier.cluster.nodes.replica.state.rows import prefix_end, row_key, rows_prefix
from timetier.cluster.nodes.storage import file_donor
from timetier.cluster.nodes.storage.rejoin import file_copy
from timetier.cluster.nodes.storage.rejoin.script import RejoinProgress
from timetier.cluster.nodes.storage.rocksdb.checkpoint import link_checkpoint
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.nodes.storage.rocksdb.garbage import END, KeyRange
from timetier.cluster.operations.admin.verify import VerifySettings

pytestmark = pytest.mark.medium


def is_last_file(message: Any) -> bool:
    return isinstance(message, AskCheckpointPiece) and message.name == "CURRENT"


def accept(group: RejoiningGroup, name: str, key: bytes, proposer: str) -> None:
    boot_id, replica = group.replica(proposer).core.boot_id, group.replica(name)
    value = Value(boot_id, replica.core.wall_us(), [bytes(16)], bytes((PUT,)), [item_key(77)], [b"open"])
    replica.acceptor.accept(replica.core.timelines.of(key), (5, boot_id), value)


def test_writes_deletions_and_a_sink_during_the_copy_arrive(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        keys = await group.fill(range(10))
        goes_on = await group.wipe_until(is_last_file)
        progress = group.storage[C].status()["rejoin"]
        assert (progress["phase"], progress["peer"]) == ("files", 0)
        assert 50_000 < progress["bytes"] < progress["files_bytes"]
        assert progress["percent"] > 50 and progress["remaining_s"] is not None
        for key in [keys[0], group.key("t", b"new")]:
            await group.put(key, {item_key(50): b"later", item_key(1): None})
        await group.wipe(keys[5])
        await group.erase(keys[6], 2, 8)
        assert (await group.sink("t", 5, "run")).rows
        expected = await group.pages(keys)
        goes_on.set()
        await group.finish()
        assert group.count("copy_checks") == 1
        assert group.count("catch_up_bytes") < 25_000
        assert await group.rejoin(B)
        await group.finish()
        assert await group.rejoin(A)  # from a copy
        await group.finish()
        assert await group.pages(keys) == expected

    play(RejoiningGroup(tmp_path), scenario)


# ---------------------------------------------------------------- what is the donor's own


def test_the_adoption_knows_each_kind_of_a_replicas_own_rows() -> None:
    own = {kind for kind, traits in row_kinds.TRAITS.items() if not traits & row_kinds.Trait.OF_BUCKET}
    queues = {row_kinds.JOURNAL, row_kinds.TRIM_QUEUE}
    assert own == {row_kinds.STAGED, row_kinds.REDIRECT, *queues, row_kinds.ACCEPTED_LOSS, row_kinds.FACT}


def test_what_only_the_other_peer_has_accepted_survives_a_copy_of_files(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        key, promised, *_ = await group.fill(range(2))
        for name in (B, C):  # a majority: it is chosen, and may have been acknowledged
            accept(group, name, key, C)
        ballot = (9, group.replica(B).core.boot_id)
        group.replica(B).acceptor.promise(group.replica(B).core.timelines.of(promised), ballot)
        await group.storage[A]._anti_entropy._compare()
        since = group.replica(A).core.journal.question(1).since
        assert not {key, promised} & {*group.replica(B).core.journal.answer(AskChanged(0, since, since)).timelines}
        await group.restart(B)
        await group.ready()
        for timeline in filter(None, map(group.replica(B).core.timelines.peek, (key, promised))):
            group.replica(B).core.timelines.evict(timeline)
        assert await group.rejoin()
        assert group.replica(C).core.timelines.of(promised).promised == ballot
        await group.stop_nodes(B)
        await group.put(key, {item_key(3): b"next"})
        assert (await group.pages([key]))[key][1][0][1] == b"open"

    play(RejoiningGroup(tmp_path), scenario)


def test_an_open_entry_in_the_files_is_no_vote(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        key, *_ = await group.fill(range(2))
        accept(group, A, key, A)
        assert await group.rejoin()
        timeline = group.replica(C).core.timelines.of(key)
        assert (timeline.chosen, timeline.accepted[0], timeline.learned) == (1, 5, True)

    play(RejoiningGroup(tmp_path), scenario)


def test_a_peer_that_is_behind_catches_up_from_the_copy_alone(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        key, *_ = await group.fill(range(1))
        await group.stop_nodes(B)
        version = await group.put(key, {item_key(5): b"missed"})
        await wait_for(lambda: group.replica(A).core.timelines.of(key).chosen == version, "it is chosen")
        group.network.cut(A, B)
        group.hook = lambda name, message, _: asyncio.sleep(1e3) if isinstance(message, AskChanged) else None
        await group.start_storage_node(B)
        await group.ready()
        assert await group.rejoin()
        assert group.replica(B).core.timelines.of(key).chosen < version
        group.hook = lambda *_: None
        await wait_for(lambda: group.replica(B).core.journal.has_compared, "it has compared itself")
        assert group.replica(B).core.timelines.of(key).chosen == version

    play(RejoiningGroup(tmp_path), scenario)


def test_staged_rows_and_archived_entries_come_with_the_files(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        key, busy, *_ = await group.fill(range(3))
        core = group.replica(A).core
        timeline = core.timelines.of(busy)
        accept(group, A, busy, A)
        core.archive.add(timeline, [timeline.record], 1)
        group.replica(A).acceptor.forget(timeline)
        del group.replica(A)._node_tasks["moving staged rows"]
        prefix, area = rows_prefix(key), core.staging.begin()
        for name, row in list(core.engine.scan(prefix, prefix_end(prefix))):
            core.engine.put(area + name[len(prefix) :], row)
            core.engine.delete(name)
        core.staging.swap(area, prefix)
        core.engine.put(core.staging.begin() + b"half a state", MARKER)
        assert await group.rejoin()
        assert group.replica(C).core.archive.record(busy, 1) == core.archive.record(busy, 1) is not None
        await group.finish()
        await group.purge(C)
        assert not group.has_marker(C)

    play(RejoiningGroup(tmp_path), scenario)


# ---------------------------------------------------------------- erasure and space


def test_a_purge_erases_what_was_hidden_in_the_files(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        await group.restart(A)  # its boot is now above the learner's
        await group.ready()
        key, *_ = await group.fill(range(1))
        await group.put(key, {item_key(5): MARKER})
        await group.put(key, {item_key(5): b"replaced"})
        assert (await group.verify()).ok
        assert await group.rejoin()
        assert group.has_marker(C)
        await group.purge(C)
        assert not group.has_marker(C)

    play(RejoiningGroup(tmp_path), scenario)


def test_a_purge_erases_what_the_donor_had_deleted_but_not_compacted(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        engine = group.replica(A).core.engine
        name = row_key(group.key("t", b"gone"), item_key(5), 1)
        engine.put(name, MARKER)
        engine.commit()
        engine.space.flush()
        engine.delete(name)
        assert await group.rejoin()
        assert group.has_marker(C)
        await group.purge(C)
        assert not group.has_marker(C)

    play(RejoiningGroup(tmp_path), scenario)


def test_a_purge_of_the_donor_reaches_its_checkpoint_and_the_copy_goes_on(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        key = group.key("t", b"secret")
        await group.put(key, {item_key(5): MARKER})
        await group.fill(range(1))
        goes_on = await group.wipe_until(lambda message: isinstance(message, AskCheckpointPiece))
        await group.put(key, {item_key(5): None})
        await group.purge(A)
        assert not group.has_marker(A)
        goes_on.set()
        await group.purge(C)
        assert group.count("rejoins_by_files") and group.donors == [A]
        assert not group.has_marker(C)

    play(RejoiningGroup(tmp_path), scenario)


def test_a_disk_that_fills_up_gets_the_space_of_the_copy_back(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        await group.fill(range(2))
        reserve = group.config.disk_reserve_mb << 20
        goes_on = await group.wipe_until(is_last_file)
        await wait_for(lambda: not any(group.folder.glob(f"{A}/checkpoint/*.sst")), "copied files are released")
        group.free[A] = 2 * reserve
        await wait_for(lambda: not (group.folder / A / "checkpoint").exists(), "it is dropped", file_donor.LEASE_S / 2)
        goes_on.set()
        await group.finish()
        assert group.donors == [A, B]

        goes_on = await group.wipe_until(is_last_file)
        group.free[C] = reserve * 5 // 4  # no further file fits, but a copy of rows does not stop yet
        goes_on.set()
        await group.finish()
        assert group.count("rejoin_file_bytes") and not group.count("rejoins_by_files")

    play(RejoiningGroup(tmp_path), scenario)


def test_a_donor_paces_for_its_clients_gives_only_its_checkpoint_and_drops_it_when_nobody_asks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        async def ask(message: Any) -> Any:
            raise_failure(answer := await group.client.call(A, message, 30))
            return answer

        monkeypatch.setattr(file_donor, "BUSY_PIECE_BYTES", 1_000)
        await group.fill(range(2))
        listed = await ask(AskCheckpoint(0))
        assert await ask(AskCheckpoint(0)) == listed
        request = AskCheckpointPiece(listed.checkpoint, min(listed.files), 0, 5_000)
        for idle_s, size, shares in ((1e6, 1_000, (0.1, file_copy.BUSY_SHARE)), (0, 5_000, (1, 1))):
            monkeypatch.setattr(file_donor, "IDLE_S", idle_s)
            piece = await ask(request)
            assert len(piece.data) == size and shares[0] <= piece.share <= shares[1]
        for name, offset in (("../IDENTITY", 0), ("CURRENT", -1), ("CURRENT", 100)):
            with pytest.raises(InvalidRequest, match="no such piece"):
                await ask(AskCheckpointPiece(listed.checkpoint, name, offset, 10))
        monkeypatch.setattr(file_donor, "LEASE_S", 0.5)
        await group.finish()
        assert (await ask(request)).data is None

    play(RejoiningGroup(tmp_path), scenario)


# ---------------------------------------------------------------- damage, and rows as the fallback


def spoil(group: RejoiningGroup, listed: CheckpointFiles, how: str) -> None:
    """Damage a file of a checkpoint, but not the donor's own."""
    name = max(listed.files) if "manifest" in how else min(listed.files)
    path = group.folder / f"storage-0-{listed.donor}" / "checkpoint" / name
    content = path.read_bytes()
    half = len(content) // 2
    path.unlink()
    path.write_bytes(content[:half] + b"damage" + content[half + 6 :] if "damaged" in how else content[:-100])
    if "cut" in how:
        listed.files[name] -= 100
    elif "missing" in how:
        del listed.files[name]


def test_a_damaged_block_is_not_inherited(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        await group.fill(range(20))
        group.hook = lambda name, message, answer: (
            spoil(group, answer, "damaged") if name == A and isinstance(message, AskCheckpoint) else None
        )
        assert await group.rejoin()
        assert group.donors == [A, B]
        await group.finish()

    play(RejoiningGroup(tmp_path), scenario)


@pytest.mark.full
def test_rows_are_copied_if_no_peer_gives_good_files(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        def hook(name: str, message: Any, answer: Any) -> None:
            how = faults[name == B]
            if isinstance(answer, CheckpointPiece) and how == "changed on the way":
                answer.crc ^= 1
            elif isinstance(answer, CheckpointPiece) and how == "always dropped":
                answer.data, answer.crc = None, 0
            elif isinstance(message, AskCheckpoint):
                if how == "unknown message":
                    raise ProtocolError(how)
                if how == "later RocksDB":
                    answer.engine = "999.0"
                elif how == "foreign name":
                    answer.files["../IDENTITY"] = 1
                elif how.endswith(("table", "manifest")):
                    spoil(group, answer, how)

        await group.fill(range(5))
        group.hook = hook
        for faults in (
            ("cut table", "cut manifest"),
            ("missing table", "damaged manifest"),
            ("shrunk table", "changed on the way"),
            ("later RocksDB", "foreign name"),
            ("unknown message", "always dropped"),
        ):
            assert not await group.rejoin(), faults
        await group.restart(A)
        await group.finish()

    play(RejoiningGroup(tmp_path), scenario)


def test_files_are_used_only_from_the_configured_size(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        asked: list[Any] = []
        group.hook = lambda _, message, __: asked.append(type(message))
        await group.fill(range(1))
        for least_mb in (None, 16):
            group.config = group.config.model_copy(update={"rejoin_files_from_mb": least_mb})
            assert not await group.rejoin()
        assert AskCheckpoint not in asked

    play(RejoiningGroup(tmp_path), scenario)


def test_a_checkpoint_is_whole_although_a_compaction_replaces_its_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, rows = RocksEngine(tmp_path / "engine", create=True, cache_mb=8, write_buffer_mb=4), {}
    link, calls = os.link, iter(range(100))

    def link_and_compact(source: Path, target: Path) -> None:
        link(source, target)
        if (number := next(calls)) < 4:
            rows[b"R%d" % number] = seeded.randbytes(100)
            engine.put_all(rows, rows.values())
            engine.commit()
            engine.space.compact(KeyRange(b"", END))

    with monkeypatch.context() as patch:
        patch.setattr(os, "link", link_and_compact)
        files = link_checkpoint(tmp_path / "engine", tmp_path / "links")
    shutil.copytree(tmp_path / "links", tmp_path / "copy")
    engine.close()
    assert files == {path.name: path.stat().st_size for path in (tmp_path / "copy").iterdir()}
    copy = RocksEngine(tmp_path / "copy", create=False, cache_mb=8, write_buffer_mb=4)
    assert list(copy.read_all()) == [1.0]
    assert dict(copy.scan(b"", END)) == rows and len(rows) == 4
    copy.close()


# ---------------------------------------------------------------- kills


def test_a_copy_resumes_after_the_donor_has_ended_at_any_step(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        await group.fill(range(20))
        for is_there in (
            lambda message: isinstance(message, AskCheckpoint),
            is_last_file,
            lambda message: isinstance(message, AskAccepted),
        ):
            goes_on = await group.wipe_until(is_there)
            await group.restart(A)
            goes_on.set()
            await group.finish()
            assert group.donors == [A] and group.count("rejoins_by_files")
            assert 100_000 < group.count("rejoin_file_bytes") < 200_000  # the large table has come once

    play(RejoiningGroup(tmp_path), scenario)


def test_a_copy_resumes_after_the_learner_was_killed_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        def kill_at(progress: RejoinProgress, phase: str, peer: int = -1) -> None:
            """Keep the folder as a kill would leave it, and let no peer hear of what follows."""
            if (progress.phase, phase) == step and not image.exists():
                shutil.copytree(group.folder / C, image)
                group.storage[C]._node.tasks.cancel()
                raise asyncio.CancelledError
            begin(progress, phase, peer)

        keys = await group.fill(range(20))
        begin, image = RejoinProgress.begin, group.folder / "image"
        for step in (
            ("asking", "files"),
            ("files", "checking"),
            ("checking", "adopting"),
            ("adopting", "asking"),
            ("asking", "fencing"),
            ("copying", "copying"),
        ):
            with monkeypatch.context() as patch:
                patch.setattr(RejoinProgress, "begin", kill_at)
                await group.wipe_replica()
                await wait_for(image.exists, f"it is between {step}")
            copied = group.count("rejoin_file_bytes")
            await group.stop_nodes(C)
            shutil.rmtree(group.folder / C)
            image.rename(group.folder / C)
            await group.put(keys[0], {item_key(99): repr(step).encode()})
            await group.start_storage_node(C)
            await group.finish()
            assert group.count("copy_checks")
            assert 100_000 < copied + group.count("rejoin_file_bytes") < 200_000, step

    play(RejoiningGroup(tmp_path), scenario)


# ---------------------------------------------------------------- the comparison afterwards


def test_a_wrong_timeline_of_the_donor_is_an_alarm_and_no_majority(tmp_path: Path) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        async def repair(trusted: str | None) -> Any:
            script = verify_replicas(group.view.routing, settings=VerifySettings(trusted=trusted), with_repair=True)
            return await drive(script, group.client)

        key, *_ = await group.fill(range(2))
        expected, engine = await group.pages([key]), group.replica(A).core.engine
        name = row_key(key, item_key(1), 1)
        engine.put(name, engine.get(name) + b"wrong")
        assert await group.rejoin()
        await wait_for(lambda: group.storage[C].status()["alarms"], "there is an alarm")
        await group.restart(C)
        await group.ready()
        # It may have stopped before it had saved that page, and then compares it again.
        await wait_for(lambda: group.storage[C].status()["alarms"], "the alarm is back")
        (alarm,) = group.storage[C].status()["alarms"]
        assert f"from {A} differs from {B} in 1 timeline" in alarm
        (difference,) = (await repair(None)).differences
        assert not difference.mended
        assert "replica 2 is a copy of replica 0" in difference.in_words()
        with pytest.raises(InvalidRequest, match="no storage node"):
            await repair("cold-0-0")
        assert (await repair(B)).mended == 1
        await group.finish()
        assert not group.storage[C].status()["alarms"]
        assert await group.pages([key]) == expected

    play(RejoiningGroup(tmp_path), scenario)


def test_a_copy_of_rows_is_not_replaced_by_the_wrong_timeline_of_the_other_peer(tmp_path: Path) -> None:
    """Else the two would be a majority for it, and a repair would overwrite the last good copy."""

    async def scenario(group: RejoiningGroup) -> None:
        key, *_ = await group.fill(range(2))
        name, engine = row_key(key, item_key(1), 1), group.replica(B).core.engine
        good = engine.get(name)
        engine.put(name, good + b"wrong")
        group.config = group.config.model_copy(update={"rejoin_files_from_mb": None})
        assert not await group.rejoin()
        await asyncio.sleep(5)
        assert group.replica(C).core.engine.get(name) == good
        (alarm,) = group.storage[C].status()["alarms"]
        assert f"from {A} differs from {B} in 1 timeline" in alarm

    play(RejoiningGroup(tmp_path), scenario)


def test_the_comparison_takes_no_digests_of_a_replaced_process(tmp_path: Path) -> None:
    """Its folder may be an old one, in which there is nothing to compare."""

    async def scenario(group: RejoiningGroup) -> None:
        await group.fill(range(1))
        nothing = Digests([], b"", b"", b"", -1, b"", (1, 1, 0))
        group.hook = lambda name, message, _: nothing if name == B and isinstance(message, AskDigests) else None
        await group.rejoin()
        await asyncio.sleep(5)
        assert group.storage[C].status()["copy_check"]["buckets_done"] == 0
        group.hook = lambda *_: None
        await group.finish()

    play(RejoiningGroup(tmp_path), scenario)


def test_the_comparison_resumes_after_restarts_and_ends_under_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(group: RejoiningGroup) -> None:
        async def write() -> None:
            while group.replica(C).learning.copy:
                await group.put(max(keys), {item_key(1): b"again"})
                await group.wipe(max(keys))
                await asyncio.sleep(0.05)

        monkeypatch.setattr(digests, "TIMELINES_PER_ANSWER", 2)
        keys = await group.fill(range(1))
        await group.wipe_until(lambda message: isinstance(message, AskDigests) and message.cursor >= sorted(keys)[5])
        check = group.storage[C].status()["copy_check"]
        assert (check["donor"], check["peer"]) == (0, 1) and check["remaining_s"] is not None
        assert 0 < check["buckets_done"] < check["buckets"]
        await group.stop_nodes(B, C)
        asked: list[bytes] = []
        group.hook = lambda _, message, answer: (
            asked.extend(answer.timelines) if isinstance(message, AskDigests) else None
        )
        for name in (B, C):
            await group.start_storage_node(name)
        await asyncio.wait_for(write(), 300)
        assert sorted(set(asked)) == sorted(keys)[6:]
        await group.restart(C)
        assert group.replica(C).learning.copy is None

    play(RejoiningGroup(tmp_path), scenario)


# ---------------------------------------------------------------- moves


class MovingGroups(RejoiningGroup, RebalancingCluster):
    """Two groups, of which the second is empty at first."""


@pytest.mark.full
def test_a_copy_that_a_move_overtakes_is_discarded_and_later_ones_are_used(tmp_path: Path) -> None:
    async def scenario(group: MovingGroups) -> None:
        keys = await group.fill(range(1))
        expected = await group.pages(keys)
        group.batch = 64
        goes_on = await group.wipe_until(lambda one: isinstance(one, AskCheckpointPiece) and "MANIFEST" in one.name)
        await group.move(2)
        goes_on.set()
        await group.finish()
        await wait_for(lambda: not any(group.replica(name).handover.has_moved_rows for name in group.storage))
        assert await group.rejoin(C) and await group.rejoin("storage-1-2")
        await group.finish()
        await group.stop_nodes(A, "storage-1-0")
        assert await group.pages(keys) == expected

    play(MovingGroups(tmp_path), scenario)


def test_a_move_that_begins_right_after_the_adoption_leads_to_rows(tmp_path: Path) -> None:
    async def scenario(group: MovingGroups) -> None:
        await group.fill(range(1))
        goes_on = await group.wipe_until(
            lambda one: isinstance(one, AskBootIds) and group.count("rejoins_by_files") > 0
        )
        await group.move(2, batches=0)
        goes_on.set()
        await group.finish()
        assert (group.count("rejoins"), group.count("rejoins_by_files"), group.count("copy_checks")) == (2, 1, 1)

    play(MovingGroups(tmp_path), scenario)
