"""Parts go when their item does, and never before."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest
from clusters.clocked_cluster import play
from clusters.large_values import MIB, TIMEOUT_S, collect, large, parts_and_manifests, timeline_of
from clusters.storage_cluster import DAY_US
from clusters.three_tiers import SINK
from support.markers import files_with
from timetier import Batch, Unavailable
from timetier.cluster.access.catalog.drop_links import read_links
from timetier.cluster.access.large.collector import Collector
from timetier.cluster.access.large.upload import Upload, write_large
from timetier.cluster.api.client.arguments import append_request, put_request
from timetier.cluster.model.keys import parts_timeline
from timetier.cluster.model.messages import AskTables
from timetier.cluster.nodes.replica.state.rows import prefix_end, rows_prefix
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.script import TableSink, sink

VALUE = large("value")
_runs = count()


class PausedWriter:
    """An upload that takes only as many steps as it is told."""

    def __init__(self, cluster, owner, kind="put", value=VALUE):
        buckets = cluster.topology.buckets
        if kind == "put":
            request = put_request(b"t", buckets, (owner, 1, value, b""), None)
        else:
            request = append_request(b"t", buckets, 1_000_000, (owner, value, None), None)
        self._cluster, self._script = cluster, write_large(cluster.store.view, request, TIMEOUT_S)
        self._effect = next(self._script)
        self.version = None

    async def go(self, steps=1_000):
        def script():
            try:
                for _ in range(steps):
                    self._effect = self._script.send((yield self._effect))
            except StopIteration as end:
                self.version = end.value

        await self._cluster.run(script())

    async def go_until(self, owner):
        """Stop right after the commit."""
        while not await self._cluster.table.count(owner):
            await self.go(1)


async def purge(cluster):
    await asyncio.sleep(0.1)
    tasks, name = [TableSink(b"t", cluster.policy, CutOffs(0, 0))], f"p{next(_runs)}"
    run = sink(
        cluster.store.view, tasks, run=name, now_us=cluster.now_us(), settings=SINK, erase_within_s=86_400, purge=True
    )
    report = await cluster.run(run)
    assert report.purged, report.errors


def stored(folder, values):
    """Return the names of the values of which a file has a piece of either part."""
    return {name for name, value in values.items() if files_with(folder, value[500:-500])}


@pytest.mark.parametrize("kind", ["put", "append"])
@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.medium
def test_a_writer_that_is_taken_for_dead_at_any_step_leaves_all_or_nothing(tmp_path, kind, goes_on):
    async def steps(cluster):
        outcomes = set()
        for step in count(1):
            owner = f"o{step}"
            writer = PausedWriter(cluster, owner, kind)
            await writer.go(step)
            if writer.version is not None:
                break
            await collect(cluster, impatient=True)
            if goes_on:
                with suppress(Unavailable):
                    await writer.go()
                assert (writer.version is not None) == bool(await cluster.table.count(owner))
            await collect(cluster, impatient=True)
            page = await cluster.table.timeline(owner)
            assert all(item.value == VALUE for item in page.items)
            outcomes.add((len(page.items), await parts_and_manifests(cluster, owner), page.version))
        assert outcomes == {(0, 0, 0), (0, 0, 1), (1, 3, 1)}  # the second with a fence in place of the commit

    play(tmp_path, steps)


@pytest.mark.medium
def test_a_fence_for_another_upload_disturbs_neither_writers_nor_watches(tmp_path):
    async def steps(cluster):
        async with cluster.table.watch("x", timeout_s=10_000) as watch:
            await PausedWriter(cluster, "x", "append").go(3)  # sealed
            assert await collect(cluster) == 0
            for _ in range(3):
                cluster.passed_us += 1_300_000_000
                await asyncio.sleep(7)
            writers = [PausedWriter(cluster, "x", "append") for _ in range(2)]
            await writers[0].go(1)
            await writers[1].go(3)
            assert await collect(cluster) == 2
            for writer in writers:
                await writer.go()
                change = await anext(watch)
                assert (change.version, change.kind, change.value) == (writer.version, "put", VALUE)
            assert [writer.version for writer in writers] == [2, 3]

    play(tmp_path, steps)


async def check_a_death_after_the_commit(cluster, kind):
    await PausedWriter(cluster, "x", kind).go_until("x")
    assert await collect(cluster, impatient=True) == 0
    assert await cluster.values("x") == [VALUE]


def test_a_put_whose_writer_dies_after_the_commit_keeps_its_parts(tmp_path):
    play(tmp_path, lambda cluster: check_a_death_after_the_commit(cluster, "put"))


def test_an_append_whose_writer_dies_before_it_notes_the_place_keeps_its_parts(tmp_path):
    play(tmp_path, lambda cluster: check_a_death_after_the_commit(cluster, "append"))


def test_the_head_of_a_later_upload_does_not_show_that_a_commit_is_over(tmp_path):
    async def steps(cluster):
        writer = PausedWriter(cluster, "x", value=large("slow"))
        await writer.go(3)  # sealed
        await cluster.table.put("x", 1, VALUE)
        await collect(cluster, impatient=True)
        with pytest.raises(Unavailable):
            await writer.go()
        assert await cluster.values("x") == [VALUE]

    play(tmp_path, steps)


@pytest.mark.medium
def test_a_put_if_absent_ends_although_the_log_is_shorter_than_its_upload(tmp_path, monkeypatch):
    async def steps(cluster):
        add, uploads = Upload.add, []

        def add_slowly(upload, data):
            uploads.append(upload)
            yield from add(upload, data)
            for _ in range(600):
                other = put_request(b"t", cluster.topology.buckets, ("x", 2, b"", b""), None)
                yield from write_large(cluster.store.view, other, TIMEOUT_S)

        monkeypatch.setattr(Upload, "add", add_slowly)
        assert (await cluster.table.put("x", 1, VALUE, if_absent=True), len(uploads)) == (601, 1)

    play(tmp_path, steps)


@pytest.mark.medium
def test_large_writes_and_pops_with_a_key_are_repeated_across_sinks(tmp_path):
    async def steps(cluster):
        table = cluster.table
        place = await table.append("x", VALUE, idempotency_key="a")
        assert await table.append("x", VALUE, idempotency_key="a") == place
        assert (await cluster.sink()).deleted_parts == 2  # of the second upload
        for _ in range(2):
            assert (await table.pop("x", place.timestamp, id=place.id, idempotency_key="p")).value == VALUE
            assert (await cluster.sink()).deleted_parts == 0
        await pass_days(cluster, 1)
        await cluster.sink()
        assert await parts_and_manifests(cluster, "x") == 0

    play(tmp_path, steps)


@pytest.mark.medium
def test_a_purge_finds_parts_that_the_first_replica_has_not_heard_of(tmp_path):
    async def steps(cluster):
        await cluster.table.put("x", 1, VALUE)
        await cluster.table.delete("x", 1)

        def intercept(node, message):
            if node == cluster.names[0] and isinstance(message, AskTables):
                message.bucket = cluster.topology.buckets

        cluster.intercept = intercept
        assert (await cluster.sink()).deleted_parts == 0
        await purge(cluster)
        assert await parts_and_manifests(cluster, "x") == 0

    play(tmp_path, steps)


def test_an_upload_takes_pieces_of_any_size(tmp_path):
    async def steps(cluster):
        value, upload = large("pieces", 3 * MIB), Upload(cluster.store.view, timeline_of(cluster, "x"), 1, TIMEOUT_S)
        for start in range(0, len(value), 700_001):
            await cluster.run(upload.add(value[start : start + 700_001]))
        request = put_request(b"t", cluster.topology.buckets, ("x", 1, upload.end_value().encode(), b""), None)
        assert await cluster.run(upload.commit(request)) == 1
        await cluster.run(upload.abandon())  # too late
        assert await cluster.values("x") == [value]

    play(tmp_path, steps)


@pytest.mark.full
@pytest.mark.parametrize("is_sunk", [False, True])
def test_a_purge_erases_a_large_value_however_it_was_removed(tmp_path, is_sunk):
    async def steps(cluster):
        table, at = cluster.table, cluster.now_us() - DAY_US
        removals = {
            "small put": lambda owner: table.put(owner, at, b"small"),
            "large put": lambda owner: table.put(owner, at, VALUE),
            "delete": lambda owner: table.delete(owner, at),
            "pop": lambda owner: table.pop(owner, at),
            "pop with a key": lambda owner: table.pop(owner, at, idempotency_key="k"),
            "span": lambda owner: table.delete_range(owner, before=at + 1),
            "keep_last": lambda owner: table.append(owner, b"new", keep_last=1),
            "the table's keep_last": lambda owner: table.append_many([(owner, b"new")] * 3),
            "clear": lambda owner: table.apply(owner, Batch().clear().append(b"new")),
            "timeline": table.delete_timeline,
        }
        values = {name: large(name) for name in (*removals, "expired", "idle", "kept")}
        await table.put("idle", at, values["idle"])
        await pass_days(cluster, 3)
        for name in values.keys() - {"idle"}:
            await table.put(name, at - 15 * DAY_US * (name == "expired"), values[name])
        if is_sunk:
            assert (await cluster.sink(before=at + 1)).rows == 4 * len(values)
        assert stored(tmp_path, values) == set(values)

        await pass_days(cluster, 3)
        for name, remove in removals.items():
            await remove(name)
        await purge(cluster)
        assert stored(tmp_path, values) == {"kept"}
        assert await cluster.values("kept") == [values["kept"]]

        await cluster.store.drop_table("t")
        assert await parts_and_manifests(cluster, "kept") == 0
        await purge(cluster)
        assert stored(tmp_path, values) == set()

    play(tmp_path, steps, retention=20 * DAY_US, idle_after=5 * DAY_US, keep_last=3, window=DAY_US)


@pytest.mark.medium
def test_replaced_values_leave_neither_rows_nor_links(tmp_path):
    async def steps(cluster):
        await cluster.table.put("x", 0, VALUE)
        for timestamp in (1, 2, 1):
            await cluster.table.put("x", timestamp, VALUE)
            await cluster.sink(before=10)
            assert await cluster.values("x") == [VALUE, VALUE]
            await cluster.table.delete("x", timestamp)
            assert (await cluster.sink(before=10)).deleted_parts == 2
            await cluster.sink(before=10)  # the scan may have come to a replica before it knew of those deletions
            await purge(cluster)
        found = await cluster.run(read_links(cluster.store.view, b"t+", range(2)))
        assert sorted(link.rows for bucket in found.values() for link in bucket.links) == [1, 2]  # manifest, parts
        assert rows_of_parts(cluster, "x") == []

    play(tmp_path, steps)


def rows_of_parts(cluster, owner):
    prefix = rows_prefix(parts_timeline(timeline_of(cluster, owner)))
    return [
        key for node in cluster.storage.values() for key, _ in node._life_cycle.engine.scan(prefix, prefix_end(prefix))
    ]


async def pass_days(cluster, days):
    cluster.passed_us += days * DAY_US
    await asyncio.sleep(7)


@pytest.mark.medium
def test_a_purge_erases_what_dead_writers_have_left_and_no_row_stays(tmp_path):
    async def steps(cluster):
        values = {name: large(name) for name in ("unfinished", "committed")}
        await PausedWriter(cluster, "unfinished", value=values["unfinished"]).go(1)
        await PausedWriter(cluster, "committed", "append", values["committed"]).go_until("committed")
        await cluster.table.delete_timeline("committed")
        assert stored(tmp_path, values) == set(values)
        await purge(cluster)
        assert stored(tmp_path, values) == set()
        await cluster.sink(before=1 << 62)
        assert [rows_of_parts(cluster, name) for name in values] == [[], []]

    play(tmp_path, steps)


@pytest.mark.medium
def test_on_full_disks_a_long_manifest_is_rewritten_as_one_of_the_stores_own_records(tmp_path):
    async def steps(cluster):
        await cluster.table.put_many([("album", number, bytes(64 << 10)) for number in range(700)])
        stored = await parts_and_manifests(cluster, "album")
        for node in cluster.storage.values():
            node._disk._free_bytes_of = lambda _: 120 * MIB
        await asyncio.sleep(1)
        await cluster.table.delete("album", 699)
        assert await collect(cluster) == 1
        assert await parts_and_manifests(cluster, "album") == stored - 1

    play(tmp_path, steps)


@pytest.mark.medium
def test_an_error_of_one_timeline_is_raised_after_the_others_are_collected(tmp_path, monkeypatch):
    owners, failed = [f"film{number}" for number in range(4)], list[bytes]()
    collect_timeline = Collector._collect_timeline

    def fail_first(collector, timeline, now_us):
        if not failed:
            failed.append(timeline)
            raise Unavailable("only this one")
        return collect_timeline(collector, timeline, now_us)

    async def steps(cluster):
        for owner in owners:
            await cluster.table.put(owner, 1, VALUE)
            await cluster.table.delete(owner, 1)
        monkeypatch.setattr(Collector, "_collect_timeline", fail_first)
        with pytest.raises(Unavailable, match="only this one"):
            await collect(cluster)
        assert sum([bool(await parts_and_manifests(cluster, owner)) for owner in owners]) == 1

    play(tmp_path, steps)
