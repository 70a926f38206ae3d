"""`update` pauses after conflicts and ends only at its time-out; `Scan` gives each item once."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
from clusters.scripted_cluster import ScriptedCluster
from fakes.client_model import make_topology
from support import virtual_time
from support.client_settings import client_settings
from support.play_script import play_script
from timetier.cluster.access.requests.records import Scan, update
from timetier.cluster.access.requests.single_calls import put_items, read_item, write_one
from timetier.cluster.access.requests.spans import TimelineSpan
from timetier.cluster.access.requests.write_requests import WriteRequest
from timetier.cluster.api.http.gateway import async_update
from timetier.cluster.errors import OutcomeUnknown, TooLarge, Unavailable, VersionConflict
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Call, Script, Sleep
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.model.keys import item_key
from timetier.cluster.model.messages import PUT
from timetier.cluster.model.timelines.internal import Internal

CONFLICT = VersionConflict("the record has changed")


class Attempts:
    """Attempts that raise `error` so many `times`, and take `attempt_s` each on a clock of their own."""

    def __init__(self, error: Exception, times: float = math.inf, attempt_s: float = 0.0) -> None:
        self.now, self.count, self.pauses = 0.0, 0, list[float]()
        self.view = View(make_topology(), now=lambda: self.now, random=Random(1), settings=client_settings())
        self._error, self._times, self._attempt_s = error, times, attempt_s

    def run(self, timeout_s: float, **options: Any) -> str:
        return play_script(update(self.view, self._attempt, timeout_s, **options), self._pause)

    def _attempt(self) -> Script[str]:
        yield from ()
        self.count += 1
        self.now += self._attempt_s
        if self.count <= self._times:
            raise self._error
        return "written"

    def _pause(self, effect: list[Call] | Sleep) -> float:
        assert isinstance(effect, Sleep)
        self.pauses.append(effect.seconds)
        self.now += effect.seconds
        return self.now


@pytest.mark.parametrize("conflicts", [0, 1, 2_000])
def test_each_conflict_is_followed_by_a_pause_and_no_number_of_them_ends_an_update(conflicts: int) -> None:
    attempts = Attempts(CONFLICT, conflicts)
    assert attempts.run(3_600.0) == "written"
    assert len(attempts.pauses) == conflicts
    longest_s = attempts.view.settings.back_off_max_s
    assert all(0 < pause_s <= longest_s for pause_s in attempts.pauses)
    assert all(pause_s >= longest_s / 2 for pause_s in attempts.pauses[20:])


@pytest.mark.parametrize("timeout_s", [0.1, 5.0, 600.0])
def test_conflicts_end_at_the_time_out(timeout_s: float) -> None:
    attempts = Attempts(CONFLICT)
    with pytest.raises(Unavailable, match="the record has changed") as raised:
        attempts.run(timeout_s)
    assert timeout_s <= attempts.now <= timeout_s + attempts.view.settings.back_off_max_s
    assert raised.value.retry_after_s


def test_an_attempt_that_is_slower_than_the_time_out_is_repeated() -> None:
    assert Attempts(CONFLICT, 1, attempt_s=100.0).run(5.0) == "written"


@pytest.mark.parametrize("error", [OutcomeUnknown("no answer"), Unavailable("no majority"), TooLarge("too long")])
def test_no_other_error_is_followed_by_an_attempt(error: Exception) -> None:
    attempts = Attempts(error, 1)
    with pytest.raises(type(error)) as raised:
        attempts.run(5.0)
    assert (raised.value, attempts.count) == (error, 1)


def test_a_caller_may_name_further_conflicts() -> None:
    assert Attempts(LookupError(), 3).run(5.0, repeat_on=(VersionConflict, LookupError)) == "written"


def test_an_update_by_a_coroutine_pauses_and_ends_alike() -> None:
    async def run() -> None:
        now, times = asyncio.get_running_loop().time, list[float]()

        async def attempt() -> None:
            times.append(now())
            raise CONFLICT

        view = View(make_topology(), now=now, random=Random(1), settings=client_settings())
        with pytest.raises(Unavailable):
            await async_update.update(view, attempt, 100.0)
        assert times == sorted(set(times))
        assert times[-2] < times[0] + 100.0 <= times[-1]

    virtual_time.run(run())


@asynccontextmanager
async def opened(folder: Path) -> AsyncIterator[tuple[View, Any, bytes]]:
    """Give a view of a cluster, a function that runs a script there, and an internal timeline."""
    async with ScriptedCluster(folder) as cluster:
        view = View(cluster.topology, now=asyncio.get_running_loop().time, random=Random(1), settings=client_settings())
        transport = cluster.network.transport("user")
        yield view, lambda script: drive(script, transport), Internal.LEASES.timeline(cluster.topology.buckets)


def test_each_of_many_concurrent_updates_is_applied_once(tmp_path: Path) -> None:
    async def run() -> None:
        async with opened(tmp_path) as (view, play, timeline):

            def add_a_byte() -> Script[int]:
                item, version = yield from read_item(view, timeline, item_key(0), 5.0)
                value = (item.value if item else b"") + b"x"
                request = WriteRequest(timeline, bytes((PUT,)), [item_key(0)], [value], version)
                return (yield from write_one(view, request, 5.0))

            versions = await asyncio.gather(*[play(update(view, add_a_byte)) for _ in range(20)])
            assert sorted(versions) == list(range(1, 21))
            assert (await play(read_item(view, timeline, item_key(0), 5.0)))[0].value == b"x" * 20

    virtual_time.run(run())


@pytest.mark.parametrize(("oldest", "own"), [(True, False), (False, False), (False, True)])
def test_a_scan_gives_each_item_once_and_the_version_of_its_first_page(tmp_path: Path, oldest: bool, own: bool) -> None:
    async def run() -> None:
        async with opened(tmp_path) as (view, play, timeline):
            whole = TimelineSpan(timeline, b"", b"", oldest)
            empty = Scan(view, whole, own=own)
            assert (await play(empty.all_items()), empty.version) == ([], 0)

            ids = [b"a", b"a\x00", b"a\x00\x00", b"b", b"b\x00", b"c", b"d"]  # some have no key between them
            await play(put_items(view, timeline, 0, [(one, b"") for one in ids]))
            for page_items in (1, 2, 7, 8):
                scan = Scan(view, whole, page_items, own=own)
                first = await play(scan.next_page())
                await play(put_items(view, timeline, 0, [(b"b", b"later")]))
                found = [item.id for item in first.items + await play(scan.all_items())]
                assert found == (ids if oldest else ids[::-1])
                assert (len(first.items), scan.version) == (min(page_items, 7), first.version)
                assert await play(scan.next_page()) is None

    virtual_time.run(run())
