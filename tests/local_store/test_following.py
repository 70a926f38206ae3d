"""A connection of `timetier.connect()` outlives its local store."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
import timetier
from support.waiting import until
from timetier.integrations.common import Bridge

pytestmark = [pytest.mark.medium, pytest.mark.filterwarnings("error::UserWarning")]


@pytest.fixture
def found(monkeypatch):
    @contextlib.contextmanager
    def open_store(folder=None, **config):
        with timetier.local(folder, config={"buckets": 64} | config) as store:
            monkeypatch.setenv("TIMETIER_DATA", str(store.folder))
            yield store

    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("timetier.actors.runtime.store_choice.is_connected", lambda: False)
    return open_store


def test_a_connection_and_its_tables_follow_to_the_next_temporary_store_with_its_shape_and_clock(found):
    with found():
        application = timetier.connect()
        table = application.table("t", values="text")
        assert [table.append("a", "old").version for _ in range(3)] == [1, 2, 3]
        watch = table.watch("a")
    with found(buckets=128, tables={"t": {"timestamp_unit": "ms"}}) as store, application:
        store.advance_clock("31d")
        assert table.append("a", "new").version == 1
        assert table.policy.per_second == 1_000 and list(watch) == []
        assert [item.value for item in store.table("t").iterate("a")] == [b"new"]
        assert [one.name for one in application.tables()] == ["t"]


def test_it_follows_under_asyncio(found):
    async def main():
        with found():
            application = await timetier.connect_async()
        async with application:
            assert isinstance(application, timetier.AsyncStore)
            for _ in range(2):
                with found():
                    assert (await application.table("t").append("a", b"x")).version == 1

    asyncio.run(main())


def test_an_adapter_gets_another_table_for_the_next_store_and_so_drops_what_it_knew(found):
    with found():
        application = timetier.connect()
        bridge = Bridge(application.table("t"))
        first = bridge.table
        assert bridge.table is first
    with found(), application:
        assert bridge.table is not first
        assert bridge.run(bridge.table.append("a", b"x")).version == 1


@pytest.mark.parametrize("kept", ["first", "second"])
def test_it_follows_neither_from_nor_to_kept_data_and_says_so(found, tmp_path, kept):
    with found(tmp_path if kept == "first" else None, client={"timeout_s": 2}):
        application = timetier.connect()
    with application, found(tmp_path if kept == "second" else None) as store:

        def refusal():
            with pytest.raises((timetier.Unavailable, timetier.OutcomeUnknown)) as raised:
                application.table("t").append("a", b"x")
            # If this process stalls, a ping times out before the connection is refused.
            return raised.type is timetier.Unavailable and raised

        assert until(refusal).match(r"has ended: .* connect again")
        assert store.table("t").count("a") == 0
