"""A value that does not decode keeps no reader from the other items. mypy checks the `assert_type`s."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, assert_type

import pytest
import timetier
from servers.gateway import ServedGateway
from timetier import AsyncTable, BadValue, InvalidRequest, Table

pytestmark = pytest.mark.long

STORED = [b'{"n": 0}', b'{"n": 1e999}', b'{"n": 2}', b"\xff", b"[" * 100_000, b'{"n": 5}']
READ = [{"n": 0}, STORED[1], {"n": 2}, STORED[3], STORED[4], {"n": 5}]  # see `shown`
_stores: list[timetier.Store] = []


@dataclass
class Subtask:
    n: int

    def __post_init__(self) -> None:
        self.n = self.n * self.n // self.n  # ZeroDivisionError, which msgspec passes on


def fill(store: timetier.Store, owner: str) -> None:
    store.table("t").put_many([(owner, timestamp, value, "i") for timestamp, value in enumerate(STORED)])


def shown(items: Iterable[Any]) -> list[Any]:
    """Return the values, and for each bad one the stored bytes, after a check that it names its item."""
    values = []
    for item in items:
        is_bad = isinstance(item.value, BadValue)
        assert not is_bad or (item.value.timestamp, item.value.id) == (item.timestamp, item.id)
        values.append(item.value.value if is_bad else item.value)
    return values


def test_every_read_returns_each_good_item_and_each_bad_one(store: timetier.Store, owner: str) -> None:
    fill(store, owner)
    table, keys = store.table("t", values="json", bad_values="return"), [(owner, at, "i") for at in range(6)]
    first = table.timeline(owner, limit=2)  # it ends in a bad one
    assert shown(first.items + table.timeline(owner, before=first.next).items) == READ[::-1]
    assert shown(table.timelines([owner])[0].items) == shown(table.feed([owner]).items) == READ[::-1]
    assert shown(table.get_many(keys)) == shown(table.get(owner, at, id="i") for at in range(6)) == READ
    assert shown(table.iterate(owner, oldest_first=True, limit_per_page=4)) == READ
    assert shown(table.timeline(owner).items) == READ[::-1]
    with table.watch(owner, after=0) as watch:
        changes = [next(watch) for _ in STORED]
        assert shown(changes) == READ and changes[-1].is_last and watch.versions == {owner: changes[-1].version}
    assert changes[1].value.owner == owner and "is not JSON" in str(changes[1].value)
    with pytest.raises(InvalidRequest, match="can't be stored"):  # a program that copies items must not store errors
        table.put(owner, 9, changes[1].value)
    assert shown(table.pop(owner, at, id="i") for at in range(6)) == READ


def test_by_default_iterate_yields_all_items_before_a_bad_one(store: timetier.Store, owner: str) -> None:
    async def collect(items: Any, seen: list[Any]) -> None:
        async for item in items:
            seen.append(item)

    fill(store, owner)
    table = store.table("t", values="json")
    for reader in (table, table.asynchronous):
        seen: list[Any] = []
        before = None
        for bad in (4, 3, 1):
            items: Any = reader.iterate(owner, before=before)
            with pytest.raises(BadValue) as caught:
                store.run(collect(items, seen)) if hasattr(items, "__anext__") else seen.extend(items)
            before = caught.value
            assert before.timestamp == bad
        assert shown([*seen, *table.iterate(owner, before=before)]) == [{"n": 5}, {"n": 2}, {"n": 0}]


def test_whatever_a_type_raises_at_a_value_is_returned(store: timetier.Store, owner: str) -> None:
    fill(store, owner)
    table = assert_type(store.table("t", values=Subtask, bad_values="return"), Table[Subtask | BadValue])
    assert shown(table.iterate(owner, oldest_first=True)) == [*STORED[:2], Subtask(2), *STORED[3:5], Subtask(5)]
    assert "ZeroDivisionError" in str(table.timeline(owner).items[-1].value)
    text = assert_type(store.table("t", values="text", bad_values="return"), Table[str | BadValue])
    assert [item.timestamp for item in text.iterate(owner) if isinstance(item.value, BadValue)] == [3]


@pytest.mark.parametrize("choice", ["skip", None, True])
def test_another_choice_is_refused(store: timetier.Store, choice: Any) -> None:
    with pytest.raises(InvalidRequest, match="pass 'raise' or 'return'"):
        store.table("t", values="json", bad_values=choice)


def _opened() -> timetier.Store:
    return timetier.Store.sharing(_stores[-1])


def test_a_pickled_table_keeps_the_choice(gateway: ServedGateway, owner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(table: AsyncTable[Any]) -> None:
        assert shown([item async for item in table.iterate(owner)]) == READ[::-1]
        async with table.watch(owner, after=0) as changes:
            assert shown([await anext(changes) for _ in STORED]) == READ

    def copied(table: Any) -> Any:
        return pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(table))))

    monkeypatch.setitem(globals(), "_stores", [gateway.tiers.store])
    monkeypatch.setattr(gateway.tiers.tiers.client, "place", _opened, raising=False)
    fill(gateway.tiers.store, owner)
    table = gateway.tiers.store.table("t", values="json", bad_values="return")
    assert repr(copied(table)) == "Table('t', values='json', bad_values='return')"
    assert shown(copied(copied(table).timeline(owner)).items) == READ[::-1]  # a task can return such a page
    asyncio.run(read(copied(table.asynchronous)))
