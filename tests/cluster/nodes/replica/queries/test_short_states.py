"""The states that a cut gives many at a time are those that it would give one by one, and so is the backup's part."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import pytest
from groups import replica_group
from groups.replica_group import BUCKETS, Member, ReplicaGroup, write_message
from msgspec import MsgspecError
from msgspec.structs import replace
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.keys import bucket_of, bucket_prefix, timeline_key, timestamp_floor
from timetier.cluster.model.messages import (
    DELETE,
    ERASE,
    PUT,
    WIPE,
    AskCutRanks,
    Dump,
    DumpCut,
    TimelineState,
    unpack_i64,
)
from timetier.cluster.model.timelines.deleted_spans import span_key
from timetier.cluster.model.timelines.id_kinds import KEYED, stamp_at
from timetier.cluster.nodes.replica.queries import dumps, short_states
from timetier.cluster.nodes.replica.queries.cuts import FrozenReplica
from timetier.cluster.nodes.replica.queries.slices import Slices, in_one_slice
from timetier.cluster.nodes.replica.state.needs import Part
from timetier.cluster.nodes.replica.state.rows import log_key, meta_key, rows_prefix
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.storage.rocksdb.engine import RocksEngine
from timetier.cluster.operations.backup.archive.format import decode_part, encode_part

_ALL = (timeline_key(table, b"%d" % owner, BUCKETS) for owner in range(10_000) for table in (b"t", b"other"))
KEYS = sorted(islice((key for key in _ALL if bucket_of(key) in (3, 4)), 40))


class Disk(RocksEngine):
    def sync(self) -> Any:
        return self.commit()


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ReplicaGroup]:
    """A group whose first replica is on RocksDB."""
    disk = Disk(tmp_path / "engine", create=True, cache_mb=8, write_buffer_mb=4)
    disks: list[Any] = [disk]
    monkeypatch.setattr(replica_group, "Member", lambda engine: Member(disks.pop() if disks else engine))
    settings = ReplicaSettings(slice_rows=12, slice_bytes=3_000, request_id_entries=4, log_keep_entries=4, log_keep_s=2)
    group = ReplicaGroup(0, settings=settings)
    yield group
    group.replica(0).cuts.end("cut", "")
    disk.close()


def write(group: ReplicaGroup, random: Random, key: bytes, *, only_puts: bool = False, is_open: bool = False) -> None:
    kind = PUT if only_puts else random.choices([PUT, DELETE, ERASE, WIPE], [12, 2, 1, 1])[0]
    times = random.sample(range(30), random.choice([1, 1, 1, 3, 14]) if kind == PUT and not only_puts else 1)
    size = 20 if only_puts else random.choice([0, 5, 60, 60, 60, 60, 3_500]) * (kind == PUT)
    items = [(at, random.choice([b"", b"\0id"]), random.randbytes(size)) for at in times]
    stamp = stamp_at(group.now + random.choice([1, 1, 1, 9]))  # the client's clock may be ahead
    request_id = (KEYED + bytes(4) if not only_puts and random.random() < 0.05 else stamp) + random.randbytes(10)
    seen = group.replica(0).core.timelines.read_only(key).chosen
    message = write_message(key, request_id, items, seen=seen, kinds=bytes([kind]) * len(items))
    if kind in (ERASE, WIPE):
        message.keys = [span_key(timestamp_floor(times[0]), timestamp_floor(times[0] + 4)) * (kind == ERASE)]
    (group.send if is_open else group.call)(0, message)


def cut_of(group: ReplicaGroup) -> FrozenReplica:
    replica = group.replica(0)
    disk: Any = replica.core.engine
    disk.commit()
    cut = replica.cuts.open["cut"] = FrozenReplica(replica.core, disk.freeze(BUCKETS), replica.core.owned)
    return cut


def fill_plainly(group: ReplicaGroup) -> None:
    for key in KEYS:
        write(group, Random(key), key, only_puts=True)
    group.run(0.5)
    group.replica(0).core.meta_rows.save_all()


def dump_all(
    cut: FrozenReplica, keys: list[bytes], limit: int, known: bytes | None, since_us: int = 0
) -> list[TimelineState]:
    message, states = Dump(keys[0], limit, known=known, with_receipts=True, ids_since_us=since_us), []
    while message.cursor:
        answer, _ = in_one_slice(cut.dump(DumpCut("cut", message, [key for key in keys if key >= message.cursor])))
        states += answer.states
        at = answer.states[-1].version if answer.row_cursor else -1
        message = Dump(answer.cursor, limit, at, answer.row_cursor, known, with_receipts=True, ids_since_us=since_us)
    return states


def count_singles(monkeypatch: pytest.MonkeyPatch) -> set[bytes]:
    """Return the timelines that are read one by one from here on."""
    singles, read = set[bytes](), dumps._Installment.read

    def counted(installment: dumps._Installment) -> Slices[None]:
        singles.add(installment._key)
        return read(installment)

    monkeypatch.setattr(dumps._Installment, "read", counted)
    return singles


def no_state(*_: object) -> Slices[None]:
    yield


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
def test_states_in_bulk_equal_single_ones(group: ReplicaGroup, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    random = Random(seed)
    for key in KEYS[::5]:
        write(group, random, key, only_puts=True)
    for key in random.choices(KEYS, k=60):
        write(group, random, key)
    group.run(5)  # these entries are visited, and lose rows and records
    since_us = group.replica(0).core.wall_us()
    for key in random.choices(KEYS, k=25) + [KEYS[7]] * 10:
        write(group, random, key)
    group.replica(0).core.meta_rows.save_all()
    for key in random.choices(KEYS, k=6):  # their meta rows lag
        write(group, random, key)
    for key in random.sample(KEYS, 3):
        write(group, random, key, is_open=True)
    cut, live = cut_of(group), group.replica(0).core
    ranks, _ = in_one_slice(cut.ranks(AskCutRanks("cut", bucket_prefix(0), bucket_prefix(BUCKETS))))
    keys, opens = ranks.timelines, {one.index for one in ranks.opens}
    versions = [chosen + (at in opens) for at, chosen in enumerate(unpack_i64(ranks.chosen))]
    written = [(key, live.timelines.read_only(key).with_open_entry().chosen) for key in KEYS]
    assert list(zip(keys, versions, strict=True)) == [(key, version) for key, version in written if version]

    singles = count_singles(monkeypatch)
    whole = dump_all(cut, keys, 1 << 20, b"")
    assert [state.version for state in whole] == versions
    assert len(opens) < len(singles) < len(keys) - 5
    assert list(decode_part(*encode_part(whole), "part", BUCKETS)) == [without_fingerprint(one) for one in whole]
    for time_us in (since_us - 5_500_000, since_us, since_us + 60_000_000):
        without_old = dump_all(cut, keys, 1 << 20, b"", time_us)
        assert restored(without_old, time_us) == restored(whole, time_us)
    assert sum(not state.request_ids for state in without_old) > sum(not state.request_ids for state in whole)
    some = b"".join(state.fingerprint for state in whole[::2])
    ways = [(1 << 20, None), (1 << 20, b""), (1 << 20, some), (600, b"")]
    in_bulk = [dump_all(cut, keys, *way) for way in ways]
    monkeypatch.setattr(short_states.ShortStates, "read", no_state)
    assert in_bulk == [dump_all(cut, keys, *way) for way in ways]


def restored(states: list[TimelineState], since_us: int) -> list[TimelineState]:
    return list(decode_part(*encode_part(states), "part", BUCKETS, since_us))


def without_fingerprint(state: TimelineState) -> TimelineState:
    return replace(state, fingerprint=b"")


def test_a_slow_disk_is_read_ahead_and_a_quarantine_costs_only_its_timeline(
    group: ReplicaGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_plainly(group)
    cut, live, singles = cut_of(group), group.replica(0).core, count_singles(monkeypatch)
    expected = dump_all(cut, KEYS, 1 << 20, b"")
    live.quarantine.add(KEYS[5], ZeroDivisionError())
    live.upcoming.is_wanted = live.upcoming.is_slow = True
    ranks, _ = in_one_slice(cut.ranks(AskCutRanks("cut", bucket_prefix(0), bucket_prefix(BUCKETS))))
    assert ranks.timelines == KEYS[:5] + KEYS[6:]
    live.upcoming.take()
    assert dump_all(cut, ranks.timelines, 1 << 20, b"") == expected[:5] + expected[6:]
    assert not singles
    needs = [need for need in live.upcoming.take() if need.part is Part.ROWS]
    for key in ranks.timelines:
        assert any(meta_key(key) in need.names for need in needs)
        for name in (log_key(key, 1), rows_prefix(key) + timestamp_floor(1)):
            assert any(low <= name < high for need in needs for low, high in need.ranges)
    with pytest.raises(Unavailable, match="quarantine"):
        dump_all(cut, KEYS, 1 << 20, b"")


@pytest.mark.parametrize("entry", [1, 2])
def test_an_error_among_many_timelines_is_blamed_on_the_one_that_fails(group: ReplicaGroup, entry: int) -> None:
    fill_plainly(group)
    live = group.replica(0).core
    live.engine.put(log_key(KEYS[9], entry), b"no record")
    cut = cut_of(group)
    with pytest.raises(MsgspecError):
        in_one_slice(cut.ranks(AskCutRanks("cut", bucket_prefix(0), bucket_prefix(BUCKETS))))
        dump_all(cut, KEYS, 1 << 20, b"")
    assert live.isolation.subject == KEYS[9]
