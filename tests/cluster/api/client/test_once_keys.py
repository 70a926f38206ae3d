"""`OnceKey`: the first write with it wins, whatever the later ones contain."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
import timetier
from support.seeds import seeded
from timetier import Batch, InvalidRequest, OnceKey

pytestmark = pytest.mark.filterwarnings("ignore:timestamp=:UserWarning")  # these lie in 1970


@pytest.fixture(scope="module")
def local() -> Iterator[timetier.LocalStore]:
    with timetier.local(config={"buckets": 64}) as store:
        yield store


@pytest.fixture(params=["direct", "http"])
def table(request: pytest.FixtureRequest, local: timetier.LocalStore) -> Iterator[timetier.Table]:
    with timetier.connect(local.gateway().url, token=local.gateway().token) as remote:
        yield (local if request.param == "direct" else remote).table(seeded.randbytes(8).hex())


def values(table: timetier.Table, owner: str = "a") -> list[bytes]:
    return [item.value for item in table.iterate(owner, oldest_first=True)]


def test_later_calls_get_the_first_answer_and_learn_whether_they_differed(table: timetier.Table) -> None:
    key = OnceKey("k")
    first = table.append("a", b"first", idempotency_key=key)
    assert not key.differed
    for value, differed in ((b"second", True), (b"first", False), (seeded.randbytes(2 << 20), True)):
        assert table.append("a", value, idempotency_key=key) == first and key.differed == differed
    assert table.put("a", 5, b"put", idempotency_key=key) == 1 and key.differed
    assert table.put("a", 5, b"put", if_absent=True, idempotency_key=key) == 1 and key.differed
    assert table.delete_timeline("a", idempotency_key=key) == 1 and key.differed
    assert table.put_many([("a", 6, b"no"), ("b", 6, b"another timeline")], idempotency_key=key) == [1, 1]
    assert (values(table), values(table, "b")) == ([b"first"], [b"another timeline"])
    table.append("a", b"second", idempotency_key="k")
    assert values(table) == [b"first", b"second"], "a plain key has nothing to do with it"


def test_calls_with_other_numbers_of_items(table: timetier.Table) -> None:
    key = OnceKey("k")
    one, two = table.apply("a", Batch().put(1, b"put").append(b"1").append(b"2"), idempotency_key=key).appended
    assert table.append("a", b"x", idempotency_key=key) == one
    assert table.append_many([("a", b"x")] * 3, idempotency_key=key) == [one, two, two]
    assert values(table) == [b"put", b"1", b"2"]
    table.put("b", 1, b"put", idempotency_key=key)
    with pytest.raises(InvalidRequest, match="version 1, has appended nothing"):
        table.append("b", b"x", idempotency_key=key)
    assert values(table, "b") == [b"put"]


def test_of_concurrent_calls_exactly_one_is_applied(table: timetier.Table) -> None:
    keys = [OnceKey(f"k{number % 5}") for number in range(40)]
    with ThreadPoolExecutor(20) as pool:
        answers = list(pool.map(lambda n: table.append("a", b"%d" % n, idempotency_key=keys[n]), range(40)))
    assert answers == answers[:5] * 8 and len(set(answers)) == 5
    assert sorted(map(int, values(table))) == [number for number, key in enumerate(keys) if not key.differed]


def test_equal_arguments_in_another_order_do_not_differ(table: timetier.Table) -> None:
    typed, key, at = table.store.table(table.name, values="json"), OnceKey("k"), datetime.now(UTC)
    typed.put("a", at, {"x": 1, "y": 2}, idempotency_key=key)
    assert typed.put("a", at, {"y": 2, "x": 1}, idempotency_key=key) == 1 and not key.differed
    assert typed.put("a", at, {"y": 3, "x": 1}, idempotency_key=key) == 1 and key.differed


def test_what_is_refused(table: timetier.Table) -> None:
    for bad in ("", None, 5):
        with pytest.raises(InvalidRequest, match="pass a str that is not empty"):
            OnceKey(bad)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="makes many writes"):
        table.write([("a", 1, b"x")], idempotency_key=OnceKey("k"))
