"""Sequences with bad items among good ones, with copies of odd times, and with deletions that are repeated."""

from __future__ import annotations

import pytest
from support.write_limits import limits_of
from timetier import Expired, WriteManyError

from .checked import checked
from .model import DAY_S, START_S
from .over_http import both_ways

pytestmark = pytest.mark.medium

NOW_MS, NOW_US = START_S * 1_000, START_S * 1_000_000


@both_ways
def test_a_bad_item_costs_only_its_timeline(over_http: bool) -> None:
    odd = [("a", NOW_MS), ("b", NOW_MS), ("b", START_S), ("c", 5), ("c", NOW_MS), ("c", 6), ("b", NOW_US)]
    with checked(over_http=over_http) as api:
        api.put_many("expiring", [(*place, b"v") for place in odd])
        api.with_key("puts", "put_many", "expiring", [(*place, b"w", "id") for place in odd])
        api.append_many("expiring", [("c", b"untimed"), *[(owner, b"x", at) for owner, at in odd]])
        api.with_key("appends", "append_many", "expiring", [(owner, b"y", at) for owner, at in odd])
        api.put_many("plain", [("alone", START_S, b"v")])
        for bound, method in [("max_ahead", "put_many"), ("max_behind", "append_many"), ("token", "put_many")]:
            api.put_fleet("rebooted", bound, method)
            api.with_key(f"fleet {bound}", "put_fleet", b"\xff", bound, method.replace("put", "append"))


def test_a_dry_run_finds_the_items_that_have_expired() -> None:
    times = [NOW_MS - days * DAY_S * 1_000 for days in (11, 9, 400, 0)]
    with checked() as api:
        table = api.direct.table("expiring")
        with pytest.raises(WriteManyError) as failed:
            table.put_many([("a", at, b"v") for at in times])
        assert {at: type(one) for at, one in failed.value.bad_items.items()} == {0: Expired, 2: Expired}
        limits = limits_of(table.asynchronous, NOW_US)
        assert [isinstance(limits.refusal(b"a", at), Expired) for at in times] == [True, False, True, False]


@both_ways
def test_odd_times_are_copied_and_bare_times_delete_only_where_there_is_no_id(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_many("plain", [("a", START_S, b"copied", b""), ("b", START_S, b"copied", b"x")])
        api.put("plain", "c", START_S, b"copied", id=b"")
        api.put("plain", "c", START_S, b"mistaken", id="x")
        api.put_many("plain", [("a", 5, b"v"), ("a", 5, b"v", "post"), ("b", 5, b"v"), ("a", 6, b"v")])
        for _ in range(2):
            api.delete("plain", "a", 5)
            api.delete_many("plain", [("a", 6), ("b", 5), ("a", 5), ("c", START_S)])
            api.delete("plain", "a", 5, id="")
        api.with_key("deletions", "delete_many", "plain", [("a", 5), ("b", 5)])
        for table in ("plain", "short"):
            api.put_run(table, "counter", 2020, 1, 8)
            api.delete_since_digits(table, "counter", "since", 2024)
            api.delete_range(table, "counter", before=2022)
