"""The C module does exactly what the Python code does, and refuses what would make it read or write elsewhere."""

from __future__ import annotations

import random
from contextlib import suppress
from types import ModuleType
from typing import Any

import numpy as np
import pytest
from timetier.cluster.messages import DELETE, NO_BALLOT, PUT, Ballot
from timetier.cluster.placement.bucket_set import BucketSet
from timetier.cluster.replica.state import loops, native
from timetier.cluster.replica.state.loops import heads_of
from timetier.cluster.replica.state.native import NativeVersionCache
from timetier.cluster.replica.state.replica_state import Timelines
from timetier.cluster.replica.state.rows import Record, TimelineMeta, encode_row
from timetier.cluster.replica.state.timeline import (
    NOT_NOTED,
    IncomingState,
    Proposal,
    SettleWaiter,
    Timeline,
    WaitingMessage,
)
from timetier.cluster.replica.state.version_cache import HEADER_BYTES, ROW_BYTES, CacheOwner, VersionCache
from timetier.cluster.timelines.deleted_spans import DeletedSpan
from timetier.cluster.timelines.request_stamps import LAST_STAMP, stamp_at

pytestmark = pytest.mark.native

BALLOT: Ballot = (0, (0, 1, 1))
OWNER = CacheOwner(b"somebody", life=1, past=None, seed=7)


def module() -> ModuleType:
    assert native._module is not None, "the C module is missing: a C compiler and `pip install -e .` build it"
    return native._module


@pytest.mark.parametrize("seed", range(5))
def test_both_leave_the_same_bytes_after_any_operations(seed: int) -> None:
    rng = random.Random(seed)
    count = rng.choice([1, 2, 7, 60])
    memories = [bytearray(HEADER_BYTES + count * ROW_BYTES) for _ in range(2)]
    caches = [VersionCache(memories[0], OWNER), NativeVersionCache(memories[1], OWNER)]
    names = [rng.randbytes(16) for _ in range(count * 12)]
    names += [name[:8] + rng.randbytes(8) for name in names[:5]]  # the same low half
    names.append(bytes(16))
    for _ in range(200):
        batch = b"".join(rng.choices(names, k=rng.choice([0, 1, 3, 24, 25, 90])))
        versions = np.array([rng.choice([0, 1, 5, 1 << 62]) for _ in range(len(batch) // 16)], dtype=np.int64)
        calls: list[tuple[str, Any] | tuple[str, Any, Any]] = [
            ("look_up", batch),
            ("differing", batch, versions.tobytes()),
            ("note", batch, versions.tobytes()),
            ("mark_dirty", batch),
        ]
        name, *arguments = rng.choice(calls)
        found = [getattr(cache, name)(*arguments) for cache in caches]
        assert found[0] == found[1]
        assert memories[0] == memories[1]
        assert caches[0].entries == caches[1].entries


def loops_in_c() -> Any:
    return module().Loops(Timeline, NO_BALLOT)


def an_id(rng: random.Random) -> bytes:
    return rng.choice([rng.randbytes(6), *map(stamp_at, (4, 5, 6, LAST_STAMP))]) + rng.randbytes(10)


def a_timeline(rng: random.Random, number: int) -> Timeline:
    """Return a timeline in any state, the usual one more often."""
    timeline = Timeline(rng.randbytes(rng.choice([6, 12, 40])), TimelineMeta(), number.to_bytes(16, "little"))
    timeline.chosen = rng.choice([0, 1, 2, 7, 300, 1 << 40])
    timeline.log_low, timeline.log_bytes, timeline.last_write_batch = 1, rng.choice([0, 90, 1 << 40]), rng.randrange(4)
    timeline.accepted = rng.choice([BALLOT, BALLOT, (0, (1, 1, 1)), (1, BALLOT[1]), NO_BALLOT, (-1, (-1, -1, -1))])
    timeline.noted = rng.choice([NOT_NOTED, -1, timeline.chosen])
    timeline.stamp = rng.choice([0, 5, LAST_STAMP])
    timeline.open_bytes = rng.randrange(400)
    if rng.random() < 0.9:
        timeline.accepted_record = 5, an_id(rng)[: mostly(rng, 16, 0, 1, 2, 5)], rng.choice([PUT, DELETE]), b"item"
    elif rng.random() < 0.5:
        timeline.record = Record(BALLOT, BALLOT[1], 5, [b"1", b"2"], b"\0\0", [b"a", b"b"])
    if rng.random() < 0.8:
        low = max(1, timeline.chosen - rng.randrange(12))
        timeline.ids = {rng.randbytes(16): entry for entry in range(low, timeline.chosen + 1)}
    if rng.random() < 0.3:
        timeline.proposal = Proposal(1, BALLOT, "accept", 0.0)
    elif rng.random() < 0.2:
        timeline.settles = [SettleWaiter(1, 0.0, WaitingMessage(1, bytearray(1), [0], 1), 0)]
    elif rng.random() < 0.2:
        timeline.incoming = IncomingState(1)
    return timeline


def state_of(timelines: list[Timeline]) -> list[list[Any]]:
    plain = [name for name in Timeline.__slots__ if name not in ("proposal", "settles", "incoming")]
    return [[repr(getattr(timeline, name, None)) for name in plain] for timeline in timelines]


@pytest.mark.parametrize("seed", range(5))
def test_both_loops_do_the_same(seed: int) -> None:
    found: list[list[Any]] = [[], []]
    for number, loop in enumerate((loops, loops_in_c())):
        rng = random.Random(seed)  # two equal sets of timelines
        for _ in range(60):
            timelines = [a_timeline(rng, at) for at in range(rng.choice([0, 1, 2, 30]))]
            count = len(timelines)
            kinds = bytes(rng.choices([PUT, DELETE], k=count))
            ids, items, values = ([rng.randbytes(rng.choice([0, 1, 16, 255])) for _ in timelines] for _ in range(3))
            written, batch = rng.choice([0, -3, 1_700_000_000_000_000]), rng.randrange(1 << 40)
            entries = [timeline.chosen + rng.choice([1, 1, 1, 1, 0, 2]) for timeline in timelines]
            named = [timeline if rng.random() < 0.9 else None for timeline in timelines]
            limits = rng.choice([1, 4, 128]), rng.choice([4, 512]), rng.choice([100, 8 << 20])
            if timelines:
                named, entries = [*named, named[0]], [*entries, entries[0]]  # named twice
            waiting: list[Timeline] = []
            rows = kinds, items, values, written, batch, heads_of(BALLOT, written)
            calls: list[tuple[str, tuple[Any, ...]]] = [
                ("changes", (timelines, 2, waiting)),
                ("choose_all", (named, entries, BALLOT, *limits)),
                ("accept_all", (timelines, ids, *rows)),
            ]
            for name, arguments in rng.sample(calls, 2):
                told = [
                    state_of(part) if name == "choose_all" and not at else part
                    for at, part in enumerate(getattr(loop, name)(*arguments))
                ]
                found[number].append((name, told, state_of(timelines), state_of(waiting)))
    assert found[0] == found[1]


def mostly(rng: random.Random, usual: Any, *others: Any) -> Any:
    return usual if rng.random() < 0.96 else rng.choice(others)


def entries_for(rng: random.Random, count: int) -> tuple[list[Timeline | None], tuple[Any, ...], dict[str, Any]]:
    """Return timelines, the columns of one entry for each, and the arguments that only one of the functions has.

    Each condition of the common kind is violated by some.
    """
    timelines: list[Timeline | None] = []
    counts, ids, seen, conditions, entries = [], [], [], [], []
    kinds, items = bytearray(), []
    for number in range(count):
        timeline = Timeline(rng.randbytes(mostly(rng, 12, 6)), TimelineMeta(rng.choice([0, 1, 7])), number.to_bytes(16))
        timeline.origin = mostly(rng, BALLOT[1], (1, 1, 1)) if timeline.chosen else (-1, -1, -1)
        timeline.promised = mostly(rng, NO_BALLOT, (1, BALLOT[1]))
        timeline.accepted = mostly(rng, NO_BALLOT, BALLOT)
        timeline.ids = mostly(rng, {rng.randbytes(16): timeline.chosen} if timeline.chosen else {}, None)
        timeline.stamp = rng.choice([0, 5, LAST_STAMP])
        if rng.random() < 0.2:
            timeline.ids = None
        timeline.proposal = mostly(rng, None, Proposal(1, BALLOT, "accept", 0.0))
        timeline.settles = mostly(rng, [], [SettleWaiter(1, 0.0, WaitingMessage(1, bytearray(1), [0], 1), 0)])
        timeline.incoming = mostly(rng, None, IncomingState(1))
        timelines.append(mostly(rng, timeline, None, timelines[-1] if timelines else None))  # or named twice
        counts.append(mostly(rng, 1, 0, 2, 1 << 20 if number == count - 1 else 3))
        ids.append(mostly(rng, an_id(rng), b"short", *(timeline.ids or ())))
        seen.append(timeline.chosen - mostly(rng, 0, -1, 3, 4, 5, 1 << 40))
        conditions.append(mostly(rng, rng.choice([-1, timeline.chosen]), 0, 8, 1 << 62))
        entries.append(timeline.chosen + mostly(rng, 1, 0, 2, -5))
        for _ in range(min(counts[-1], 3)):
            kinds.append(mostly(rng, rng.choice([PUT, DELETE]), 2, 255))
            items.append(rng.randbytes(mostly(rng, 8, 7, 0, 253, 254, 600)) + mostly(rng, b"\0\1", b"\1\1", b""))
    rights = [rng.random() < 0.8 for _ in counts]
    own = {
        "claim_all": (ids, seen, conditions, 4),
        "admit_all": (entries, [mostly(rng, 1, 0, 2) for _ in counts]),
    }
    return timelines, (counts, bytes(kinds), items, rights, BALLOT), own


@pytest.mark.parametrize("name", ["claim_all", "admit_all"])
def test_both_find_the_same_common_entries(name: str) -> None:
    number_of_usual = number_of_others = 0
    for seed in range(400):
        found = []
        for loop in (loops, loops_in_c()):
            timelines, shared, own = entries_for(random.Random(seed), seed % 40)
            usual, others = getattr(loop, name)(timelines, *shared, *own[name])
            found.append((usual, others, state_of([one for one in timelines if one is not None])))
        assert found[0] == found[1]
        assert sorted(usual + others) == list(range(seed % 40))
        number_of_usual += len(usual)
        number_of_others += len(others)
    assert min(number_of_usual, number_of_others) > 1_000


@pytest.mark.parametrize("seed", range(3))
def test_both_begin_and_record_timelines_alike(seed: int) -> None:
    found = []
    for loop in (loops, loops_in_c()):
        rng = random.Random(seed)
        keys, digests = ([rng.randbytes(rng.randrange(1, 60)) for _ in range(40)] for _ in range(2))
        empty = Timeline(b"", TimelineMeta())
        begun = loop.begin(keys, digests, empty)
        begun[0].waiting[b"id"] = begun[0].settles.append(1)  # each has its own
        assert not empty.waiting and not empty.settles and not begun[1].waiting and not begun[1].settles
        timelines = [a_timeline(rng, number) for number in range(40)]
        for timeline in timelines:
            timeline.promised = mostly(rng, NO_BALLOT, BALLOT)
            timeline.deleted_spans = mostly(rng, (), (DeletedSpan(b"a", b"b", 3),))
            timeline.floor, timeline.wiped, timeline.log_split = (rng.choice([0, 5, 1 << 61]) for _ in range(3))
            timeline.checked, timeline.forgotten, timeline.written = (rng.choice([0, 0, 1 << 31]) for _ in range(3))
            timeline.ballot = rng.choice([BALLOT, BALLOT, (3, (2, 1, 1 << 61)), (1 << 63, BALLOT[1]), NO_BALLOT])
            timeline.origin = rng.choice([timeline.ballot[1]] * 4 + [(1, 1, 1)])
            if rng.random() < 0.2:
                timeline.floor, timeline.log_low = timeline.chosen, timeline.chosen + 1
        names, meta_rows = loop.meta_rows(begun + timelines)
        loaded = loop.from_meta_rows(keys, digests, meta_rows[len(begun) :], empty)
        assert 3 < loaded.count(None) < 37
        for timeline, again in zip(timelines, loaded, strict=True):
            assert again is None or again.meta() == timeline.meta()
        found.append((state_of(begun + loaded), (names, meta_rows)))
    assert found[0] == found[1]
    assert found[0][1][1] == [timeline.meta().encode() for timeline in begun + timelines]


@pytest.mark.parametrize("count", [0, 1, 200])
def test_both_find_the_same_timelines(count: int) -> None:
    rng = random.Random(count)
    timelines = [a_timeline(rng, number) for number in range(50)]
    memory = Timelines()
    memory.update({timeline.key: timeline for timeline in timelines[:40]})
    keys = [bytes(bytearray(timeline.key)) for timeline in rng.choices(timelines, k=count)]
    found = loops_in_c().find(memory, keys)
    assert found == loops.find(memory, keys)
    assert loops_in_c().chosen_of(found) == loops.chosen_of(found)
    for wrong in (None, [*keys, 1.5], tuple(keys)):
        with pytest.raises(TypeError):
            loops_in_c().find(memory, wrong)
        with pytest.raises(TypeError):
            loops_in_c().find(wrong, keys)
        with pytest.raises(TypeError):
            loops_in_c().chosen_of(wrong)


def test_looking_ahead_is_safe_whatever_a_later_timeline_holds() -> None:
    for slot in Timeline.__slots__:
        for wrong in (None, 1.5, "absent"):
            timelines = [Timeline(b"key", TimelineMeta(), bytes(16)) for _ in range(30)]
            setattr(timelines[-1], slot, wrong)
            if wrong == "absent":
                delattr(timelines[-1], slot)
            with pytest.raises(TypeError, match="element 29 is no timeline"):
                loops_in_c().choose_all([*timelines[:-1], 1.5, timelines[-1]], [1] * 31, BALLOT, 1, 1, 1)


def test_memory_that_is_too_small_read_only_or_not_aligned_is_refused() -> None:
    new = module().Versions
    memory = bytearray(HEADER_BYTES + 4 * ROW_BYTES)
    for count in (0, -1, 5, 1 << 40, (1 << 63) - 1):
        with pytest.raises(ValueError, match="don't fit"):
            new(memory, HEADER_BYTES, count)
    for header in (-8, 4, len(memory) + 8):
        with pytest.raises(ValueError, match="don't fit"):
            new(memory, header, 1)
    with pytest.raises(BufferError):
        new(bytes(memory), HEADER_BYTES, 4)
    with pytest.raises(TypeError):
        new("memory", HEADER_BYTES, 4)
    new(memory, HEADER_BYTES, 4)
    memory.clear()  # nothing holds it any more


def test_columns_of_other_types_or_lengths_are_refused() -> None:
    cache = module().Versions(bytearray(HEADER_BYTES + ROW_BYTES), HEADER_BYTES, 1)
    for call in (cache.look_up, cache.mark_dirty):
        with pytest.raises(ValueError, match="15 bytes"):
            call(bytes(15))
        with pytest.raises(TypeError):
            call(bytearray(16))
    for call in (cache.differing, cache.note):
        with pytest.raises(ValueError, match="1 digests, but 16 bytes"):
            call(bytes(16), bytes(16))
        with pytest.raises(TypeError):
            call(bytes(16), [1])
        with pytest.raises(TypeError):
            call(bytes(16))


def good_calls(timeline: Timeline) -> dict[str, list[Any]]:
    heads = heads_of(BALLOT, 1)
    item = [timeline], [1], b"\0", [bytes(8) + b"\0\1"], [True], BALLOT
    return {
        "claim_all": [*item, [bytes(16)], [0], [-1], 1],
        "admit_all": [*item, [1], [1]],
        "accept_all": [[timeline], [b"id"], b"\0", [b"item"], [b"value"], 1, 1, heads],
        "choose_all": [[timeline], [1], BALLOT, 1, 1, 1],
        "changes": [[timeline], 1, []],
        "begin": [[b"key"], [bytes(16)], timeline],
        "from_meta_rows": [
            [b"key"],
            [bytes(16)],
            [TimelineMeta(1, origin=BALLOT[1], ballot=BALLOT).encode()],
            timeline,
        ],
    }


@pytest.mark.parametrize(
    "name", ["claim_all", "admit_all", "accept_all", "choose_all", "changes", "begin", "from_meta_rows"]
)
def test_arguments_of_other_types_or_lengths_are_refused(name: str) -> None:
    call = getattr(loops_in_c(), name)
    call(*good_calls(Timeline(b"key", TimelineMeta(), bytes(16)))[name])
    for at in range(len(good_calls(Timeline(b"", TimelineMeta()))[name])):
        for wrong in (None, [None, None], [1.5], b"12", (1,), (1, 2, 3, 4), 1.5):
            arguments = good_calls(Timeline(b"key", TimelineMeta(), bytes(16)))[name]
            if arguments[at] == wrong or (arguments[at] == [] and type(wrong) is list):
                continue
            arguments[at] = wrong
            with pytest.raises((TypeError, ValueError)):
                call(*arguments)
    with pytest.raises(TypeError):
        call(*good_calls(Timeline(b"key", TimelineMeta(), bytes(16)))[name][:-1])


@pytest.mark.parametrize(
    ("name", "slots"),
    [
        ("claim_all", ["chosen", "ids", "key", "stamp"]),
        ("admit_all", ["chosen", "key"]),
        ("accept_all", ["chosen", "key"]),
        ("choose_all", ["chosen", "ids", "log_bytes", "log_low", "open_bytes", "stamp"]),
        ("changes", ["digest", "last_write_batch", "noted"]),
    ],
)
def test_a_timeline_is_refused_if_an_attribute_that_a_loop_computes_with_has_another_type(
    name: str, slots: list[str]
) -> None:
    _, *others = good_calls(Timeline(b"", TimelineMeta()))[name]
    for slot in slots:
        timeline = Timeline(b"key", TimelineMeta(), bytes(16))
        if name in ("choose_all", "changes"):
            timeline.accepted, timeline.accepted_record = BALLOT, (1, b"id", 0, b"item")
        setattr(timeline, slot, 1.5)
        with pytest.raises((TypeError, ValueError, AttributeError)):
            getattr(loops_in_c(), name)([timeline], *others)


def test_no_attribute_of_another_type_ends_the_process() -> None:
    """Many attributes are only compared or passed on, so an error is not always due. A crash fails the test."""
    for name, arguments in good_calls(Timeline(b"", TimelineMeta())).items():
        for slot in Timeline.__slots__:
            for wrong in (None, 1.5, (1, 2, 3, 4), "absent"):
                timeline = Timeline(b"key", TimelineMeta(), bytes(16))
                if name in ("choose_all", "changes"):
                    timeline.accepted, timeline.accepted_record = BALLOT, (1, b"id", 0, b"item")
                setattr(timeline, slot, wrong)
                if wrong == "absent":
                    delattr(timeline, slot)
                with suppress(TypeError, ValueError, AttributeError, OverflowError):
                    getattr(loops_in_c(), name)([timeline], *arguments[1:])
                with suppress(TypeError, ValueError, AttributeError, OverflowError):
                    loops_in_c().begin([b"key"], [bytes(16)], timeline)
                with suppress(TypeError, ValueError, AttributeError, OverflowError):
                    loops_in_c().meta_rows([timeline])


def test_kinds_and_items_that_need_another_format_are_refused() -> None:
    for kinds, item in ((b"\2", b"item"), (b"\0", bytes(256))):
        arguments = good_calls(Timeline(b"key", TimelineMeta(), bytes(16)))["accept_all"]
        arguments[2:4] = kinds, [item]
        with pytest.raises(ValueError, match="usual kind"):
            loops_in_c().accept_all(*arguments)


def test_a_class_without_these_slots_is_refused() -> None:
    with pytest.raises(AttributeError):
        module().Loops(int, NO_BALLOT)
    plain = type("Plain", (), dict.fromkeys(Timeline.__slots__, 1))
    with pytest.raises(TypeError, match="no slot"):
        module().Loops(plain, NO_BALLOT)
    heir = type("Heir", (Timeline,), {})
    with pytest.raises(TypeError, match="no timeline"):
        loops_in_c().changes([heir(b"key", TimelineMeta())], 1, [])


def test_both_sets_of_buckets_hold_the_same() -> None:
    rng = random.Random(1)
    mask = np.array([rng.random() < 0.5 for _ in range(100)])
    plain = BucketSet(mask)
    quick = native.NativeBucketSet(mask)
    asked = [*range(-2, 102), 1 << 31, 1 << 63, -(1 << 70), None, "1", 1.0]
    assert [one in quick for one in asked] == [one in plain for one in asked]
    assert sorted(quick) == sorted(plain)
    assert quick - {1, 2, 3} == plain - {1, 2, 3}
    assert quick <= plain <= quick


def test_masks_of_other_types_are_refused() -> None:
    with pytest.raises(TypeError):
        native.NativeBucketSet([True, False])  # type: ignore[arg-type]
    with pytest.raises(ValueError):
        native.NativeBucketSet(np.zeros(8, dtype=np.int64))


@pytest.mark.parametrize("seed", range(5))
def test_both_take_the_same_plain_rows(seed: int) -> None:
    rng = random.Random(seed)
    floors = set()
    for _ in range(200):
        rows = [
            (
                b"prefix" + bytes([key]) * 10 + rng.choices([5, 9, 2, 10, 1 << 63], [40, 40, 1, 1, 1])[0].to_bytes(8),
                encode_row(rng.choice([-1, 1 << 50]), rng.choices([PUT, DELETE], [40, 1])[0], bytes(rng.randrange(99))),
            )
            for key in sorted(rng.choices(range(99), k=rng.randrange(9)), reverse=True)
        ]
        bounds = len(b"prefix"), 2, 9, rng.randrange(10), rng.choice([-5, 200, 10_000])
        results = []
        for code in (loops, module().Loops(Timeline, NO_BALLOT)):
            columns: Any = [b"earlier"], [b""], [1], [1]
            results.append((code.plain_rows(iter(rows), *bounds, *columns), columns))
        assert results[0] == results[1]
        floor = results[0][0][0]
        floors.add(floor and "key")
    assert floors == {None, b"", "key"}


@pytest.mark.parametrize("row", [None, (b"name",), (b"short", bytes(9)), (bytes(30), bytes(8)), ("text", bytes(9))])
def test_what_is_no_row_is_refused(row: object) -> None:
    with pytest.raises(ValueError, match="not the name and the row"):
        module().Loops(Timeline, NO_BALLOT).plain_rows([row], 1, 0, 9, 5, 99, [], [], [], [])


@pytest.mark.parametrize("key_at", [0, 3])
def test_both_frame_rows_alike(key_at: int) -> None:
    rng = random.Random(key_at)
    for count in range(40):
        names = [rng.randbytes(3 + rng.randrange(30)) for _ in range(count)]
        rows = [rng.randbytes(rng.choice([0, 9, 300, 70_000])) for _ in range(count)]
        in_c = module().Loops(Timeline, NO_BALLOT).framed_rows(names, rows, key_at)
        assert in_c == loops.framed_rows(names, rows, key_at)


@pytest.mark.parametrize(
    ("names", "rows", "key_at"),
    [([b"a"], [], 0), ([], [b"a"], 0), (["a"], [b""], 0), ([b"a"], [None], 0), ([b"a"], [b""], 2), ([b"a"], [b""], -1)],
)
def test_what_is_no_row_is_not_framed(names: Any, rows: Any, key_at: int) -> None:
    with pytest.raises(ValueError, match="not the name and the row"):
        module().Loops(Timeline, NO_BALLOT).framed_rows(names, rows, key_at)


def test_an_error_of_the_scan_reaches_the_caller_of_plain_rows() -> None:
    with pytest.raises(ZeroDivisionError):
        module().Loops(Timeline, NO_BALLOT).plain_rows((1 // n for n in [0]), 1, 0, 9, 5, 99, [], [], [], [])
