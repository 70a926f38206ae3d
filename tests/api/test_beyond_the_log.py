"""Sequences in which a watch or a group is behind the log. The model knows the right results; see `checked.py`."""

from __future__ import annotations

import pytest

from .checked import checked
from .model import DAY_S, GREATEST, START_S
from .over_http import both_ways

pytestmark = pytest.mark.medium

NOW_US = START_S * 1_000_000


@both_ways
def test_a_watch_restarts_only_if_items_were_lost(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        for owner in "ab":
            api.put_run("plain", owner, NOW_US - 9, 1, 3)
        api.put("plain", "b", NOW_US - 8, b"replaces an item of a batch")
        for number in range(18):
            api.append_many("plain", [("a", b"%d" % number), ("b", b"%d" % number)])
        api.wait()
        api.watch("plain", ["a", "b"], 0)


def test_a_copy_loses_what_is_deleted_below_a_former_horizon() -> None:
    old_us = (START_S - 400 * DAY_S) * 1_000_000
    with checked() as api:
        api.put("plain", "a", NOW_US, b"new")
        for days in (30, 0):
            api.set_retention("plain", days)
            api.sink("plain")
        api.put_run("plain", "a", old_us, 1, 40)
        api.consume("plain")
        api.delete_many("plain", [("a", old_us + at, b"") for at in range(0, 40, 2)])
        api.pass_days(8)  # longer than changes wait for a group
        api.sink("plain", GREATEST)
        api.consume("plain")
