"""Under a `work.key` no item is written twice, and none is left out in silence."""

import asyncio
from types import SimpleNamespace

import pytest
from clusters.clocked_cluster import play
from support.seeds import seeded
from timetier import Appended, Batch, ItemExists, KeyReused, VersionConflict, WriteManyError
from timetier.cluster.access.requests import keyed_writes

from .test_consume import consume, local, store

__all__ = ["local", "store"]
pytestmark = [pytest.mark.medium, pytest.mark.filterwarnings("ignore:timestamp=:UserWarning")]


def values(table, owner):
    return [item.value for item in table.iterate(owner, oldest_first=True)]


def attempts(store):
    """Return a function that gives the key of one change, as a new attempt has it."""
    store.table("t").append("ann", b"")
    with consume(store.table("t")) as consumer:
        work = next(consumer)
        return lambda: work.key(work.changes[0]).with_(written={})


def test_a_batch_that_comes_again_with_further_items_writes_these(store):
    source, table = store.table("t"), store.table("effects")
    source.append("ann", b"0")
    with consume(source) as consumer:
        answers = []
        for count in (1, 2, 4):
            source.append_many([("ann", b"%d" % number) for number in range(source.count("ann"), count)])
            while len((work := next(consumer)).changes) < count:
                work.retry()
            key = work.key(work.changes[0])
            items = [(owner, change.value) for owner in "ab" for change in work.changes]
            answers.append(table.append_many(items, idempotency_key=key))
            table.put_many([("latest", 0, change.value) for change in work.changes], idempotency_key=key)
            work.retry()
    assert all(answer[: len(answer) // 2] == answers[-1][: len(answer) // 2] for answer in answers)
    assert [(one.timestamp, one.id, one.version) for one in table.iterate("a", oldest_first=True)] == answers[-1][:4]
    assert values(table, "a") == values(table, "b") == [b"0", b"1", b"2", b"3"] and values(table, "latest") == [b"3"]


def test_further_items_of_each_kind_of_call(store):
    table, key, large = store.table("effects"), attempts(store), seeded.randbytes(2 << 20)
    first = table.append("large", large, idempotency_key=key())
    assert table.append_many([("large", large), ("large", large[1:])], idempotency_key=key())[0] == first
    assert values(table, "large") == [large, large[1:]]

    table.put_many([("deleted", at, b"") for at in range(3)])
    assert table.delete("deleted", 0, idempotency_key=key()) == 2
    table.put("deleted", 0, b"anew")
    assert table.delete_many([("deleted", 0), ("deleted", 1)], idempotency_key=key()) == [2, 4]
    assert values(table, "deleted") == [b"anew", b""]

    batch = Batch().clear().append(b"1")
    (one,) = table.apply("mixed", batch, if_version=0, idempotency_key=key()).appended
    for _ in range(2):
        longer = Batch(batch.operations).put(0, b"0").append(b"2")
        version, (same, two) = table.apply("mixed", longer, if_version=0, idempotency_key=key())
        assert (type(version), version, same, two.version) == (int, 2, one, 2)
    table.put("mixed", 1, b"by another")
    with pytest.raises(VersionConflict):
        table.apply("mixed", longer.append(b"3"), if_version=0, idempotency_key=key())
    with pytest.raises(KeyReused, match="left out"):
        table.apply("mixed", Batch().append(b"x").append(b"y"), idempotency_key=key())
    assert values(table, "mixed") == [b"0", b"by another", b"1", b"2"]


def test_after_other_first_items_the_first_attempt_wins_and_further_ones_get_no_position(store):
    table, key = store.table("effects"), attempts(store)
    one, two = table.append_many([("a", b"1"), ("a", b"2")], idempotency_key=key())
    assert table.append_many([("a", b"x"), ("a", b"y")], idempotency_key=key()) == [one, two]
    assert table.append("a", b"x", idempotency_key=key()) == one
    with pytest.raises(WriteManyError, match="left out") as raised:
        table.append_many([("a", b"1"), ("a", b"x"), ("a", b"3"), ("b", b"new")], idempotency_key=key())
    *answered, left_out, new = raised.value.results
    assert answered == [one, two] and isinstance(left_out, KeyReused) and isinstance(new, Appended)
    with pytest.raises(KeyReused, match="left out"):
        table.put_many([("a", at, b"") for at in range(3)], if_version=1, idempotency_key=key())
    assert values(table, "a") == [b"1", b"2"]


def test_a_second_write_of_one_attempt_is_refused(store):
    source, table = store.table("t"), store.table("effects")
    source.append("ann", b"")
    with consume(source) as consumer:
        for payment in (b"payment", b"payment, with another time in it"):
            work = next(consumer)
            (change,) = work.changes
            paid = table.append("a", payment, idempotency_key=work.key(change))
            assert table.append("a", payment, idempotency_key=work.key(change)) == paid
            for second, *arguments in (
                (table.append, "a", b"fee"),
                (table.put, "a", 1, b"fee"),
                (table.put_many, [("a", 1, b"fee")]),
                (table.pop, "a", paid),
                (table.delete_timeline, "a"),
            ):
                with pytest.raises(KeyReused, match="`part`") as raised:
                    second(*arguments, idempotency_key=work.key(change))
                assert raised.value.version == paid.version
            with pytest.raises(WriteManyError, match="1 of 2 items"):
                table.append_many([("a", b"fee"), ("b", b"fee")], idempotency_key=work.key(change))
            table.append("a", b"fee", idempotency_key=work.key(change, "fee"))
            with pytest.raises(ItemExists):
                table.put("a", paid, b"", if_absent=True, idempotency_key=work.key(change, "absent"))
            with pytest.raises(KeyReused):
                table.append("a", b"instead", idempotency_key=work.key(change, "absent"))
            work.retry()
    assert (values(table, "a"), values(table, "b")) == ([b"payment", b"fee"], [b"fee"])


def test_concurrent_attempts_and_keys_from_before_an_upgrade(tmp_path, monkeypatch):
    async def main(cluster):
        table = cluster.table
        await table.append("ann", b"")
        async with table.consume("g") as consumer:
            work = await anext(consumer)
        key = work.key(work.changes[0])

        def append(owner, count):
            items = [(owner, b"%d" % number) for number in range(count)]
            return table.append_many(items, idempotency_key=key.with_(written={}))

        with monkeypatch.context() as patch:
            patch.setattr(keyed_writes, "EXTENTS", SimpleNamespace(is_open=lambda _: False))
            early = await append("old", 2)
        assert await append("old", 2) == early
        for owner in ("old", "new"):
            answers = await asyncio.gather(*[append(owner, count) for count in (3, 5, 1, 8, 5, 2)])
            assert all(answer == answers[3][: len(answer)] for answer in answers)
            page = await table.timeline(owner, oldest_first=True)
            assert [item.value for item in page.items] == [b"%d" % number for number in range(8)]

        both = [table.append("both", value, idempotency_key=key) for value in (b"payment", b"fee")]
        assert sum(isinstance(one, KeyReused) for one in await asyncio.gather(*both, return_exceptions=True)) == 1

    play(tmp_path, main)
