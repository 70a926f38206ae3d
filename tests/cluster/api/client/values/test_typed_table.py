"""Tables of text, JSON and typed values. mypy checks the `assert_type`s."""

from __future__ import annotations

import asyncio
import copy as copy_module
import inspect
import itertools
import pickle
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any, assert_type

import msgspec
import pytest
import timetier
from servers.gateway import ServedGateway
from timetier import AsyncTable, BadValue, Batch, Change, Corrupt, FeedItem, InvalidRequest, Item, Page, Put, Table
from timetier.cluster.api.client.typed.codec import codec_of
from timetier.cluster.model.timelines.packed_items import unpack_array

pytestmark = pytest.mark.long


@dataclass
class Note:
    text: str
    at: datetime | None = None
    score: float | None = None


@dataclass(eq=False)
class Incomparable:
    score: float | None


def test_every_call_takes_and_gives_values_of_the_type(store: timetier.Store, owner: str) -> None:
    table, notes = store.table("t", values=Note), [Note(f"é{n}", datetime(2024, 1, 1, tzinfo=UTC)) for n in range(7)]
    assert_type(table, Table[Note])
    with table.watch(owner) as changes:
        table.put(owner, 0, notes[0], if_absent=True)
        table.put_many([Put(owner, 1, notes[1]), (owner, 2, notes[2], "id")])
        table.append(owner, notes[3], timestamp=3)
        table.append_many(iter([(owner, notes[4], 4)]))
        table.apply(owner, Batch[Note]().put(5, notes[5]).append(notes[6]).delete(99))
        seen = [assert_type(next(changes), Change[Note]) for _ in range(8)]
    assert [change.value for change in seen if change.kind == "put"] == notes
    assert [item.value for item in assert_type(table.timeline(owner), Page[Note]).items] == notes[::-1]
    assert [assert_type(item.value, Note) for item in table.iterate(owner, limit_per_page=2)] == notes[::-1]
    assert [item.value for item in table.timelines(iter([owner]), limit=1)[0].items] == [notes[6]]
    assert assert_type(table.feed([owner]).items[0], FeedItem[Note]).value == notes[6]
    assert [item and item.value for item in table.get_many(iter([(owner, 1), (owner, 9)]))] == [notes[1], None]
    item = assert_type(table.get(owner, 2, id="id"), Item[Note] | None)
    assert item is not None and item.value == notes[2] and table.pop(owner, 2, id="id") == item
    assert (table.pop(owner, 2, id="id"), table.get(owner, 9), table.count(owner)) == (None, None, 6)


def test_the_stored_form_is_plain_and_bytes_stay_the_default(store: timetier.Store, owner: str) -> None:
    assert_type(store.table("t", values="text"), Table[str]).put(owner, 1, "é")
    assert_type(store.table("t", values="json"), Table[Any]).put(owner, 2, {"é": [1, None, 2**70]})
    assert_type(store.table("t", values=list[Note]), Table[list[Note]]).put(owner, 3, [Note("a")])
    store.table("t", values=Note | None).put(owner, 4, None)
    plain: Table = assert_type(store.table("t"), Table[bytes])
    assert type(plain.asynchronous) is type(store.table("t", values=bytes).asynchronous) is AsyncTable
    assert [assert_type(item.value, bytes).decode() for item in plain.iterate(owner, oldest_first=True)] == [
        "é",
        f'{{"é":[1,null,{2**70}]}}',
        '[{"text":"a","at":null,"score":null}]',
        "null",
    ]
    with pytest.raises(msgspec.ValidationError):  # messages of nodes are checked as before
        unpack_array(msgspec.msgpack.encode([[1, 5, b"", 1, 1]]))


def test_under_asyncio(gateway: ServedGateway, owner: str) -> None:
    async def main() -> None:
        async with await timetier.connect_async(gateway.url, token=gateway.token) as store:
            table = assert_type(store.table("t", values="text"), AsyncTable[str])
            async with table.watch(owner) as changes:
                await table.put(owner, 1, "é")
                assert assert_type((await anext(changes)).value, str) == "é"
            assert [item.value async for item in table.iterate(owner)] == ["é"]

    asyncio.run(main())


def test_no_call_with_values_ignores_the_codec() -> None:
    for name, call in inspect.getmembers(AsyncTable, inspect.isfunction):
        if not name.startswith("_") and any("V]" in text or text == "V" for text in call.__annotations__.values()):
            assert "codec" in call.__code__.co_names, name


@pytest.mark.parametrize(
    ("values", "value"),
    [("json", value) for value in (float("nan"), [float("inf")], {1: 2}, (1,), b"x", {1}, object(), "\ud800")]
    + [("text", b"x"), ("text", "\ud800"), (Note, {"text": "a"}), (Note, Note("a", score=float("nan")))]
    + [(Note, Note(5)), (Incomparable, Incomparable(float("nan")))],  # type: ignore[arg-type]
)
def test_what_would_come_back_changed_is_refused(gateway: ServedGateway, values: Any, value: Any) -> None:
    table = gateway.tiers.store.table("t", values=values)
    for call, where in (
        (partial(table.put, "refused", 1, value), ""),
        (partial(table.append_many, [("refused", value)]), "item 0: "),
        (partial(table.apply, "refused", Batch[Any]().clear().append(value)), "operation 1: "),
    ):
        with pytest.raises(InvalidRequest, match=f"^{where}the value can't be stored as"):
            call()
    assert table.timeline("refused").version == 0


def test_other_bad_arguments_get_the_errors_of_the_plain_table(gateway: ServedGateway) -> None:
    store = gateway.tiers.store
    for values in ("jsn", None, 5, object, type("Unknown", (), {})):
        with pytest.raises(InvalidRequest, match="pass 'bytes', 'text', 'json', or a type"):
            store.table("t", values=values)
    store.table("t", values=Incomparable).put("fine", 1, Incomparable(1.5))
    table: Any = store.table("t", values="text")
    for call in (table.put_many, table.append_many, table.get_many, table.timelines, partial(table.apply, "o")):
        for argument in (5, [5.0], [()], "text"):
            with pytest.raises(InvalidRequest):
                call(argument)
    with pytest.raises(timetier.TooLarge):
        table.put_many(("o", n, "") for n in itertools.count())


def test_a_value_that_does_not_decode_is_named_and_a_watch_goes_on(store: timetier.Store, owner: str) -> None:
    plain, table = store.table("t"), store.table("t", values="json")
    for timestamp, value in enumerate([b"1", b"{secret", b"3"]):
        plain.put(owner, timestamp, value, id="i")
    with pytest.raises(BadValue, match=r"timestamp=1, id=b'i' of owner .* in table 't' is not JSON") as caught:
        table.timeline(owner)
    assert "secret" not in str(caught.value)
    assert [item.value for item in table.iterate(owner, before=caught.value)] == [1]
    with table.watch(owner, after=0) as changes:
        assert next(changes).value == 1
        with pytest.raises(BadValue):
            next(changes)
        assert (changes.versions, next(changes).value, changes.marks) == ({owner: 2}, 3, {owner: table.mark(3)})
    with pytest.raises(BadValue) as caught:
        table.pop(owner, 1, id="i")
    assert pickle.loads(pickle.dumps(caught.value)).value == b"{secret"


def test_the_results_beside_damage_are_decoded() -> None:
    async def damaged_read(keys: object) -> list[Any]:
        raise Corrupt("damaged", results=[Item(1, b"a", b"", 1, 1), Corrupt("this"), Item(1, b"\xff", b"", 1, 1)])

    codec = codec_of("t", "text", "raise")
    assert codec is not None
    with pytest.raises(Corrupt) as caught:
        asyncio.run(codec.read_items([("o", 1)] * 3, damaged_read))
    good, damaged, bad = caught.value.results
    assert (good.value, type(damaged), type(bad)) == ("a", Corrupt, BadValue)


_stores: list[timetier.Store] = []


def _opened() -> timetier.Store:
    return timetier.Store.sharing(_stores[-1])


def test_typed_tables_can_be_pickled(gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    _stores.append(gateway.tiers.store)
    monkeypatch.setattr(gateway.tiers.tiers.client, "place", _opened, raising=False)
    table = gateway.tiers.store.table("t", values=Note)
    copy = pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(table))))
    copy.put(owner, 1, Note("a"))
    assert repr(copy) == repr(table) == f"Table('t', values={Note!r})"

    async def main(table: AsyncTable[Note]) -> None:
        async with table.watch(owner, after=0) as changes:
            assert (await anext(changes)).value == Note("a")
        assert ([item.value async for item in table.iterate(owner)], await table.count(owner)) == ([Note("a")], 1)

    asyncio.run(main(pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(table.asynchronous))))))
    for duplicate in (copy_module.copy, copy_module.deepcopy):  # they call what a pickle would
        assert duplicate(table).count(owner) == 1
        assert asyncio.run(duplicate(gateway.tiers.store.table("t").asynchronous).count(owner)) == 1
    _stores.clear()
