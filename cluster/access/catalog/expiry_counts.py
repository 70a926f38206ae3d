"""Script that counts what stricter limits would delete of a table (see `effects.py`). *Pure*."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.config.tables import UNIT_NAMES
from ...model.keys import bucket_prefix
from ...model.timelines.ages import AGES_S
from .table_listing import table_size
from .timeline_listing import find_idle, list_timelines

_COUNTING_S = 10.0


class ItemsOlderThan(NamedTuple):
    """About how many items are older than an age in seconds, and their bytes (one copy)."""

    age_s: float
    items: int
    nbytes: int


class Expiring(NamedTuple):
    """What the next run of the sink would delete.

    `older`: by `retention`: the total first, then the parts older than greater ages. `too_long`: about how many owners
    would lose their oldest items to `keep_last`. `idle`: about how many timelines `idle_after` would delete.
    """

    older: list[ItemsOlderThan]
    too_long: int
    idle: int


def count_expiring(view: View, table: str, unit: str, limits: Mapping[str, float]) -> Script[Expiring]:
    """`limits`: any of `retention`, `keep_last` and `idle_after`, as in the configuration. Raises Unavailable."""
    return Expiring(
        (yield from _older(view, table, unit, limits["retention"])) if "retention" in limits else [],
        (yield from _count_longer(view, table, limits["keep_last"])) if "keep_last" in limits else 0,
        (yield from _count_idle(view, table, limits["idle_after"])) if "idle_after" in limits else 0,
    )


def _older(view: View, table: str, unit: str, kept_s: float) -> Script[list[ItemsOlderThan]]:
    """Return how much of a table is older than `kept_s` seconds, and than each greater age of `AGES_S`."""
    per_second = next(count for count, name in UNIT_NAMES.items() if name == unit)
    ages = [kept_s, *(age_s for age_s in AGES_S.values() if age_s > kept_s)]
    now_s = view.wall_s()
    size = yield from table_size(view, table, [int((now_s - age_s) * per_second) for age_s in reversed(ages)])
    found = []
    for number, age_s in enumerate(ages):  # the oldest items come first, so those older than an age are the first ones
        older = len(ages) - number
        found.append(ItemsOlderThan(age_s, sum(size.items[:older]), sum(size.nbytes[:older])))
    return [one for one in found if one.items or one.nbytes]


def _count_longer(view: View, table: str, count: float) -> Script[int]:
    """Count the timelines with more than `count` items; stops after `_COUNTING_S`, so the result may be too low."""
    found, cursor, began_s = 0, bucket_prefix(0), view.now()
    while cursor and view.now() < began_s + _COUNTING_S:
        listing = yield from list_timelines(view, table.encode(), b"", cursor, 1_000)
        found += sum(one.items > count for one in listing.found)
        cursor = listing.next
    return found


def _count_idle(view: View, table: str, idle_s: float) -> Script[int]:
    """Count the timelines not written for `idle_s`; stops after `_COUNTING_S`, so the result may be too low."""
    found, cursor, began_s = 0, bucket_prefix(0), view.now()
    while cursor and view.now() < began_s + _COUNTING_S:
        idle, _, cursor = yield from find_idle(
            view, table.encode(), cursor, int(idle_s * 1e6), int(view.wall_s() * 1e6)
        )
        found += len(idle)
    return found
