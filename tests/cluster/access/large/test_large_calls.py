"""A large value is one whole item in every call of a table."""

import asyncio

import pytest
from clusters.clocked_cluster import play
from clusters.large_values import MIB, TIMEOUT_S, collect, large, parts_and_manifests, timeline_of
from support import virtual_time
from timetier import Batch, Corrupt, ItemExists, TooLarge, VersionConflict
from timetier.cluster.access.large.reading import read_value
from timetier.cluster.access.requests import columns
from timetier.cluster.access.requests.write_requests import WriteRequest, wipe_of
from timetier.cluster.base.support.background_work import BackgroundWork
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key, parts_timeline
from timetier.cluster.model.messages import PUT
from timetier.cluster.model.timelines.heads import Head, head_of
from timetier.cluster.model.timelines.packed_items import Item

A, B, C = large("a"), large("b", 2 * MIB), large("c")
LOOKALIKE = Head(bytes(12), 0, 0, 5, bytes(16)).encode()


def values(items):
    return [item.value for item in items]


async def stored_head(cluster, owner, timestamp):
    found = await cluster.store.read_item(timeline_of(cluster, owner), item_key(timestamp), heads=True)
    return head_of(found.items[0].value)


def before_next_join(cluster, action):
    """Do something between a reader's read of the heads and that of their parts."""
    whole = cluster.store.whole_values

    async def join(rows):
        del whole.join
        await action()
        return await whole.join(rows)

    whole.join = join


@pytest.mark.medium
def test_every_read_gives_whole_values_in_both_tiers(tmp_path):
    async def steps(cluster):
        table = cluster.table
        assert await table.put("x", 1, A, if_version=0) == 1
        assert await table.put_many([("x", 2, b"small"), ("x", 3, B), ("y", 4, C), ("z", 5, b"z")]) == [2, 2, 1, 1]
        for is_sunk in (False, True):
            if is_sunk:
                report = await cluster.sink(before=10)
                assert (report.errors, report.rows, report.deleted_parts) == ([], 5 + 6 + 3, 0)
            assert (await table.get("x", 1)).value == A
            assert values(await table.get_many([("x", 3), ("x", 2), ("y", 4)])) == [B, b"small", C]
            assert values((await table.timeline("x")).items) == [B, b"small", A]
            assert values((await table.timeline("x", oldest_first=True)).items) == [A, b"small", B]
            assert [values(page.items) for page in await table.timelines(["y", "none", "z"])] == [[C], [], [b"z"]]
            assert values((await table.feed(["x", "y"], limit=3)).items) == [C, B, b"small"]
            assert await table.count("x") == 3
            assert {one.owner: one.items for one in (await table.owners()).owners} == {"x": 3, "y": 1, "z": 1}
        with pytest.raises(ItemExists):
            await table.put("y", 4, A, if_absent=True)
        assert (await table.pop("y", 4)).value == C
        assert await table.put("y", 4, A, if_absent=True) == 3

    play(tmp_path, steps)


@pytest.mark.medium
def test_appends_and_batches_are_one_version_and_keep_last_counts_items(tmp_path):
    async def steps(cluster):
        table = cluster.table
        first, second = await table.append_many([("x", A), ("x", b"small")])
        assert first.version == second.version == 1
        assert (await table.append("x", B, keep_last=2)).version == 2
        assert await cluster.values("x") == [b"small", B]
        applied = await table.apply("x", Batch().put(1, A).clear().put(2, A).put(2, C).append(A), if_version=2)
        assert applied.version == 3
        assert await collect(cluster) == 4 * 2
        assert await cluster.values("x") == [C, A]

    play(tmp_path, steps)


def test_a_refused_write_leaves_nothing(tmp_path):
    async def steps(cluster):
        with pytest.raises(VersionConflict):
            await cluster.table.put("x", 1, B, if_version=7)
        with pytest.raises(TooLarge):
            await cluster.table.put("x", 1, bytes(64 * MIB + 1))
        with pytest.raises(TooLarge):
            await cluster.table.append_many([("x", bytes(64 * MIB))] * 4 + [("x", b"1")])
        assert (await parts_and_manifests(cluster, "x"), (await cluster.table.timeline("x")).version) == (0, 0)

    play(tmp_path, steps)


def test_a_value_that_looks_like_a_head_is_a_value_at_any_key(tmp_path):
    async def steps(cluster):
        table, owner = cluster.table, "o" * 255
        await table.put(owner, MIN_TIMESTAMP, LOOKALIKE, id=bytes(255))
        await table.put_many([(owner, MAX_TIMESTAMP, LOOKALIKE)])
        await table.append_many([(owner, LOOKALIKE, 5)])
        assert (await cluster.sink(before=MAX_TIMESTAMP)).errors == []
        assert await collect(cluster) == 0
        assert await cluster.values(owner) == [LOOKALIKE] * 3

    play(tmp_path, steps)


@pytest.mark.full
@pytest.mark.parametrize("count", [4, 10_000])
def test_a_batch_takes_256_mib_however_it_is_divided(tmp_path, count):
    async def steps(cluster):
        table, body = cluster.table, large("body", 256 * MIB // count - 4)
        written = [number.to_bytes(4, "big") + body for number in range(count)]
        assert {one.version for one in await table.append_many([("x", value) for value in written])} == {1}
        assert (await table.timeline("x", limit=10_000)).next is not None
        is_equal = [item.value async for item in table.iterate("x", oldest_first=True)] == written
        assert is_equal
        await table.delete_timeline("x")
        await collect(cluster)
        assert await parts_and_manifests(cluster, "x") == 0

    play(tmp_path, steps)


@pytest.mark.medium
def test_many_timelines_share_a_call_beyond_the_size_of_an_entry(tmp_path):
    async def steps(cluster):
        assert await cluster.table.put_many([(f"o{n}", 1, bytes(MIB)) for n in range(18)]) == [1] * 18
        assert await parts_and_manifests(cluster, "o17") == 0

    play(tmp_path, steps)


@pytest.mark.medium
def test_uploads_end_beside_writers_that_never_pause(tmp_path):
    async def steps(cluster):
        uploads = asyncio.gather(*[cluster.table.put("x", n, B) for n in range(3)])

        async def write(n):
            while not uploads.done():
                await cluster.table.put("x", 100 + n, b"small")

        await asyncio.gather(uploads, *map(write, range(40)))
        assert await cluster.values("x") == [B] * 3 + [b"small"] * 40

    play(tmp_path, steps)


def test_an_upload_pauses_only_while_other_clients_are_served():
    async def answered_after_s(has_other_clients):
        loop = asyncio.get_running_loop()
        work, answer = BackgroundWork(loop.time, Counters()), loop.create_future()
        began, reply = loop.time(), work.pace_upload(answer.set_result)
        await asyncio.sleep(0.01)
        if has_other_clients:
            work.throttle.note_request(loop.time())
        reply("written")
        assert await answer == "written"
        return loop.time() - began

    assert [virtual_time.run(answered_after_s(busy)) for busy in (False, True)] == pytest.approx([0.01, 0.1], abs=0.002)


def test_a_reader_whose_parts_are_collected_gets_the_new_value_or_a_shorter_page(tmp_path):
    async def steps(cluster):
        table = cluster.table

        async def replace():
            await table.put("x", 1, b"new")
            await collect(cluster)

        async def disturbed(read):
            await table.put("x", 1, LOOKALIKE)
            before_next_join(cluster, replace)
            return await read

        assert (await disturbed(table.get("x", 1))).value == b"new"
        assert values((await disturbed(table.timelines(["x"])))[0].items) == [b"new"]
        assert values((await disturbed(table.feed(["x"]))).items) == [b"new"]
        for oldest_first in (False, True):
            page = await disturbed(table.timeline("x", oldest_first=oldest_first))
            assert (values(page.items), page.version) == ([b"new"], page.items[0].version)
        await table.put("x", 2, b"newer")
        page = await disturbed(table.timeline("x"))
        assert values(page.items) == [b"newer"]
        assert values((await table.timeline("x", before=page.next)).items) == [b"new"]

    play(tmp_path, steps)


def test_lost_or_changed_parts_are_reported_as_damage(tmp_path):
    async def steps(cluster):
        table, parts = cluster.table, parts_timeline(timeline_of(cluster, "x"))
        await table.put_many([("x", 1, A), ("y", 1, b"fine")])
        last = (await stored_head(cluster, "x", 1)).part_keys()[-1]
        await cluster.store.write_one(WriteRequest(parts, bytes((PUT,)), [last], [bytes(1_000)]))
        with pytest.raises(Corrupt, match="checksum"):
            await table.get("x", 1)
        await cluster.store.write_one(wipe_of(parts, -1))
        with pytest.raises(Corrupt, match="lacks parts") as caught:
            await table.get_many([("x", 1), ("y", 1)])
        assert caught.value.results[1].value == b"fine"

    play(tmp_path, steps)


def test_any_range_of_a_value_can_be_read(tmp_path):
    async def steps(cluster):
        await cluster.table.put("x", 1, B)
        where = cluster.store.view, timeline_of(cluster, "x"), await stored_head(cluster, "x", 1), TIMEOUT_S
        for start, stop in [(0, 0), (0, 1), (MIB - 1, MIB + 1), (MIB, None), (5, 9 * MIB), (2 * MIB, None)]:
            assert await cluster.run(read_value(*where, start, stop)) == B[start:stop]

    play(tmp_path, steps)


def test_a_watch_gives_whole_values_and_restarts_if_one_was_collected(tmp_path):
    async def steps(cluster):
        table = cluster.table

        async def take(watch, count):
            changes = [await anext(watch) for _ in range(count)]
            return [(one.version, one.kind, one.value, one.is_last) for one in changes]

        async with table.watch("x", timeout_s=10) as watch:
            await table.put_many([("x", 1, A), ("x", 2, b"small")])
            assert await take(watch, 2) == [(1, "put", A, False), (1, "put", b"small", True)]
            await table.put("x", 1, B)
            await table.put("x", 1, C)
            await collect(cluster)
            assert await take(watch, 3) == [
                (3, "restart", b"", False),
                (3, "put", b"small", False),
                (3, "put", C, True),
            ]
            await table.delete("x", 1)
            assert await take(watch, 1) == [(4, "delete", b"", True)]

    play(tmp_path, steps)


@pytest.mark.parametrize("value", [LOOKALIKE, LOOKALIKE + b"x", LOOKALIKE[:15] + bytes(49), b""], ids=range(4))
def test_heads_are_found_among_values_items_and_pages(value):
    item, other = Item(1, value, LOOKALIKE, 1, 1), Item(1, b"", b"", 1, 1)
    for things in ([b"", value], [[], [b"x", value]], [None, other, item], [[other], [], [item]]):
        assert columns.has_head(things) == (value == LOOKALIKE)
    assert not columns.has_head([])
