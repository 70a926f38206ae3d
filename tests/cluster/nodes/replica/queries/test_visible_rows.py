"""What is read in bulk is what a plain model gives, and what the replica gives if it reads each timeline by itself."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import pytest
from groups import replica_group
from groups.replica_group import BUCKETS, Member, ReplicaGroup, write_message
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.blocks.link import encode_horizon, horizon_key
from timetier.cluster.model.keys import (
    bucket_of,
    bucket_prefix,
    item_key,
    split_timeline,
    system_timeline,
    timeline_key,
    timestamp_floor,
)
from timetier.cluster.model.messages import (
    DELETE,
    ERASE,
    FINGERPRINT_BYTES,
    HOLDS_ROWS,
    IS_OPEN,
    IS_PURGING,
    PUT,
    WIPE,
    AskDigests,
    AskItems,
    AskOverlay,
    AskOwners,
    Dump,
    Message,
    RowFilter,
    TimelineItems,
    TimelineState,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.nodes.replica.queries.bulk_reads import ShortTimelines
from timetier.cluster.nodes.replica.queries.slices import Slices, forgetting, in_one_slice
from timetier.cluster.nodes.replica.query_dispatch import slices
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.replica.state.engine import RowsUnreadable
from timetier.cluster.nodes.replica.state.past_deletions import has_summary, summary_to
from timetier.cluster.nodes.replica.state.rows import (
    decode_record,
    decode_row,
    log_entry,
    log_key,
    prefix_end,
    rows_prefix,
    version_of,
)
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.slice_budget import take_slice
from timetier.cluster.nodes.replica.state.timeline import Timeline
from timetier.cluster.nodes.storage.prefetch.needed_rows import load
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine

Row = tuple[bytes, bytes]
INSTANTS = 12
ABOVE_ALL = b"\xff" * 9


def timelines(table: bytes, number: int, buckets: tuple[int, ...] = (3, 4, 9)) -> list[bytes]:
    """Return timelines of a few buckets, whose owners differ in length, in the order of an `AskItems`."""
    keys = (timeline_key(table, b"%d" % owner, BUCKETS) for owner in count())
    wanted = (key for key in keys if bucket_of(key) in buckets)
    return sorted((next(wanted) for _ in range(number)), key=split_timeline)


class Disk(RocksEngine):
    """RocksDB for a `ReplicaGroup`. It counts scans, those that are open, and the rows and bytes that they give."""

    scans = open_scans = rows = nbytes = 0

    def sync(self) -> Any:
        return self.commit()

    def scan_once(self, low: bytes, high: bytes) -> Iterator[Row]:
        return self._counted(super().scan_once(low, high))

    def seeker_once(self, high: bytes) -> Callable[[bytes], Iterator[Row]]:
        seek = super().seeker_once(high)
        return lambda low: self._counted(seek(low))

    def _counted(self, rows: Iterator[Row]) -> Iterator[Row]:
        self.scans += 1
        self.open_scans += 1
        try:
            for row in rows:
                self.rows += 1
                self.nbytes += len(row[1])
                yield row
        finally:
            self.open_scans -= 1


class World:
    """A group whose first replica is on RocksDB, and the model of that replica's answers."""

    def __init__(self, group: ReplicaGroup, disk: Disk, seed: int) -> None:
        self.group = group
        self.disk = disk
        self.core = group.replica(0).core
        self.random = random.Random(seed)
        self.written: set[bytes] = set()

    def ask(self, message: Message) -> Any:
        return in_one_slice(self.prefetching(message))[0]

    def prefetching(self, message: Message) -> Slices[Any]:
        """Answer, and load between two slices what was announced, as a node does."""
        return forgetting(slices(self.group.replica(0), message), self.prefetch)

    def prefetch(self) -> None:
        load(self.disk.loader, self.core.upcoming.take())

    def slow_down(self) -> None:
        self.core.upcoming.is_wanted = self.core.upcoming.is_slow = True

    def write(self, key: bytes, places: Any, kind: int = PUT, *, size: int = 20, stays_open: bool = False) -> None:
        rng = self.random
        items = [(at, rng.choice([b"", b"", b"\0id"]), rng.randbytes(size) * (kind == PUT)) for at in places]
        seen = self.core.timelines.read_only(key).chosen
        message = write_message(key, rng.randbytes(16), items, seen=seen, kinds=bytes([kind]) * len(items))
        if kind in (ERASE, WIPE):
            message.keys = [span_key(timestamp_floor(places[0]), timestamp_floor(places[0] + 4)) * (kind == ERASE)]
        self.written.add(key)
        if stays_open:
            self.group.send(0, message)
        else:
            self.group.call(0, message)

    def write_any(self, key: bytes, *, stays_open: bool = False) -> None:
        rng = self.random
        kind = rng.choices([PUT, DELETE, ERASE, WIPE], [12, 3, 1, 1])[0]
        places = rng.sample(range(INSTANTS), rng.choice([1, 1, 4]) if kind == PUT else 1)
        self.write(key, places, kind, size=rng.choice([0, 5, 60, 60, 700]), stays_open=stays_open)

    def evict(self, share: float) -> None:
        for key in sorted(self.written):
            timeline = self.core.timelines.peek(key)
            if (
                timeline
                and not timeline.busy
                and timeline.last_write_batch <= self.core.durable
                and self.random.random() < share
            ):
                self.core.timelines.evict(timeline)

    def stage(self, key: bytes) -> None:
        """Replace a timeline's rows by equal ones in an area, and leave a wrong one in their place."""
        rows, area = self.stored(key), self.core.staging.begin()
        for name, row in rows:
            self.core.engine.put(area + name.removeprefix(rows_prefix(key)), row)
        self.core.engine.put(rows_prefix(key) + item_key(INSTANTS) + (1).to_bytes(8), bytes(9) + b"replaced")
        self.core.staging.swap(area, rows_prefix(key))

    # ---- the model

    def stored(self, key: bytes, low: bytes = b"", high: bytes = ABOVE_ALL) -> list[Row]:
        return list(self.core.engine.scan(rows_prefix(key) + low, rows_prefix(key) + high))

    def state(self, key: bytes, version: int) -> TimelineState:
        timeline = self.core.timelines.read_only(key)
        log = self.core.engine.scan(log_key(key, timeline.log_low), log_key(key, version + 1))
        records = [(log_entry(name), decode_record(row)) for name, row in log]
        last = [(entry, record) for entry, record in records if entry > version - self.core.settings.request_id_entries]
        ids = [(entry, record.request_ids) for entry, record in last]
        newest = visible(timeline, version, self.stored(key))
        names, rows = [name for name, _ in newest], [row for _, row in newest]
        state = TimelineState(key, version, timeline.wiped, ids, 0, False, names, rows, timeline.deleted_spans)
        state.deletions = summary_to(self.core, timeline, version, last=last) if has_summary(timeline) else b""
        return state

    def fingerprint(self, key: bytes) -> bytes:
        """As earlier releases make it: else the first backup after an upgrade could reuse nothing."""
        timeline, rows, is_full = self.core.timelines.read_only(key), self.stored(key), True
        facts = key, timeline.chosen, timeline.origin, timeline.log_low, timeline.wiped, timeline.deleted_spans
        found = hashlib.sha256(msgspec.msgpack.encode(facts))
        while is_full:
            part, is_full = take_slice(rows, self.core.settings)
            found.update(msgspec.msgpack.encode(part))
            del rows[: len(part)]
        return found.digest()[:FINGERPRINT_BYTES]

    def dump(self, message: Dump) -> tuple[list[TimelineState], bytes, bytes]:
        """Return the states and the cursors of the answer, if no fingerprint is known."""
        states: list[TimelineState] = []
        total = 0
        for key in sorted(key for key in self.written if key >= message.cursor):
            if total >= message.limit_bytes:
                return states, key, b""
            goes_on = key == message.cursor and message.at >= 0
            if not (version := message.at if goes_on else self.core.timelines.read_only(key).chosen):
                continue
            whole = self.state(key, version)
            state = msgspec.structs.replace(whole, row_keys=[], rows=[])
            if goes_on:
                state.request_ids, state.deletions = [], b""
            elif message.known is not None:
                state.fingerprint = self.fingerprint(key)
            states.append(state)
            size = state.nbytes()
            for name, row in zip(whole.row_keys, whole.rows, strict=True):
                if goes_on and name < message.row_cursor:
                    continue
                if state.rows and size >= message.limit_bytes:
                    state.more, state.fingerprint = True, b""
                    return states, key, prefix_end(state.row_keys[-1][:-8])
                state.row_keys.append(name)
                state.rows.append(row)
                size += len(name) + len(row)
            total += size
        return states, b"", b""

    def items(self, message: AskItems) -> dict[bytes, tuple[TimelineItems, bytes]]:
        """Return the items of each timeline that fits, and where they end."""
        found, total = {}, 0
        for key in message.timelines:
            timeline, high, size = self.core.timelines.read_only(key), message.high, 0
            taken: list[Row] = []
            for name, row in self.stored(key, min(message.low, high), high):
                if size >= message.limit_bytes and name[:-8] != taken[-1][0][:-8]:
                    high = name[len(rows_prefix(key)) : -8]
                    break
                taken.append((name, row))
                size += len(name) + len(row)
            items = TimelineItems(key, timeline.wiped, timeline.deleted_spans)
            for name, row in visible(timeline, timeline.chosen, taken):
                written, kind, value = decode_row(row)
                if kind == DELETE:
                    items.deleted.append(name[:-8])
                    continue
                items.keys.append(name[:-8])
                items.values.append(value)
                items.versions.append(version_of(name))
                items.written.append(written)
            found[key] = items, high
            total += size + sum(len(span.low) + len(span.high) + 16 for span in timeline.deleted_spans)
            if total >= message.limit_bytes:
                break
        return found

    def brief(self, key: bytes) -> tuple[bytes, int, int, int]:
        """Return name, version, flags and time of the last write."""
        timeline, rows = self.core.timelines.read_only(key), self.stored(key)
        flags = 0 if not rows else HOLDS_ROWS if version_of(rows[0][0]) > timeline.wiped else IS_PURGING
        log = self.core.engine.scan(log_key(key, timeline.log_low), log_key(key, timeline.chosen + 1))
        records = [decode_record(row) for _, row in log]
        times = [record.written for record in records if PUT in record.kinds or DELETE in record.kinds]
        written = max([timeline.written, *times[-1:]]) if flags == HOLDS_ROWS else 0
        return key, timeline.chosen, flags | IS_OPEN * (timeline.record is not None), written


def visible(timeline: Timeline, version: int, rows: list[Row]) -> list[Row]:
    newest = {}
    for name, row in rows:
        short, at = name.removeprefix(rows_prefix(timeline.key)), version_of(name)
        is_erased = any(span.covers(short[:-8]) and at <= span.version for span in timeline.deleted_spans)
        if timeline.wiped < at <= version and not is_erased:
            newest[short[:-8]] = short, row
    return list(newest.values())


MakeWorld = Callable[..., World]


@pytest.fixture
def make_world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeWorld]:
    disk = Disk(tmp_path / "engine", create=True, cache_mb=8, write_buffer_mb=4)
    disks: list[Any] = [disk]
    monkeypatch.setattr(replica_group, "Member", lambda engine: Member(disks.pop() if disks else engine))

    def make(seed: int = 0, **settings: Any) -> World:
        return World(ReplicaGroup(seed, settings=ReplicaSettings(**settings)), disk, seed)

    yield make
    disk.close()


def ask_items(keys: list[bytes], low: bytes = b"", high: bytes = ABOVE_ALL, limit: int = 8 << 20) -> AskItems:
    return AskItems(
        keys, dict.fromkeys([*keys, *(system_timeline(bucket_of(key)) for key in keys)], 0), low, high, limit
    )


def items_in(answer: Any) -> dict[bytes, tuple[TimelineItems, bytes]]:
    return {items.timeline: (items, part.high) for part in answer.parts for items in part.timelines}


def check_dumps(world: World, limit: int, known: bytes | None) -> None:
    message = Dump(bucket_prefix(0), limit, known=known)
    while message.cursor:
        world.evict(0.3)
        answer = world.ask(message)
        assert (answer.states, answer.cursor, answer.row_cursor) == world.dump(message)
        assert answer.whole
        at = answer.states[-1].version if answer.row_cursor else -1
        message = Dump(answer.cursor, limit, at, answer.row_cursor, known)


def check_known(world: World) -> None:
    states, _, _ = world.dump(Dump(bucket_prefix(0), 1 << 30, known=b""))
    known = world.random.sample(states, len(states) // 2)
    for state in known:
        state.request_ids, state.row_keys, state.rows, state.deletions = [], [], [], b""
    assert world.ask(Dump(bucket_prefix(0), 1 << 30, known=b"".join(s.fingerprint for s in known))).states == states


def check_items(world: World, keys: list[bytes]) -> None:
    rng = world.random
    some = [key for key in keys[rng.choice([0, 0, 9]) :] if rng.random() < rng.choice([1, 0.7])]
    if rng.random() < 0.2:
        rng.shuffle(some)
    low = rng.choice([b"", b"", timestamp_floor(rng.randrange(INSTANTS)), item_key(3, b"\0id")])
    high = rng.choice([ABOVE_ALL, ABOVE_ALL, timestamp_floor(rng.randrange(INSTANTS))])
    message = ask_items(some, low, high, rng.choice([1, 200, 3_000, 1 << 20, 1 << 20]))
    world.evict(0.5)
    answer, expected = world.ask(message), world.items(message)
    assert (answer.done, items_in(answer)) == (len(expected), expected)


def check_list(world: World) -> None:
    world.evict(0.5)
    answer = world.ask(AskOwners(b"t", b"", bucket_prefix(0), b"\xff" * (BUCKETS // 8), 1_000, is_brief=True))
    found = zip(answer.timelines, unpack_i64(answer.versions), answer.flags, unpack_i64(answer.written), strict=True)
    assert list(found) == [world.brief(key) for key in sorted(world.written) if split_timeline(key)[1] == b"t"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("seed", "slice_rows", "slice_bytes", "is_maintained"),
    [(0, 250, 1 << 20, False), (1, 3, 1 << 20, False), (2, 20, 500, False), (3, 7, 2_000, True)],
)
def test_answers_are_those_of_the_model(
    make_world: MakeWorld,
    monkeypatch: pytest.MonkeyPatch,
    seed: int,
    slice_rows: int,
    slice_bytes: int,
    is_maintained: bool,
) -> None:
    if not is_maintained:  # then hidden rows stay
        monkeypatch.setattr(Replica, "run_maintenance", lambda *_: False)
    world = make_world(seed, slice_rows=slice_rows, slice_bytes=slice_bytes, request_id_entries=4, log_keep_entries=6)
    rng, keys = world.random, timelines(b"t", 60)
    everything = keys[1:] + timelines(b"other", 8)  # the first stays unknown
    world.write(keys[5], range(600))
    for _ in range(12):
        world.write(keys[6], [1], size=300)
    for key in everything:
        for _ in range(rng.choice([1, 1, 2, 3, 14])):
            world.write_any(key)
    world.group.run(0.05)
    world.disk.space.flush()
    for key in rng.sample(everything, 12):
        world.write_any(key, stays_open=True)
    for key in rng.sample(everything, 4):
        world.stage(key)
    for limit, known in ((1 << 20, b""), (1_500, None), (4_000, b"")):
        check_dumps(world, limit, known)
    check_known(world)
    for _ in range(25):
        check_items(world, keys)
    for key in keys:  # a limit may be reached between two rows of an item, which may be in different parts
        message = ask_items([key], limit=rng.choice([1, 100, 300]))
        assert items_in(world.ask(message)) == world.items(message)
    check_list(world)


def test_later_pieces_of_a_dump_are_of_the_version_of_the_first(make_world: MakeWorld) -> None:
    world, keys = make_world(slice_rows=7), timelines(b"t", 3, (3,))
    for key in keys:
        world.write(key, range(40))
    before = [world.state(key, 1) for key in sorted(keys)]
    message, rows = Dump(bucket_prefix(0), 300), []
    while message.cursor:
        answer = world.ask(message)
        rows += [row for state in answer.states for row in state.rows]
        if answer.row_cursor:
            world.write(answer.cursor, range(40), world.random.choice([PUT, DELETE]))
        message = Dump(answer.cursor, 300, 1 if answer.row_cursor else -1, answer.row_cursor)
    assert rows == [row for state in before for row in state.rows]


def all_pages(world: World, kind: str, keys: list[bytes]) -> list[Any]:
    """Return what the answers of one kind say of each timeline, up to the first refusal."""
    found: list[Any] = []
    cursor, left = bucket_prefix(0), keys
    try:
        while cursor and left:
            if kind == "items":
                answer = world.ask(msgspec.structs.replace(ask_items(left[:9], limit=5_000), in_columns=True))
                found += [(part.horizon, part.high, part.columns) for part in answer.parts]
                left = left[answer.done :]
            elif kind == "digests":
                answer = world.ask(AskDigests(bucket_of(cursor), cursor))
                found.append((answer.timelines, answer.versions, answer.systems, answer.digests, answer.wiped))
                cursor = answer.next_cursor
            else:
                every = (2 ** (BUCKETS - bucket_of(cursor)) - 1).to_bytes(BUCKETS // 8, "little")
                found.append(answer := world.ask(AskOwners(b"t", b"", cursor, every, 9)))
                cursor = answer.next
    except Unavailable as error:
        found.append(error.message)
    return found


@pytest.mark.medium
@pytest.mark.parametrize(("seed", "slice_rows"), [(4, 250), (5, 6), (6, 20)])
def test_answers_in_bulk_are_those_of_one_timeline_after_the_other(
    make_world: MakeWorld, monkeypatch: pytest.MonkeyPatch, seed: int, slice_rows: int
) -> None:
    def take_none(short: ShortTimelines, *_: Any) -> bool:
        short.is_stuck = True
        return False

    def compare() -> list[list[Any]]:
        world.evict(0.6)
        with monkeypatch.context() as patches:
            patches.setattr(ShortTimelines, "take", take_none)
            expected = [all_pages(world, kind, keys) for kind in ("items", "owners", "digests")]
        assert [all_pages(world, kind, keys) for kind in ("items", "owners", "digests")] == expected
        return expected

    monkeypatch.setattr(Replica, "run_maintenance", lambda *_: False)  # so hidden rows stay
    world, keys = make_world(seed, slice_rows=slice_rows, request_id_entries=4), timelines(b"t", 45)
    rng = world.random
    for key in keys + timelines(b"other", 4):
        for _ in range(rng.choice([1, 1, 2, 3, 9])):
            world.write_any(key)
    world.write(rng.choice(keys), range(300))
    world.write(rng.choice(keys), [7], size=1 << 20)
    expiry = write_message(system_timeline(4), rng.randbytes(16), [(0, b"", encode_horizon(5))])
    expiry.keys = [horizon_key(b"t")]
    world.group.call(0, expiry)
    world.group.run(0.05)
    world.disk.space.flush()
    for key in rng.sample(keys, 8):
        world.write_any(key, stays_open=True)
    healthy = compare()
    assert 5 in {horizon for horizon, _, _ in healthy[0]}
    world.slow_down()
    assert compare() == healthy
    world.core.quarantine.add(timelines(b"unwritten", 1)[0], ZeroDivisionError())
    assert compare() == healthy
    world.core.quarantine.add(keys[30], ZeroDivisionError())
    assert all("in quarantine" in pages[-1] for pages in compare())


EVERY_BUCKET = b"\xff" * (BUCKETS // 8)
IN_BULK: dict[str, Callable[[list[bytes]], Message]] = {
    "items": ask_items,
    "owners": lambda _: AskOwners(b"t", b"", bucket_prefix(0), EVERY_BUCKET, 1_000),
    "versions": lambda _: AskOwners(b"t", b"", bucket_prefix(0), EVERY_BUCKET, 1_000, only_versions=True),
    "brief": lambda _: AskOwners(b"t", b"", bucket_prefix(0), EVERY_BUCKET, 1_000, is_brief=True),
    "digests": lambda _: AskDigests(0, b""),
    "busy": lambda _: AskOverlay(b"t", pack_u32([3, 4, 9]), b"", 1 << 20, RowFilter(b"", ABOVE_ALL, None)),
}


@pytest.mark.medium
@pytest.mark.skipif(not Path("/proc/thread-self/io").exists(), reason="needs the count of a thread's reads")
@pytest.mark.parametrize("kind", IN_BULK)
def test_slices_read_nothing_from_a_slow_disk(make_world: MakeWorld, kind: str) -> None:
    def reads() -> int:
        return int(Path("/proc/thread-self/io").read_text().split()[5])

    in_slices, ahead, idle = 0, 0, -reads() + reads()

    def counted(answer: Slices[Any]) -> None:
        nonlocal in_slices, ahead
        is_over = False
        while not is_over:
            start = reads()
            is_over = next(answer, True) is True
            middle = reads()
            world.prefetch()
            in_slices, ahead = in_slices + middle - start - idle, ahead + reads() - middle - idle

    world, keys = make_world(), timelines(b"t", 200)
    for key in keys:
        world.write(key, range(3), size=200)
    world.group.run(0.05)
    world.evict(1)
    world.disk.space.flush()
    world.slow_down()
    for bucket in (3, 4, 9):  # in a node, reads keep the system timelines in memory
        world.group.replica(0).links.of_bucket(bucket)
    counted(slices(world.group.replica(0), IN_BULK[kind](keys)))
    assert (in_slices, ahead > 3) == (0, True)


def test_a_slice_ends_when_its_scans_have_taken_long(make_world: MakeWorld) -> None:
    world, keys = make_world(), sorted(timelines(b"t", 100, (3,)))
    world.core.wall_us = count(0, 10_000).__next__  # as over millions of evicted rows
    short = ShortTimelines(world.core, keys)
    assert (short.take(keys), short.is_stuck) == (False, False)
    assert 0 < len(short.keys) <= 32


def questions(keys: list[bytes]) -> dict[str, Message]:
    return {"dump": Dump(bucket_prefix(0), 8 << 20), "items": ask_items(keys)}


@pytest.mark.parametrize("kind", ["dump", "items"])
def test_nothing_that_was_read_ahead_outlasts_a_slice(make_world: MakeWorld, kind: str) -> None:
    world, keys = make_world(slice_rows=10), sorted(timelines(b"t", 14, (3,)))
    for key in keys:
        world.write(key, [1])
    world.group.run(0.05)
    world.evict(1)
    answering = slices(world.group.replica(0), questions(keys)[kind])
    next(answering)
    assert not world.disk.open_scans
    world.write(keys[-1], [2])
    world.group.run(0.05)
    world.evict(1)
    answer: Any = in_one_slice(answering)[0]
    last = answer.states[-1].rows if kind == "dump" else items_in(answer)[keys[-1]][0].keys
    assert len(last) == 2


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["dump", "items"])
def test_small_timelines_share_scans_and_slices_are_bounded(make_world: MakeWorld, kind: str) -> None:
    world, keys = make_world(slice_bytes=50_000), timelines(b"t", 150)
    disk = world.disk
    for key in keys:
        world.write(key, range(3))
    before = disk.scans
    world.ask(questions(keys)["items"])  # only a dump of a cut reads in bulk
    assert disk.scans - before <= len(keys) // 6
    world.write(keys[20], range(5_000), size=1)
    world.write(keys[70], range(100), size=20_000)
    disk.rows = disk.nbytes = 0
    for _ in slices(world.group.replica(0), questions(keys)[kind]):
        assert disk.rows < 600
        assert disk.nbytes < 120_000
        disk.rows = disk.nbytes = 0


def test_a_bad_block_fails_its_own_timeline_and_not_its_neighbours(make_world: MakeWorld, tmp_path: Path) -> None:
    world, keys = make_world(), sorted(timelines(b"t", 8, (3,)))
    for key in keys:
        world.write(key, range(6), size=40_000)  # a block for each row
    bad = keys[4]
    value = world.stored(bad)[0][1][100:140]
    others = [key for key in keys if key != bad]
    expected = world.items(ask_items(others))
    world.disk.space.flush()
    (table,) = tmp_path.glob("engine/*.sst")
    with table.open("r+b") as file:
        file.seek(table.read_bytes().index(value))
        file.write(bytes(40))
    assert items_in(world.ask(ask_items(others))) == expected
    for question in questions(keys).values():
        with pytest.raises(RowsUnreadable) as caught:
            world.ask(question)
        assert caught.value.rows is not None
        assert all(rows_prefix(bad) <= bound <= prefix_end(rows_prefix(bad)) for bound in caught.value.rows)
