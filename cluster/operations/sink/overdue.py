"""Finds tables whose items should have sunk long ago, for the alarm of a cluster without a schedule. *Pure*.

It scans like the sink, so storage nodes skip the buckets that they know to have nothing that old.
"""

from __future__ import annotations

from functools import partial

from ...infra.scripting.bucket_ownership import ask_group, groups_to_list
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, ask_any
from ...infra.scripting.view import View
from ...model.keys import main_table
from ...model.messages import Scan, Scanned
from .plan import CutOffs, wait_limit_of
from .settings import SinkSettings
from .storage_calls import tables_in_use

LONGEST_GRACE_S = 2 * 86_400.0  # somebody who starts the sink daily may miss a day


def overdue_tables(view: View, now_us: int, waited_s: float = 0.0) -> Script[list[str]]:
    """Return the tables with an item that is overdue by `cold_after` or two days, whichever is less.

    `waited_s`: additional time for which items may legitimately have waited. Raises Unavailable.
    """
    settings = SinkSettings()
    found = set()
    for table in (yield from tables_in_use(view, settings)):
        policy = view.routing.topology.policy(table.decode())
        if policy is None:
            continue
        grace_s = min(policy.cold_after / policy.per_second, LONGEST_GRACE_S)
        if (yield from _has_rows(view, table, wait_limit_of(policy, now_us, grace_s + waited_s), settings)):
            found.add(main_table(table).decode())
    return sorted(found)


def _has_rows(view: View, table: bytes, cut_offs: CutOffs, settings: SinkSettings) -> Script[bool]:
    """Return whether any row of a table would sink by these cut-offs."""

    def page_of(group: int, scan: Scan) -> Script[Scanned]:
        return ask_any(view, view.routing.storage_nodes(group), Query(scan, Scanned, settings.timeouts))

    for group in groups_to_list(view):
        bucket, cursor = 0, b""
        while bucket >= 0:
            scan = Scan(bucket, table, cut_offs.event_before, cut_offs.written_before, cursor, 1, all_links=False)
            page = yield from ask_group(view, group, partial(page_of, group, scan))
            if page is None:
                break
            if page.keys:
                return True
            bucket, cursor = page.next_bucket, page.next_cursor
    return False
