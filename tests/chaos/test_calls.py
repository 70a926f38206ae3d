"""The clients and jobs of chaos, without Ray and faults: they know every public call, and notice wrong results."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from random import Random
from typing import Any

import pyarrow.dataset as ds
import pytest
from support.seeds import new_uuid
from timetier import Change, Erasure, OnceKey, Store, Table, Work

from ..helpers.support.copies import apply_change
from .calls import Calls, public_calls
from .chain import links_in
from .follower import Follower
from .in_process import InProcessSystem
from .jobs import Jobs
from .notices import Notices
from .scenarios import consumers, datasets, items, keys, stores, tables
from .scenarios.context import Context
from .scenarios.runner import Scenario


def test_a_new_method_is_a_public_call(monkeypatch: pytest.MonkeyPatch) -> None:
    before = public_calls()
    assert {"connect", "Store.drop_table", "TypedTable.feed", "Batch.clear", "Watch.close"} < before
    monkeypatch.setattr(Table, "rename", lambda self: None, raising=False)
    assert public_calls() - before == {"Table.rename"}


@pytest.mark.parametrize("version", [1, 3], ids=["twice", "left out"])
def test_a_follower_notices_a_wrong_version(version: int) -> None:
    follower = Follower()
    follower.take(Change("a", 1, "put", 0, b"", b"value"))
    with pytest.raises(AssertionError, match="after 1 come"):
        follower.take(Change("a", version, "put", 0, b"", b"value"))


# ---------------------------------------------------------------- planted wrong results


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessSystem]:
    with closing(InProcessSystem(tmp_path_factory.mktemp("chaos"))) as started:
        yield started


PLANTED: list[tuple[Scenario, type, str, Callable[[Any], object], str]] = [
    (items.plain_values, Table, "put", lambda version: version + 1, "version of"),
    (items.plain_values, Table, "pop", lambda item: None, "pop of"),
    (items.typed_values, Table, "feed", lambda feed: feed._replace(items=feed.items[1:]), "feed of"),
    (items.large_values, Table, "get", lambda item: item._replace(value=item.value[:-1]), "get of"),
    (items.whole_values, Table, "get_many", lambda found: [None] * len(found), "get_many in"),
    (tables.changes, Table, "changes", lambda page: page._replace(changed=[]), "told by changes"),
    (consumers.answering_workers, Work, "key", lambda key: OnceKey(new_uuid()), "answers in"),
    (tables.list_and_drop, Table, "owners", lambda page: page._replace(next=None), "owners of"),
    (tables.list_and_drop, Store, "tables", lambda found: [one._replace(policy=None) for one in found], "policy of"),
    (tables.erased_owner, Store, "erase_owner", lambda found: Erasure({}), "tables of"),
    (tables.copy_and_append, Table, "append", lambda place: place._replace(id=b"same"), "has replaced"),
    (tables.idle_timelines, Table, "count", lambda count: count + 1, "which is in use"),
    (tables.expiring_items, Table, "timeline", lambda page: page._replace(items=page.items[:1]), "expired early"),
    (datasets.arrow_datasets, Table, "dataset", lambda found: ds.dataset(found.to_table()[1:]), "dataset of"),
    (stores.inspection, Store, "status", lambda status: {**status, "tables": []}, "lists the tables"),
]


@pytest.mark.parametrize(("scenario", "kind", "call", "spoil", "told"), PLANTED, ids=[one[2] for one in PLANTED])
@pytest.mark.medium
def test_a_scenario_notices_a_wrong_result(
    system: InProcessSystem,
    monkeypatch: pytest.MonkeyPatch,
    scenario: Scenario,
    kind: type,
    call: str,
    spoil: Callable[[Any], object],
    told: str,
) -> None:
    right = getattr(kind, call)
    monkeypatch.setattr(kind, call, lambda *arguments, **options: spoil(right(*arguments, **options)))
    monkeypatch.setattr(Context, "wait_for_sink", lambda self: None)
    calls = Calls()
    with Store.open(system.connect) as store, pytest.raises(AssertionError, match=told):
        scenario(Context(calls.counted(store), calls, {}, Notices(system.folder), call, Random(1), ballast=0))


@pytest.mark.medium
def test_a_scenario_notices_a_lost_deletion(system: InProcessSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Context, "wait_for_sink", lambda self: None)
    with Store.open(system.connect) as store:
        calls = Calls()
        context = Context(calls.counted(store), calls, {}, Notices(system.folder), "copies", Random(1), ballast=0)
        consumers.copying_worker(context)
        monkeypatch.setattr(
            consumers, "apply_change", lambda copy, one: apply_change(copy, one) if one.kind == "put" else None
        )
        with pytest.raises(AssertionError, match="copy of"):
            consumers.copying_worker(context)


def test_a_scenario_notices_that_a_key_is_ignored(system: InProcessSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    append = vars(Table)["append"]
    monkeypatch.setattr(Table, "append", lambda *arguments, idempotency_key: append(*arguments))
    with Store.open(system.connect) as store, pytest.raises(AssertionError, match="answer to append"):
        keys.repeated_job(Context(store, Calls(), {}, Notices(system.folder), "keys", Random(1), ballast=0))


def test_a_purge_that_erases_nothing_is_noticed(system: InProcessSystem) -> None:
    with Store.open(system.connect) as store:
        jobs = Jobs(system, store, print)
        jobs.run("purge")
    (told,) = jobs.wrong
    assert "a deleted value is still in" in told


@pytest.mark.medium
def test_a_backup_that_lacks_an_earlier_link_of_the_chain_is_noticed(system: InProcessSystem) -> None:
    with Store.open(system.connect) as store:
        jobs = Jobs(system, store, print)
        jobs.run("backup")
        assert (jobs.check_backups([]), jobs.wrong) == ([], [])
        (backup,), first = jobs._backups, jobs._chain.links[:3]
        assert [link.name for link in first] == ["owner-0 in questions", "owner-0 in answers", "owner-0 in chain"]
        assert backup.links <= set(links_in(store))
    for link in first:
        (told,), _ = replace(backup, links=backup.links - {link.name}).check([], first)
        assert f"is no cut: it lacks {link.name}" in told
