"""The C module does exactly what the Python code does, and refuses what would make it read or write elsewhere."""

from __future__ import annotations

import random
from array import array
from typing import Any

import pytest
from timetier.cluster.cache.pages import labels, native, page_columns
from timetier.cluster.cache.pages.labels import MAX_REPLICAS, Label
from timetier.cluster.cache.pages.page import CachedPage, TimelineRows
from timetier.cluster.cache.pages.page_columns import NO_PAGE
from timetier.cluster.keys import MIN_TIMESTAMP, PERMUTATIONS, item_key
from timetier.cluster.messages import DELETE, PUT
from timetier.cluster.timelines.packed_items import NO_ITEM

pytestmark = pytest.mark.native

ORDERS = len(PERMUTATIONS[MAX_REPLICAS])


def loops() -> Any:
    assert native.loops is not None, "the C module is missing: a C compiler and `pip install -e .` build it"
    return native.loops


def page(rng: random.Random, items: int | None = None) -> CachedPage:
    """Return a random page, which may have a lower end, an upper end, and items with ids."""
    count = rng.choice([0, 1, 2, 15, 16, 40]) if items is None else items
    known = {(rng.randrange(-50, 50), rng.choice([b"", b"", b"a", b"\0", b"\0\xff"])) for _ in range(count)}
    keys = sorted((item_key(timestamp, id) for timestamp, id in known), reverse=True)
    rows = TimelineRows(
        keys,
        bytes([PUT]) * len(keys),
        [rng.randbytes(rng.choice([0, 1, 200, 300])) for _ in keys],
        [rng.choice([1, 1 << 40]) for _ in keys],
        [rng.randrange(1 << 50) for _ in keys],
    )
    low, high = (rng.choice([b"", item_key(bound)]) for bound in (-40, 40))
    found = CachedPage.of(rows, version=rng.choice([1, 300, 1 << 62]), low=low, high=high, horizon=MIN_TIMESTAMP)
    horizon_hashes = tuple(rng.choice([1, -1, -(1 << 63)]) for _ in range(MAX_REPLICAS))
    found.label = Label(rng.randbytes(16), found.version, horizon_hashes, rng.randrange(ORDERS)).packed()
    return found


def cache(rng: random.Random) -> dict[bytes, CachedPage]:
    return {b"timeline %d" % number: page(rng) for number in range(30)}


def used(pages: dict[bytes, CachedPage]) -> list[bool]:
    """Return which pages are flagged as used, and clear the flags."""
    flags = [one.used for one in pages.values()]
    for one in pages.values():
        one.used = False
    return flags


@pytest.mark.parametrize("seed", range(5))
def test_both_find_the_same_items_and_pages(seed: int) -> None:
    rng = random.Random(seed)
    pages = cache(rng)
    known = [key for one in pages.values() for key in one.keys]
    other = [b"", b"x", item_key(-60), item_key(60), item_key(0)[:8], b"\xff" * 521, *[item_key(n) for n in range(9)]]
    for count in (0, 1, 7, 300):
        timelines = rng.choices([*pages, b"", b"another"], k=count)
        keys = [rng.choice(known if rng.random() < 0.5 else other) for _ in timelines]
        results = []
        for code in (page_columns, loops()):
            results.append((code.find_items(pages, timelines, keys), used(pages)))
        assert results[0] == results[1]
        bounds = [rng.choice([b"", b"", b"", item_key(3)]) for _ in timelines]
        limits = [rng.choice([0, 1, 5, 16, 1 << 32]) for _ in timelines]
        newest = []
        for code in (page_columns, loops()):
            newest.append((code.find_newest(pages, timelines, bounds, limits), used(pages)))
        assert newest[0] == newest[1]


@pytest.mark.parametrize("seed", range(5))
def test_both_make_the_same_columns_of_responses(seed: int) -> None:
    rng = random.Random(seed)
    pages = [*cache(rng).values(), NO_PAGE]
    for count in (0, 1, 15, 16, 70_000 if seed == 0 else 300):
        chosen = rng.choices(pages, k=count)
        places = [rng.randrange(-1, len(one)) for one in chosen]
        empty = [at for at, one in enumerate(chosen) if one is NO_PAGE]
        others = {
            at: (rng.randrange(9), rng.choice([NO_ITEM, b"\x91\x00"])) for at in rng.sample(empty, len(empty) // 2)
        }
        limits = [rng.choice([0, 1, 15, 16, 17, 1 << 32]) for _ in chosen]
        for most in (1 << 40, 20_000, 100, 0):
            items = [code.item_columns(chosen, places, others, most) for code in (page_columns, loops())]
            assert items[0] == items[1]
            for page_most in (1 << 40, 1_000):
                newest = [code.newest_columns(chosen, limits, page_most, most) for code in (page_columns, loops())]
                assert newest[0] == newest[1]


@pytest.mark.parametrize("seed", range(5))
def test_both_merge_pages_alike(seed: int) -> None:
    rng = random.Random(seed)
    pages = [*cache(rng).values(), NO_PAGE]
    for count in (0, 1, 2, 15, 100):
        chosen = rng.choices(pages, k=count)
        timelines = [rng.choice([b"", b"abc", bytes(4) + rng.randbytes(rng.randrange(3))]) for _ in chosen]
        for before in (b"", item_key(5), item_key(0, b"a"), item_key(0, b"a") + b"\0", item_key(60), item_key(-60)):
            for name, floor in ((b"", b""), (rng.randbytes(1), b""), (b"\x80", item_key(-10))):
                key = rng.choice([key for page in pages for key in (page.low, *page.keys[:1], *page.keys[-1:])])
                after = rng.choice([b"", key, key, key.removesuffix(b"\0"), key[:8]])
                position = before, name, after, rng.choice([b"", *[one[4:] for one in timelines[:3]]]), floor
                for limit, most in ((1, 1 << 40), (16, 1 << 40), (70, 1_000), (10_000, 1 << 40), (5, 0)):
                    merged = [
                        code.newest_of_all(chosen, timelines, position, limit, most) for code in (page_columns, loops())
                    ]
                    assert merged[0] == merged[1]


@pytest.mark.parametrize("few", [0, 1 << 30], ids=["many", "few"])
@pytest.mark.parametrize("seed", range(5))
def test_both_ask_the_same_questions_and_count_votes_alike(
    seed: int, few: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(labels, "_FEW", few)
    rng = random.Random(seed)
    for count in (1, 2, 50, 300):
        pages = [page(rng, 1) for _ in range(count)]
        voters = bytes(rng.choice([0b011, 0b101, 0b110]) for _ in range(ORDERS))
        asked = [code.questions(pages, voters, MAX_REPLICAS) for code in (labels, loops())]
        assert asked[0] == asked[1]
        votes = [
            None
            if rng.random() < 0.1
            else (rng.choice([1, -1, -(1 << 63)]), rng.sample(range(len(versions) // 8), len(versions) // 8 // 4))
            for _, versions in asked[0]
        ]
        left = [code.unproven(pages, voters, votes) for code in (labels, loops())]
        assert left[0] == left[1]


def test_pages_with_other_columns_are_refused() -> None:
    key = item_key(1)
    good: dict[str, Any] = {"keys": [key], "packed": b"item", "starts": array("q", (0, 4)), "version": 1}
    bad: dict[str, list[Any]] = {
        "keys": [(key,), [None], None],
        "packed": ["item", b"ite", None],
        "starts": [array("q", (0,)), array("q", (5, 4)), array("q", (-1, 4)), [0, 4], b"", None],
        "version": [None, 1 << 64, "1"],
    }
    for name, values in bad.items():
        for value in values:
            spoilt = CachedPage(0, b"", b"", 0, [], b"", array("q", (0,)))
            for field, right in {**good, name: value}.items():
                setattr(spoilt, field, right)
            calls: list[tuple[str, list[Any]]] = [
                ("item_columns", [[spoilt], [0], {}, 100]),
                ("newest_columns", [[spoilt], [1], 100, 100]),
            ]
            if name != "version":
                calls.append(("newest_of_all", [[spoilt], [b"bucket"], (b"",) * 5, 1, 100]))
            if name == "keys":
                calls = [("find_items", [{b"t": spoilt}, [b"t"], [key]])]
            for call, arguments in calls:
                with pytest.raises((TypeError, IndexError, OverflowError, BufferError)):
                    getattr(loops(), call)(*arguments)
    whole = CachedPage(0, b"", b"", 0, [key], b"item", array("q", (0, 4)))
    for place in (1, 1 << 62, -(1 << 80), None):
        with pytest.raises((TypeError, IndexError, OverflowError)):
            loops().item_columns([whole], [place], {}, 100)
    del whole.keys
    with pytest.raises(TypeError):
        loops().newest_columns([whole], [1], 100, 100)


def test_arguments_of_other_types_or_lengths_are_refused() -> None:
    pages, voters, vote = [page(random.Random(1), 1)], b"\x03" * ORDERS, (1, [0])
    cached, texts = {b"t": pages[0]}, ["t"]
    calls: dict[str, tuple[list[Any], list[list[Any]]]] = {  # by method: good arguments, and bad ones for each
        "find_items": ([cached, [b"t"], [b"key"]], [[None, {b"t": 1}], [None, [], texts], [None, [], texts]]),
        "find_newest": ([cached, [b"t"], [b""], [1]], [[None], [[], texts], [(b"",), [], [None]], [None, [], texts]]),
        "item_columns": ([pages, [0], {}, 100], [[None, [], [None]], [None, [], texts], [None, []], [None, 1.5]]),
        "newest_columns": ([pages, [1], 100, 100], [[None, [], [None]], [None, [], texts, [-1]], [None], [None, 1.5]]),
        "newest_of_all": (
            [pages, [b"bucket"], (b"",) * 5, 1, 100],
            [
                [None, [], [None]],
                [None, [], texts],
                [None, (b"",) * 4, *[(*[b""] * at, None, *[b""] * (4 - at)) for at in range(5)]],
                [None, 0, -1, 1 << 80, 1 << 62],
                [None, 1.5],
            ],
        ),
        "questions": ([pages, voters, 3], [[None, [None]], [None, b""], [None, 0, 4, -1, 1 << 80]]),
        "unproven": (
            [pages, voters, [vote, vote, None]],
            [
                [None, [None]],
                [None, b""],
                [None, [], [vote] * 4, [1], [(1,)], [(1, None)], [(None, [])], [(1, [None])]],
            ],
        ),
    }
    for name, (good, bad) in calls.items():
        call = getattr(loops(), name)
        call(*good)
        with pytest.raises((TypeError, ValueError)):
            call(*good[:-1])
        for at, values in enumerate(bad):
            for value in values:
                with pytest.raises((TypeError, ValueError, IndexError, OverflowError)):
                    call(*good[:at], value, *good[at + 1 :])
    with pytest.raises(TypeError):
        loops().item_columns([NO_PAGE], [-1], {0: b"item"}, 100)
    for others in ([1], [-1], [1 << 80]):
        with pytest.raises((IndexError, OverflowError)):
            loops().unproven(pages, voters, [(1, others), vote, None])
    labels_of_others = Label(bytes(16), 1, (0, 0, 0), ORDERS), Label(bytes(16), 1, (0, 0, 0), -1)
    for label in (b"", bytes(55), *[one.packed() for one in labels_of_others]):
        pages[0].label = label
        for name in ("questions", "unproven"):
            with pytest.raises(ValueError, match="label"):
                getattr(loops(), name)(*calls[name][0])


def test_the_loops_need_a_type_with_slots() -> None:
    kind = type(loops())
    with pytest.raises(AttributeError):
        kind(int, 1, 1, 1)
    with pytest.raises(TypeError):
        kind(CachedPage, None, 1, 1)
    with pytest.raises(TypeError):
        kind(type("Other", (), dict.fromkeys(CachedPage.__slots__)), NO_PAGE, 1, 1)
    kind(CachedPage, NO_PAGE, 1, 1)


NUMBERS = [
    sign * (1 << bits) + step for sign in (1, -1) for bits in (0, 5, 7, 8, 15, 16, 31, 32) for step in (-1, 0, 1)
]
NUMBERS += [MIN_TIMESTAMP, -MIN_TIMESTAMP - 1]


@pytest.mark.parametrize("seed", range(5))
def test_both_pack_plain_rows_as_a_page_does_and_leave_all_others(seed: int) -> None:
    rng = random.Random(seed)
    ids = [b"", b"", b"a", b"\0", b"\0\xff", b"\xff\0\0", b"\0" * 255]
    plain = 0
    for _ in range(100):
        keys = sorted([item_key(rng.choice(NUMBERS), rng.choice(ids)) for _ in range(rng.randrange(7))], reverse=True)
        rows = TimelineRows(
            keys,
            bytes(rng.choices([PUT, DELETE], [30, 1], k=len(keys))),
            [bytes(rng.choice([0, 1, 255, 256, 65_535, 65_536])) for _ in keys],
            [abs(rng.choice(NUMBERS[:-2])) for _ in keys],
            rng.choices(NUMBERS, k=len(keys)),
        )
        low = rng.choice([b"", b"", item_key(-300), *keys[-1:]])
        given = rows.keys, rows.kinds, rows.values, rows.versions, rows.written, rng.choice([0, 0, 1]), low
        found = page_columns.plain_columns(*given)
        assert loops().plain_columns(*given) == found
        if found is not None:
            whole = CachedPage.of(rows, version=1, low=low, high=b"", horizon=MIN_TIMESTAMP)
            assert found == (whole.keys, whole.packed, whole.starts.tobytes())
            plain += 1
    assert 20 < plain < 90


@pytest.mark.parametrize(
    ("place", "wrong"),
    [(0, [b"short"]), (0, []), (0, ["text"]), (1, b""), (2, [None]), (2, ()), (3, [1 << 63]), (4, [1.5]), (5, 1 << 70)],
)
def test_rows_that_can_not_be_packed_are_refused(place: int, wrong: object) -> None:
    given: list[object] = [[item_key(1)], bytes([PUT]), [b"v"], [1], [1], 0, b""]
    given[place] = wrong
    with pytest.raises((TypeError, ValueError, OverflowError)):
        loops().plain_columns(*given)
