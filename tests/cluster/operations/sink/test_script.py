"""The sink as a whole, with real cold nodes that fail or garble files, and storage nodes that stay behind."""

from __future__ import annotations

import itertools
import json
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from fakes.cold_model import BUCKETS, POLICY, TABLE, is_data, topology, view_of
from fakes.sink_world import CUT, SETTINGS, SinkWorld, is_link_write, with_world
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Script, Sleep
from timetier.cluster.infra.scripting.rate_limits import NO_LIMITS
from timetier.cluster.model.blocks.link import FENCE_KEY
from timetier.cluster.model.config.model import SinkConfig
from timetier.cluster.model.keys import bucket_of, split_item_key, split_timeline, system_timeline, timeline_key
from timetier.cluster.model.messages import PUT, FileWrite, Message, Scan, Scanned, pack_i64, unpack_i64
from timetier.cluster.model.placement.topology import Topology
from timetier.cluster.operations.sink import file_writer as writer
from timetier.cluster.operations.sink.script import SinkProgress, SinkReport, TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings, settings_of


@pytest.mark.medium
def test_a_run_sinks_what_is_old_evicts_it_and_everything_is_still_found(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.merges = False
        world.load(12, 40)
        world.storage.put(b"young", 5_000, b"young", 1)
        world.remember()
        seen: list[SinkProgress] = []
        report = await world.run(progress=seen.append)
        assert report.errors == []
        assert (report.rows, report.fenced_buckets, report.skipped_timelines) == (480, 0, 0)
        assert report.buckets == len({bucket_of(timeline_key(TABLE, b"owner-%d" % n, BUCKETS)) for n in range(12)})
        assert report.files >= 2
        assert len(world.files()) == 3 * report.files
        links = world.storage.all_links()
        assert sum(link.rows for link in links) == 480
        assert report.blocks == sum(len(link.blocks) for link in links)
        assert report.raw_bytes > report.rows * 10
        assert world.hot_rows() == 1
        world.check()
        assert (seen[-1].buckets_done, seen[-1].buckets_total) == (BUCKETS, BUCKETS)
        assert [one.buckets_done for one in seen] == sorted(one.buckets_done for one in seen)
        assert json.loads(report.to_json())["rows"] == 480
        again = await world.run()
        assert (again.rows, again.files, again.buckets, again.orphans_removed) == (0, 0, 0, 0)
        world.check()

    with_world(tmp_path, body)


def recorded(script: Script[SinkReport], rests_s: list[float]) -> Script[SinkReport]:
    """The script, whose pauses are noted and not made."""
    effect = next(script)
    while True:
        if isinstance(effect, Sleep):
            rests_s.append(effect.seconds)
        try:
            effect = script.send(0.0 if isinstance(effect, Sleep) else (yield effect))
        except StopIteration as stop:
            report: SinkReport = stop.value
            return report


def test_the_sink_never_pauses_by_itself(tmp_path: Path) -> None:
    assert settings_of(SinkConfig()).limits == NO_LIMITS

    async def body(world: SinkWorld) -> None:
        world.load(4, 40)
        rests_s: list[float] = []
        report = await drive(recorded(world.script(), rests_s), world.network.transport("sink"))
        assert (report.errors, report.rows, rests_s) == ([], 160, [])
        world.check()

    with_world(tmp_path, body)


def test_two_storage_and_cold_groups_each_get_their_own(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(20, 5)
        report = await world.run()
        assert (report.errors, report.rows) == ([], 100)
        world.check()
        routing = view_of(world.shape, 0).routing
        for link in world.storage.all_links():
            for block in link.blocks:
                places = {path.parent.parent.name for path in world.files(block.file)}
                assert places == set(routing.cold_order(link.bucket, link.window_start, link.cold_group))

    with_world(tmp_path, body, groups=2)


@pytest.mark.medium
def test_late_writes_deletes_and_wipes_are_merged_into_the_next_generation(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(6, 20)
        await world.run()
        storage = world.storage
        storage.put(b"owner-0", 0, b"late", 2, b"0")
        storage.put(b"owner-1", 3, b"between", 2)
        storage.put(b"owner-2", 90, b"to be deleted", 2)
        storage.delete(b"owner-2", 90, 3)
        storage.wipe(b"owner-3")
        storage.put(b"owner-3", 1, b"after the wipe", 2)
        world.remember()
        report = await world.run()
        assert report.errors == []
        assert report.rows == 4
        world.check()
        assert world.hot_rows() == 0
        key = timeline_key(TABLE, b"owner-3", BUCKETS)
        (link,) = [one for one in storage.links(bucket_of(key)) if one.window_start == 0]
        rows = [world.read(block).rows_of(b"owner-3")[1] for block in link.blocks_of(b"owner-3")]
        assert list(itertools.chain(*rows)) == [b"after the wipe"]  # a wipe is physical at the next rewrite

    with_world(tmp_path, body)


@pytest.mark.parametrize("down", [0, 1, 2])
@pytest.mark.medium
def test_without_all_three_copies_nothing_is_linked_or_evicted(tmp_path: Path, down: int) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(4, 10)
        world.network.cut("sink", f"cold-0-{down}")
        report = await world.run()
        assert any(f"cold-0-{down}" in error for error in report.errors), report.errors
        assert (report.rows, report.files) == (0, 0)
        assert world.storage.all_links() == []
        world.network.heal()
        assert (await world.run()).rows == 40
        world.check()

    with_world(tmp_path, body)


def test_a_cold_node_that_garbles_a_file_is_noticed_before_the_link(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(4, 10)
        honest = world.cold["cold-0-1"]

        async def garbling(message: Message) -> Message | None:
            if isinstance(message, FileWrite):
                message.data = bytes(len(message.data))
            return await honest.handle(message)

        world.network.register("cold-0-1", garbling)
        report = await world.run()
        assert any("checksum" in error for error in report.errors), report.errors
        assert world.storage.all_links() == []
        world.network.register("cold-0-1", honest.handle)
        await world.run()
        world.check()
        assert world.hot_rows() == 0

    with_world(tmp_path, body)


@pytest.mark.parametrize("down", [0, 1, 2])
@pytest.mark.medium
def test_a_run_goes_on_without_any_one_storage_replica(tmp_path: Path, down: int) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(6, 10)
        world.network.cut("sink", f"storage-0-{down}")
        report = await world.run()
        assert (report.errors, report.rows) == ([], 60)
        world.check()

    with_world(tmp_path, body)


def test_without_a_majority_nothing_is_sunk(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(6, 10)
        for replica in (0, 2):
            world.network.cut("sink", f"storage-0-{replica}")
        report = await world.run()
        assert report.rows == 0
        assert any("majority" in error for error in report.errors)
        assert any("is skipped after" in error for error in report.errors), report.errors
        assert world.files() == []
        world.check()

    with_world(tmp_path, body)


def test_a_next_generation_is_built_from_whichever_copy_is_intact(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(3, 10)
        await world.run()
        for path in world.files()[:]:
            if path.parent.parent.name != "cold-0-1":
                data = bytearray(path.read_bytes())
                for at in range(600, len(data) - 600, 100):
                    data[at] ^= 1
                path.write_bytes(data)
        for owner in range(3):
            world.storage.put(b"owner-%d" % owner, 1, b"late", 2)
        report = await world.run()
        assert report.errors == []
        assert report.rows == 3

    with_world(tmp_path, body)


def test_a_window_whose_blocks_cannot_be_read_is_left_alone(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(1, 20)
        await world.run()
        before = world.storage.all_links()
        bad = before[0].blocks[0]
        for path in world.files(bad.file):
            data = bytearray(path.read_bytes())
            data[bad.offset + 20] ^= 1
            path.write_bytes(data)
        world.storage.put(b"owner-0", before[0].window_start + 1, b"late", 2)
        world.storage.put(b"owner-0", before[1].window_start + 1, b"late", 2)
        report = await world.run()
        assert any("no good copy" in error for error in report.errors)
        after = world.storage.all_links()
        assert [link.generation for link in after] == [1, 2, *[1] * (len(after) - 2)]
        assert world.hot_rows() == 1
        assert report.orphans_removed == 0  # a run that could not see everything removes nothing

    with_world(tmp_path, body)


def test_a_timeline_whose_snapshot_is_not_strong_waits_for_the_next_run(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(4, 10)
        behind = timeline_key(TABLE, b"owner-1", BUCKETS)
        honest = world.storage.answer

        def stale(message: Message) -> Message:
            """Scans come from a replica that has not applied the newest entry of one timeline."""
            answer = honest(message)
            if isinstance(answer, Scanned) and behind in answer.timelines:
                at = answer.timelines.index(behind)
                versions = bytearray(answer.timeline_versions)
                versions[8 * at] -= 1
                answer.timeline_versions = bytes(versions)
            return answer

        setattr(world.storage, "answer", stale)  # noqa: B010
        report = await world.run()
        assert (report.errors, report.rows, report.skipped_timelines) == ([], 30, 1)
        world.check()
        assert len(world.storage.stored(behind).rows) == 10
        setattr(world.storage, "answer", honest)  # noqa: B010
        assert (await world.run()).rows == 10
        world.check()

    with_world(tmp_path, body)


def test_a_replica_that_stays_behind_keeps_no_timeline_from_sinking(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(12, 10)

        async def behind(message: Message) -> Message:
            """The replica has missed the last entry of each timeline, and nobody tells it."""
            answer = world.storage.answer(message)
            if isinstance(answer, Scanned):
                answer.timeline_versions = pack_i64([at - 1 for at in unpack_i64(answer.timeline_versions)])
            return answer

        world.network.register("storage-0-1", behind)
        report = await world.run()
        assert (report.errors, report.rows, report.skipped_timelines) == ([], 120, 0)
        world.check()

    with_world(tmp_path, body)


def test_a_window_whose_link_is_too_large_fills_no_file_in_vain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(3, 10)
        monkeypatch.setattr(writer, "MAX_LINK_BYTES", 100)
        report = await world.run()
        assert "make the table's window shorter" in report.errors[0]
        assert (report.files, world.files()) == (0, [])
        world.check()

    with_world(tmp_path, body)


def test_an_open_entry_is_settled_and_does_not_keep_its_timeline_from_sinking(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(4, 10)
        world.storage.stored(timeline_key(TABLE, b"owner-2", BUCKETS)).open = True
        report = await world.run()
        assert (report.errors, report.rows, report.skipped_timelines) == ([], 40, 0)
        world.check()

    with_world(tmp_path, body)


def test_a_timeline_that_is_written_all_the_time_sinks_too(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(2, 10)
        honest = world.storage.answer
        more = itertools.count()

        def busy(message: Message) -> Message:
            if not isinstance(message, Scan):
                world.storage.put(b"owner-0", 5_000 + next(more), b"new", 1)
            return honest(message)

        setattr(world.storage, "answer", busy)  # noqa: B010
        report = await world.run()
        assert (report.errors, report.rows, report.skipped_timelines) == ([], 20, 0)

    with_world(tmp_path, body)


@pytest.mark.long
def test_a_bucket_that_is_too_large_for_memory_sinks_in_parts(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(150, 4)
        small = SinkSettings(block_rows=8, scan_bytes=50, bucket_bytes=60, orphan_grace_s=0)
        report = await world.run(settings=small)
        assert (report.errors, report.fenced_buckets, report.rows) == ([], 0, 600)
        world.check()
        assert world.hot_rows() == 0
        assert max(link.generation for link in world.storage.all_links()) > 1

    with_world(tmp_path, body)


@pytest.mark.long
@pytest.mark.parametrize("bucket_bytes", [1, 200, 1 << 20])
def test_a_timeline_too_large_for_one_answer_sinks_in_parts_while_it_is_written(
    tmp_path: Path, bucket_bytes: int
) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(3, 40)
        world.storage.part_rows = 6
        honest = world.storage.answer

        def busy(message: Message) -> Message:
            """What lies right before a part changes before that part is read."""
            if isinstance(message, Scan):
                for key in [key for key in world.storage.timelines if message.cursor[:-8] == key]:
                    before = split_item_key(message.cursor[-8:])[0] - 1
                    world.storage.put(split_timeline(key)[2], before, b"late", 2)
                    world.remember()
            return honest(message)

        setattr(world.storage, "answer", busy)  # noqa: B010
        settings = replace(SETTINGS, bucket_bytes=bucket_bytes)
        report = await world.run(settings=settings)
        assert report.errors == []
        assert report.rows >= 120
        later = [(link, *one) for link in world.storage.all_links() for one in link.later]
        assert later
        for link, owner_hash, version in later:
            assert link.needed_version(owner_hash) == version > link.version_of(owner_hash)
        world.check()
        setattr(world.storage, "answer", honest)  # noqa: B010
        for _ in range(2):
            report = await world.run(settings=settings)
            assert report.errors == []
            world.check()
        assert (report.rows, world.hot_rows()) == (0, 0)

    with_world(tmp_path, body)


def test_parts_of_a_timeline_that_were_not_linked_are_not_evicted_for_those_after_them(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(1, 40, step=3)  # three windows, of several parts each
        world.storage.part_rows = 6
        settings = replace(SETTINGS, bucket_bytes=1)
        key = timeline_key(TABLE, b"owner-0", BUCKETS)
        honest = world.storage.answer
        links = itertools.count()

        def interfering(message: Message) -> Message:
            """The first links of the run meet another write to their bucket."""
            if is_link_write(message) and next(links) == 0:
                world.storage.stored(system_timeline(bucket_of(key))).apply(bytes((PUT,)), [FENCE_KEY], [b""], 1)
            return honest(message)

        setattr(world.storage, "answer", interfering)  # noqa: B010
        report = await world.run(settings=settings)
        assert report.fenced_buckets == 1
        world.check()
        setattr(world.storage, "answer", honest)  # noqa: B010
        await world.run(settings=settings)
        assert world.hot_rows() == 0
        world.check()

    with_world(tmp_path, body)


def test_storage_groups_that_share_a_cold_group_share_its_files(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.shape = msgspec.structs.replace(world.shape, cold_groups=1)
        world.load(20, 5)
        report = await world.run(settings=replace(SETTINGS, file_bytes=1 << 20))
        assert (report.errors, report.rows, report.files) == ([], 100, 1)
        world.check()

    with_world(tmp_path, body, groups=2)


def test_a_bucket_with_many_windows_is_written_in_files_of_bounded_size(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(1, 140)  # twenty windows
        report = await world.run()
        assert (report.errors, report.rows, report.fenced_buckets) == ([], 140, 0)
        assert max(path.stat().st_size for path in world.files()) < 3 * SETTINGS.file_bytes
        assert {link.generation for link in world.storage.all_links()} == {1}
        assert world.hot_rows() == 0
        world.check()

    with_world(tmp_path, body)


def test_a_bucket_that_cannot_be_scanned_keeps_no_other_from_sinking(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        for owner in (b"owner-%d" % number for number in range(40)):
            if bucket_of(timeline_key(TABLE, owner, BUCKETS)) > 8:  # there is nothing before the first one
                world.storage.put(owner, 1, b"x", 1)
        world.remember()
        bad = min(map(bucket_of, world.storage.timelines))
        honest = world.storage.answer

        def failing(message: Message) -> Message:
            answer = honest(message)
            if isinstance(answer, Scanned) and answer.scanned_bucket == bad:
                answer.counts = b""
            return answer

        setattr(world.storage, "answer", failing)  # noqa: B010
        report = await world.run()
        assert [f"bucket {bad} can't be scanned" in error for error in report.errors] == [True]
        hot = {bucket_of(key) for key, stored in world.storage.timelines.items() if is_data(key) and stored.rows}
        assert hot == {bad}
        world.check()

    with_world(tmp_path, body)


def test_a_run_of_one_table_leaves_the_files_of_others_alone(tmp_path: Path) -> None:
    async def body(world: SinkWorld) -> None:
        world.load(3, 10)
        await world.run()
        names = {path.name for path in world.files()}
        other = TableSink(b"other", POLICY, CUT)
        script = sink(view_of(world.shape, 99), [other], run="x", now_us=0, settings=SETTINGS)
        report = await drive(script, world.network.transport("sink"))
        assert (report.errors, report.rows, report.orphans_removed) == ([], 0, 0)
        assert {path.name for path in world.files()} == names
        world.check()

    with_world(tmp_path, body)


def test_a_run_needs_a_name_that_files_can_have() -> None:
    shape: Topology = topology()
    for run in ("", "A", "a/b", "a" * 41, "..", "-a"):
        with pytest.raises(InvalidRequest):
            next(sink(view_of(shape, 0), [], run=run, now_us=0, settings=SETTINGS))
