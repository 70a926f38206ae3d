"""The cold node of an object store: what its answers cost, and what it does when the store fails."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from fakes.cold_model import cold_file
from fakes.memory_objects import MemoryObjects
from msgspec.structs import replace
from servers.faulty_proxy import Proxy
from servers.minio_server import S3Server
from support.topologies import small_topology
from support.virtual_time import Clock, run
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.errors import Corrupt, InvalidRequest, Unavailable, VersionConflict
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.infra.object_stores.store import STORE_REASON, ObjectStore, store_error
from timetier.cluster.model.blocks.block import OwnerRows, checksum, decode_block, read_index
from timetier.cluster.model.blocks.link import FORMAT
from timetier.cluster.model.messages import (
    DISK_LEAVES,
    DISK_SERVES,
    AskDisks,
    AskFilePaths,
    AskSpace,
    BlockRead,
    DamageNews,
    DiskReplace,
    FileInfo,
    FileList,
    FileRead,
    FileRemove,
    FileWrite,
    FileWritten,
    Marker,
    Message,
    PutMarker,
    ScrubNow,
    StatusRequest,
    unpack_i64,
)
from timetier.cluster.model.placement.cold_placement import ColdPlacement, ObjectPrefix
from timetier.cluster.nodes.cold import object_files, uploads
from timetier.cluster.nodes.cold.object_service import UPKEEP_S, ObjectColdService

FILE, KEY = "a.arrow", "group-0/a.arrow"
DATA = cold_file()
BLOCKS = read_index(DATA).blocks
OWNER = b"owner-000"
TOKENS = ["ours"]
TOPOLOGY = small_topology(cold_groups=1, cold_placements=(ColdPlacement(0, 1, ObjectPrefix("s3://b/p")),))


def now() -> float:
    return asyncio.get_running_loop().time()


def block(number: int, owner: bytes = b"", timeout_ms: int = 0) -> BlockRead:
    one = BLOCKS[number]
    return BlockRead(FILE, one.offset, one.length, one.crc, owner, FORMAT, timeout_ms)


def pieces(file: str = FILE, data: bytes = DATA, epoch: int = 1) -> list[FileWrite]:
    return [
        FileWrite(file, 3, at, data[at : at + 5_000], at + 5_000 >= len(data), checksum(data), epoch, TOKENS)
        for at in range(0, len(data), 5_000)
    ]


class Node:
    """A node that owns its prefix."""

    def __init__(self, store: ObjectStore, spool: Path | None) -> None:
        self.service = ObjectColdService(
            "cold-0-0", 0, TOPOLOGY, store, counters=Counters(), spool=spool, clock=now, wall_s=now
        )

    async def call(self, message: Message) -> Any:
        return await self.service.handle(message)

    async def send(self, messages: list[FileWrite]) -> Any:
        return [await self.call(message) for message in messages][-1]

    async def status(self) -> Any:
        return json.loads((await self.call(StatusRequest())).body)


@asynccontextmanager
async def started(store: ObjectStore, spool: Path | None = None) -> AsyncIterator[Node]:
    node = Node(store, spool)
    await node.service.start()
    try:
        for number in (1, 2):
            await node.call(PutMarker(number, Marker(TOKENS[0])))
        yield node
    finally:
        await node.service.stop()


def in_memory(check: Callable[[Node, MemoryObjects], Awaitable[None]]) -> Callable[[], None]:
    """Make a test, in virtual time, of a node whose store takes 30 ms."""

    async def main() -> None:
        store = MemoryObjects(now)
        store.delay_s = 0.03
        async with started(store) as node:
            store.asked.clear()
            await check(node, store)
        await asyncio.sleep(0.001)
        assert len(asyncio.all_tasks()) == 1

    return lambda: run(main())


# ---------------------------------------------------------------- reads


@in_memory
async def test_64_readers_of_a_block_cost_one_get_and_later_ones_none(node: Node, store: MemoryObjects) -> None:
    store.objects[KEY] = DATA

    async def read(number: int) -> Any:
        await asyncio.sleep(number / 10_000)
        return await node.call(block(0, OWNER if number % 2 else b"", 5_000))

    answers = [*await asyncio.gather(*map(read, range(64))), await node.call(block(0, OWNER))]
    assert store.count("get") == 1
    whole = DATA[BLOCKS[0].offset :][: BLOCKS[0].length]
    assert {answer.data for answer in answers if not answer.part} == {whole}
    (part,) = {answer.data for answer in answers if answer.part}
    assert OwnerRows(part, OWNER).rows_of(OWNER) == decode_block(whole).rows_of(OWNER)


@in_memory
async def test_neighbours_are_joined_and_nothing_else_is_read(node: Node, store: MemoryObjects) -> None:
    store.objects[KEY] = DATA
    wanted = [block(number) for number in (2, 0, 1, 5, 6)]
    answers = await asyncio.gather(*map(node.call, wanted))
    assert [checksum(answer.data) for answer in answers] == [one.crc for one in wanted]
    assert store.count("get") == 2
    assert (await node.status())["object_store"]["read_bytes"] == sum(one.length for one in wanted)
    began = now()
    await asyncio.gather(node.call(block(3, OWNER)), node.call(block(4, OWNER)))
    assert store.count("get") == 3
    assert now() - began < 0.03 + 20 * Clock.turn_s, "a page waits for nothing but the store"


@in_memory
async def test_only_no_such_key_is_missing(node: Node, store: MemoryObjects) -> None:
    reads = [block(0), block(0, OWNER), FileInfo(FILE), FileRead(FILE, 0, 1)]
    for message in reads:
        with pytest.raises(Corrupt) as missing:
            await node.call(message)
        assert missing.value.fields["reason"] == "missing"
    assert not (await node.status())["alarms"]
    store.trouble = "no bucket"
    for message in reads:
        with pytest.raises(Unavailable, match="no bucket") as failed:
            await node.call(message)
        assert failed.value.fields["reason"] == STORE_REASON


@in_memory
async def test_bad_requests_cost_nothing(node: Node, store: MemoryObjects) -> None:
    for message in (
        replace(block(0), file="../owner-1.json"),
        replace(block(0, OWNER), offset=-1),
        replace(block(0), length=0),
        FileRead(FILE, 0, 1 << 40),
        FileRemove([FILE, "a/b"], 1, False, TOKENS),
        pieces("A")[0],
        pieces()[1],
        replace(pieces()[0], last=True),
        DiskReplace(0, True),
    ):
        with pytest.raises(InvalidRequest):
            await node.call(message)
    assert not store.asked


@in_memory
async def test_a_reader_learns_in_time_that_the_store_is_slow_and_the_get_goes_on(
    node: Node, store: MemoryObjects
) -> None:
    store.objects[KEY], store.delay_s = DATA, 3.0
    began = now()
    with pytest.raises(Unavailable, match="the object store is slow"):
        await node.call(block(0, OWNER, 1_000))
    assert now() - began < 1.0
    assert (await node.call(block(0, OWNER, 5_000))).part and now() - began < 3.1


@in_memory
async def test_damage_is_refused_and_reported_until_the_block_is_good_again(node: Node, store: MemoryObjects) -> None:
    at = BLOCKS[1].offset
    for data, reason in ((DATA[:at] + b"?" + DATA[at + 1 :], "checksum"), (DATA[: at + 1], "short")):
        store.objects[KEY] = data
        good, bad = await asyncio.gather(node.call(block(0)), node.call(block(1)), return_exceptions=True)
        assert not isinstance(good, Exception) and isinstance(bad, Corrupt) and bad.fields["reason"] == reason
        assert FILE in (await node.status())["alarms"][0]
    store.objects[KEY] = DATA
    await node.call(block(1))
    assert not (await node.status())["alarms"]


# ---------------------------------------------------------------- writes


@in_memory
async def test_a_file_is_one_put_and_is_never_replaced(node: Node, store: MemoryObjects) -> None:
    first, *others = pieces()
    await node.send([first, *others[:-1], *others[:-1]])  # pieces may come twice
    assert not store.asked
    assert await node.call(others[-1]) == FileWritten(len(DATA), checksum(DATA))
    assert store.asked[-2:] == [("put", KEY), ("get", KEY)]
    assert await node.send(pieces()) == FileWritten(len(DATA), checksum(DATA))
    for other in (DATA[::-1], DATA[:-1], DATA + b"?"):
        with pytest.raises(InvalidRequest, match="exists with other content"):
            await node.send(pieces(data=other))
    assert store.count("put") == 1 and store.objects[KEY] == DATA
    facts = await node.call(FileInfo(FILE))
    assert (facts.size, facts.table, facts.blocks) == (len(DATA), b"t", len(BLOCKS))
    assert (await node.call(FileRead(FILE, 10, 1 << 20))).data == DATA[10:]


@in_memory
async def test_after_a_lost_answer_the_object_is_compared(node: Node, store: MemoryObjects) -> None:
    async def lose(kind: str, key: str) -> None:
        if kind == "put":
            raise store_error("away", "lost")

    store.after = lose
    assert await node.send(pieces()) == FileWritten(len(DATA), checksum(DATA), in_doubt=True)
    assert store.count("put") == 1
    store.failing["put"] = "away"
    with pytest.raises(Unavailable, match="away"):
        await node.send(pieces("b.arrow"))
    assert store.count("put") == 3


@in_memory
async def test_a_put_that_stores_other_bytes_is_not_confirmed(node: Node, store: MemoryObjects) -> None:
    async def spoil(kind: str, key: str) -> None:
        if kind == "put":
            store.objects[key] = DATA[:-1] + b"?"

    store.after = spoil
    with pytest.raises(Unavailable, match="does not return what was written"):
        await node.send(pieces())


@in_memory
async def test_a_file_that_is_sent_again_waits_for_the_put_under_way(node: Node, store: MemoryObjects) -> None:
    first = asyncio.create_task(node.send(pieces()))
    await asyncio.sleep(0.1)
    first.cancel()
    with pytest.raises(Unavailable, match="is being written"):
        await node.call(FileRemove([], 1, True))
    assert await node.send(pieces()) == FileWritten(len(DATA), checksum(DATA))
    assert store.count("put") == 1
    await node.call(FileRemove([], 1, True))


@in_memory
async def test_unfinished_files_are_bounded_and_dropped(node: Node, store: MemoryObjects) -> None:
    async def wait() -> None:
        await asyncio.sleep(uploads.ABANDONED_S + UPKEEP_S + 1)

    drops: list[Callable[[], Awaitable[Any]]] = [
        wait,
        lambda: node.call(FileRemove([], 1, True)),
        lambda: node.call(FileRemove([], 2)),
    ]
    for drop in drops:
        await node.send([pieces(f"{number}.arrow")[0] for number in range(uploads.MAX_UPLOADS)])
        with pytest.raises(Unavailable, match="which is the limit"):
            await node.call(pieces()[0])
        await drop()
        with pytest.raises(InvalidRequest, match="start at offset 0"):
            await node.call(pieces("0.arrow", epoch=0)[1])


@in_memory
async def test_no_change_for_an_earlier_run_or_another_owner(node: Node, store: MemoryObjects) -> None:
    await node.send(pieces())
    late = asyncio.create_task(node.send(pieces("b.arrow")))
    await asyncio.sleep(0.01)
    await node.call(FileRemove([], 2))
    for refused in (late, node.call(FileRemove([FILE], 1, False, TOKENS))):
        with pytest.raises(VersionConflict):
            await refused
    await node.call(PutMarker(1, Marker("theirs")))
    for change in (node.send(pieces("b.arrow", epoch=2)), node.call(FileRemove([FILE], 2, False, TOKENS))):
        with pytest.raises(Unavailable, match="may not write or remove under s3://b/p"):
            await change
    assert [key for key in store.objects if key.startswith("group")] == [KEY]


@in_memory
async def test_a_leaving_group_takes_no_file(node: Node, store: MemoryObjects) -> None:
    assert (await node.call(AskDisks())).states == bytes([DISK_SERVES])
    assert (await node.call(AskFilePaths([FILE]))).paths == [""]
    await node.send(pieces()[:-1])
    last = asyncio.create_task(node.call(pieces()[-1]))
    await asyncio.sleep(0.01)
    admitted = TOPOLOGY.admitting_cold(1, None)
    node.service.update(admitted.with_cold_rebalancing(admitted.moving_cold(1, None)))
    assert (await node.call(AskDisks())).states == bytes([DISK_LEAVES])
    with pytest.raises(Unavailable, match="accepts no new files"):
        await last
    assert not store.count("put")


def test_a_file_too_large_for_memory_needs_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "MEMORY_BYTES", 6_000)

    async def check() -> None:
        store = MemoryObjects()
        async with started(store, tmp_path / "node") as node:
            (tmp_path / "node").rmdir()
            with pytest.raises(Unavailable, match="can't be collected in"):
                await node.send(pieces())
            (tmp_path / "node").mkdir()
            await node.send(pieces()[:-1])
            assert not list((tmp_path / "node").iterdir())  # a crash would leave nothing
            await node.call(pieces()[-1])
        assert store.objects[KEY] == DATA

    asyncio.run(check())


# ---------------------------------------------------------------- listings, upkeep


@in_memory
async def test_listings_come_in_pages_with_ages_and_only_files_of_the_group(node: Node, store: MemoryObjects) -> None:
    names = [f"{number:04}.arrow" for number in range(1_200)]
    others = [f"group-0/0500.x/{number}" for number in range(2_000)] + ["group-0/README", "group-1/b", "group-00/c"]
    store.objects |= dict.fromkeys([*others, *(f"group-0/{name}" for name in names)], b"ab")
    await asyncio.sleep(7)
    pages = [await node.call(FileList(""))]
    while pages[-1].more:
        pages.append(await node.call(FileList(pages[-1].names[-1])))
    assert [name for page in pages for name in page.names] == names and len(pages) > 1
    assert {age for page in pages for age in unpack_i64(page.ages_s)} == {7}
    await node.call(FileRemove([*names[:100], "none"], 1, False, TOKENS))
    assert (await node.call(AskSpace())).nbytes == 2_200 and (await node.status())["files"] == 1_100
    store.failing["remove"] = "denied"
    with pytest.raises(Unavailable, match="denied"):
        await node.call(FileRemove(names[100:], 1, False, TOKENS))


@in_memory
async def test_the_alarm_comes_and_goes_without_traffic_and_costs_little(node: Node, store: MemoryObjects) -> None:
    await asyncio.sleep(600)
    assert len(store.asked) <= 10
    store.trouble = "away"
    await asyncio.sleep(600)
    status = await node.status()
    assert (status["state"], status["object_store"]["state"]) == ("serving", "away") and len(store.asked) < 150
    assert "away" in status["alarms"][0] and status["counters"]["object_store_trouble"] == 1
    store.trouble = None
    await asyncio.sleep(20)
    assert not (await node.status())["alarms"]


@in_memory
async def test_scrubbing_is_on_request_and_finds_damage(node: Node, store: MemoryObjects) -> None:
    at = BLOCKS[2].offset
    store.objects |= {KEY: DATA[:at] + b"?" + DATA[at + 1 :], "group-0/b.arrow": DATA, "group-0/c": cold_file("c")}
    await asyncio.sleep(600)
    assert not store.count("get")
    await node.call(ScrubNow(0.0))
    assert (await node.status())["scrub"]["round"]["files"] == 0
    await asyncio.sleep(10)
    status = await node.status()
    assert (status["scrub"]["last"]["files"], status["scrub"]["last"]["found"]) == (3, 2)
    assert [(one["file"], one["offset"]) for one in status["repairs"]["last_reasons"]] == [(FILE, at), ("b.arrow", -1)]
    del store.objects[KEY], store.objects["group-0/b.arrow"]
    await asyncio.sleep(70)
    assert (await node.call(DamageNews(settled=[FILE]))).files == ["b.arrow"], "a loss mends nothing"
    await node.call(DamageNews(settled=["b.arrow"]))
    assert not (await node.status())["alarms"]


# ---------------------------------------------------------------- a real server


def test_on_a_real_server(
    s3_server: S3Server, s3_proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "MEMORY_BYTES", 6_000)
    monkeypatch.setattr(object_files, "LIST_PAGE", 1)
    monkeypatch.setattr(object_files, "_READ_BACK_BYTES", 400_000)
    url, large = s3_server.new_url(), bytes(range(256)) * 4_096

    async def check() -> None:
        async with started(open_store(url, s3_proxy.endpoint, s3_server.region), tmp_path) as node:
            s3_proxy.reset_counts()
            s3_proxy.fail("lose_answer", "PUT", times=1)
            assert await node.send(pieces()) == FileWritten(len(DATA), checksum(DATA), in_doubt=True)
            await node.call(FileWrite("large", 0, 0, large, True, checksum(large), 1, TOKENS))
            assert s3_proxy.requests["PUT"] == 2 and s3_server.get(f"{url}/{KEY}") == DATA

            before = dict(node.service.counters.totals)
            answers = await asyncio.gather(*(node.call(block(0, OWNER)) for _ in range(64)))
            sent = {name: total - before.get(name, 0) for name, total in node.service.counters.totals.items()}
            assert all(answer.part for answer in answers) and sent["object_gets"] - sent["object_repeats"] == 1

            s3_proxy.fail("throttle", "GET")
            with pytest.raises(Unavailable, match="is throttling"):
                await node.call(block(1))
            s3_proxy.heal()
            assert [(await node.call(FileList(after))).names for after in ("", FILE)] == [[FILE], ["large"]]
            await node.call(FileRemove([FILE, "large"], 1, False, TOKENS))
            with pytest.raises(Corrupt, match="is missing in the object store"):
                await node.call(block(1))

    asyncio.run(check())
    assert set(s3_server.objects(url)) == {"owner-1.json", "owner-2.json"}
