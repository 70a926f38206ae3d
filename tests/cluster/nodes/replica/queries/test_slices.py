"""Answers over many rows are made in short slices, and are right whatever happens between two of them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from clusters.storage_cluster import StorageCluster
from groups.digests import digest_at
from groups.replica_group import ReplicaGroup, key_of, write_message
from support import virtual_time
from timetier.cluster.model.blocks.link import FORMAT, Block, Link, decode_link, encode_link
from timetier.cluster.model.keys import bucket_of, item_key, priority, split_item_key, system_timeline, timeline_hash
from timetier.cluster.model.messages import (
    DELETE,
    OK,
    PUT,
    WIPE,
    AskDigests,
    AskTables,
    AskVersions,
    Message,
    Scan,
    Scanned,
    Versions,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from timetier.cluster.nodes.replica.queries import sink_scans as scans
from timetier.cluster.nodes.replica.queries.slices import Slices, in_one_slice
from timetier.cluster.nodes.replica.query_dispatch import slices as slices_of
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

SLICE_ROWS = 20
FOREVER = (1 << 62, 1 << 62)
ALICE = key_of("alice")
BUCKET = bucket_of(ALICE)
SYSTEM = system_timeline(BUCKET)
OTHERS = [key for key in (key_of(f"owner-{n}") for n in range(1_000)) if bucket_of(key) == BUCKET][:3]


def rid(number: int) -> bytes:
    return number.to_bytes(16, "big")


def scan_message(cursor: bytes = b"") -> Scan:
    return Scan(BUCKET, b"t", *FOREVER, cursor, 1 << 20)


def count_rows(group: ReplicaGroup, number: int) -> list[int]:
    """A list whose only element counts the rows that a replica's engine gives."""
    engine = group.replica(number).core.engine
    seen = [0]
    original = engine.scan

    def scan(low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        for row in original(low, high, reverse=reverse):
            seen[0] += 1
            yield row

    engine.scan = scan  # type: ignore[method-assign]
    return seen


def fill(group: ReplicaGroup, rows: int) -> int:
    """Items of one timeline and some of others in its bucket; the replica that has them."""
    first = priority(ALICE, 3)[0]
    for at, start in enumerate(range(0, rows, 50)):
        group.put(first, ALICE, rid(at), [(n, b"", b"v%d" % n) for n in range(start, start + 50)], seen=at)
    for at, key in enumerate(OTHERS):
        group.put(first, key, rid(1_000 + at), [(1, b"", b"other")])
    return first


@pytest.mark.parametrize("question", [scan_message(), AskDigests(BUCKET, b"")], ids=["scan", "digests"])
def test_no_slice_of_a_long_answer_reads_more_than_a_bounded_number_of_rows(question: Scan | AskDigests) -> None:
    group = ReplicaGroup(1, settings=ReplicaSettings(slice_rows=SLICE_ROWS, request_id_entries=8, log_keep_entries=8))
    first = fill(group, 1_000)
    replica = group.replica(first)
    seen = count_rows(group, first)
    slices: Slices[object] = slices_of(replica, question)
    largest = steps = 0
    while True:
        before = seen[0]
        try:
            next(slices)
        except StopIteration as stop:
            answer = stop.value
            break
        largest, steps = max(largest, seen[0] - before), steps + 1
    assert steps >= 1_000 // SLICE_ROWS, "each slice ended where it should"
    assert largest <= 2 * SLICE_ROWS + 16, "one slice of rows, some seeks, and the log records of one timeline"
    assert answer == in_one_slice(slices_of(replica, question)), "the same as without a break"


def test_a_scan_passes_many_timelines_that_are_too_young_in_slices() -> None:
    group = ReplicaGroup(1, settings=ReplicaSettings(slice_rows=SLICE_ROWS, request_id_entries=8, log_keep_entries=8))
    young = [key for key in (key_of(f"owner-{n}") for n in range(4_000)) if bucket_of(key) == BUCKET]
    first = priority(ALICE, 3)[0]
    for at, key in enumerate(young):
        group.put(first, key, rid(at), [(500, b"", b"young")])
    message = Scan(BUCKET, b"t", 100, FOREVER[1], b"", 1 << 20)
    slices = slices_of(group.replica(first), message)
    steps = sum(1 for _ in slices)
    assert len(young) >= 50
    assert steps >= len(young) * scans._SEEK_ROWS // SLICE_ROWS // 2


@pytest.mark.medium
def test_answers_to_the_sink_end_in_time_on_a_slow_disk() -> None:
    group = ReplicaGroup(1, settings=ReplicaSettings(slice_rows=SLICE_ROWS, request_id_entries=8, log_keep_entries=8))
    keys = [key_of(f"owner-{n}") for n in range(1_000)]
    for at, key in enumerate(keys):
        group.put(0, key, rid(at), [(500, b"", b"young")])
    replica, owned = group.replica(0), sorted({bucket_of(key) for key in keys})
    scan = replica.core.engine.scan

    def slowly(low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        group.now += 0.02
        return scan(low, high, reverse=reverse)

    replica.core.engine.scan = slowly  # type: ignore[method-assign]

    def tables(bucket: int) -> int:
        answer = replica.scans.tables(AskTables(bucket), owned)
        assert answer.names == [b"t"]
        return answer.next_bucket

    def rows(bucket: int) -> int:
        return in_one_slice(replica.scans.slices(Scan(bucket, b"t", 100, FOREVER[1], b"", 1 << 20), owned))[
            0
        ].next_bucket

    for ask, most_s in ((tables, 0.5), (rows, 4.0)):
        bucket = 0
        while bucket >= 0:
            began, following = group.now, ask(bucket)
            assert group.now - began < most_s
            assert following > bucket or following == -1
            bucket = following


@pytest.mark.parametrize(("limit", "most"), [("ROWS_PER_ANSWER", 200), ("MAX_ANSWER_BYTES", 2_000)])
def test_a_timeline_too_large_for_one_answer_comes_in_parts(
    monkeypatch: pytest.MonkeyPatch, limit: str, most: int
) -> None:
    monkeypatch.setattr(scans, limit, most)
    group = ReplicaGroup(1, settings=ReplicaSettings(slice_rows=SLICE_ROWS, request_id_entries=8, log_keep_entries=8))
    replica = group.replica(fill(group, 1_000))
    found: dict[bytes, list[bytes]] = {}
    cursor, parts = b"", 0
    while parts == 0 or cursor:
        answer, _ = in_one_slice(replica.scans.slices(scan_message(cursor), range(BUCKET + 1)))
        low = 0
        for key, rows in zip(answer.timelines, unpack_u32(answer.counts), strict=True):
            found.setdefault(key, []).extend(answer.keys[low : low + rows])
            low += rows
        assert len(answer.keys) <= 250
        cursor, parts = answer.next_cursor, parts + 1
    assert parts >= 4
    assert found[ALICE] == [item_key(at) for at in range(1_000)]
    assert sorted(found) == sorted([ALICE, *OTHERS])


class Writer:
    """Writes at random to the timelines of one bucket, and knows the rows of each at every version."""

    def __init__(self, group: ReplicaGroup, seed: int) -> None:
        self.group = group
        self.random = random.Random(seed)
        self.number = priority(ALICE, 3)[0]
        self.ids = count(10_000)
        self.links = 0
        self.versions = dict.fromkeys([ALICE, *OTHERS], 0)
        self.rows: dict[bytes, dict[bytes, tuple[int, int, bytes]]] = {key: {} for key in self.versions}
        self.history: dict[tuple[bytes, int], dict[bytes, tuple[int, int, bytes]]] = {}
        self.digests: dict[tuple[bytes, int, int], bytes | None] = {}

    def write(self) -> None:
        key = self.random.choice([ALICE, ALICE, *OTHERS])
        kind = self.random.choices([PUT, DELETE, WIPE], [10, 3, 1])[0]
        seen = self.versions[key]
        stamps = [0] if kind == WIPE else self.random.sample(range(40), self.random.randint(1, 6))
        value = b"%d" % next(self.ids)
        message = write_message(key, rid(next(self.ids)), [(t, b"", value) for t in stamps], seen=seen)
        message.kinds = bytes((kind,)) * len(stamps)
        if kind == WIPE:
            message.keys[:], message.values[:] = [b""], [b""]
        elif kind == DELETE:
            message.values[:] = [b""] * len(stamps)
        answer = self.group.call(self.number, message)
        assert isinstance(answer, Written) and answer.outcomes[0] == OK
        version = unpack_i64(answer.versions)[0]
        rows = {} if kind == WIPE else dict(self.rows[key])
        if kind != WIPE:
            rows.update({item_key(t): (version, kind, b"" if kind == DELETE else value) for t in stamps})
        self.rows[key], self.versions[key] = rows, version
        self.history[key, version] = rows
        self.note_digest(key)

    def note_digest(self, key: bytes) -> None:
        replica = self.group.replica(self.number)
        timeline = replica.core.timelines.of(key)
        system = replica.core.timelines.of(SYSTEM).chosen
        self.digests[key, timeline.chosen, system] = digest_at(replica, key, timeline.chosen)

    def link(self) -> None:
        """Have alice's items of a window sink: from then on her rows may be evicted."""
        window = (10 * self.links, 10 * self.links + 10)
        owner = np.array([timeline_hash(b"t", b"alice")], dtype="<u8").tobytes()
        block = Block("f", 8, 10, 0, 1, item_key(window[0]), item_key(window[1]), b"alice", b"alice")
        version = self.versions[ALICE]
        link = Link(FORMAT, BUCKET, b"t", *window, 1, *FOREVER, owner, pack_i64([version]), 1, 1, "run", [block])
        message = write_message(SYSTEM, rid(next(self.ids)), [], if_version=self.links, seen=self.links)
        message.kinds, message.counts = bytes((PUT,)), pack_u32([1])
        message.keys.append(link.key)
        message.values.append(encode_link(link))
        answer = self.group.call(self.number, message)
        assert isinstance(answer, Written) and answer.outcomes[0] == OK
        self.links += 1
        for key in self.versions:
            self.note_digest(key)

    def happen(self) -> None:
        """Some of what goes on between two slices."""
        for _ in range(self.random.randint(0, 3)):
            self.write()
        if self.random.random() < 0.05 and self.links < 4:
            self.link()
        self.group.run(self.random.choice([0.0, 0.01]))
        for _ in range(self.random.randint(0, 4)):
            self.group.replica(self.number).run_maintenance(self.group.now)

    def check(self, answer: Scanned) -> int:
        """Compare a scan with what was written; the number of rows compared."""
        links = [decode_link(value) for value in answer.links]
        assert len(links) == answer.system_version, "links and their version are of one instant"
        start = 0
        versions = unpack_i64(answer.versions)
        counts = unpack_u32(answer.counts)
        for key, version, wiped, n in zip(
            answer.timelines, unpack_i64(answer.timeline_versions), unpack_i64(answer.wiped), counts, strict=True
        ):
            part = range(start, start + n)
            start += n
            found = {
                answer.keys[at]: (versions[at], answer.kinds[at], answer.values[at])
                for at in part
                if versions[at] > wiped
            }
            expected = self.history[key, version]
            assert found.items() <= expected.items(), f"rows that were not there at version {version}"
            for item, row in expected.items():
                assert item in found or (key == ALICE and self.is_covered(links, item, row[0])), (key, version, item)
        return start

    def ask(self, message: Message) -> Any:
        """Return the answer to a message; much happens between its slices."""
        slices = slices_of(self.group.replica(self.number), message)
        while True:
            try:
                next(slices)
            except StopIteration as stop:
                return stop.value[0]
            self.happen()

    @staticmethod
    def is_covered(links: list[Link], item: bytes, version: int) -> bool:
        timestamp = split_item_key(item)[0]
        return any(
            link.window_start <= timestamp < link.window_end and version <= unpack_i64(link.versions)[0]
            for link in links
        )


def busy_writer(seed: int) -> Writer:
    """Return a writer that has written, to a group with many chores."""
    writer = Writer(
        ReplicaGroup(seed, settings=ReplicaSettings(slice_rows=3, request_id_entries=8, log_keep_entries=8)), seed
    )
    for _ in range(20):
        writer.write()
    return writer


@pytest.mark.full
@pytest.mark.parametrize("seed", range(6))
def test_a_scan_is_of_one_version_a_timeline_whatever_happens_between_its_slices(seed: int) -> None:
    writer = busy_writer(seed)
    compared = 0
    for _ in range(12):
        cursor = b""
        while True:
            answer = writer.ask(scan_message(cursor))
            compared += writer.check(answer)
            if answer.next_bucket != BUCKET:
                break
            assert answer.next_cursor > cursor, "it goes on"
            cursor = answer.next_cursor
    assert compared > 50
    assert writer.links, "rows were evicted meanwhile"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_a_digest_is_that_of_its_version_whatever_happens_between_its_slices(seed: int) -> None:
    writer = busy_writer(seed)
    compared = 0
    for _ in range(12):
        answer = writer.ask(AskDigests(BUCKET, b""))
        versions, systems = unpack_i64(answer.versions), unpack_i64(answer.systems)
        for at, key in enumerate(answer.timelines):
            if key in writer.versions and versions[at] >= 0:
                digest = answer.digests[16 * at : 16 * at + 16]
                assert digest == writer.digests[key, versions[at], systems[at]], (key, versions[at])
                compared += 1
    assert compared >= 12


def test_a_storage_node_answers_others_between_the_slices_of_a_long_scan(tmp_path: Path) -> None:
    async def body() -> None:
        async with StorageCluster(tmp_path) as cluster:
            for at in range(8):
                items = [(item_key(n), bytes(20)) for n in range(1_000 * at, 1_000 * at + 1_000)]
                outcome, _ = await cluster.put(0, ALICE, rid(at), items, seen=at)
                assert outcome == OK
            node = cluster.services[0].name
            scan = asyncio.create_task(cluster.client.call(node, scan_message(), 30))
            answered = 0
            while not scan.done():
                versions = await cluster.client.call(node, AskVersions([ALICE]), 30)
                assert isinstance(versions, Versions) and unpack_i64(versions.chosen) == [8]
                answered += not scan.done()
            found = await scan
            assert isinstance(found, Scanned)
            assert len(found.keys) == 8_000, "all rows of one timeline in one answer"
            assert answered >= 8, "who asks small things meanwhile does not wait for the whole scan"

    virtual_time.run(asyncio.wait_for(body(), 600))
