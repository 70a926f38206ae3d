"""Explains a timeline together with the parts of its large values. *Pure* (a script, see `effects.py`)."""

from __future__ import annotations

from dataclasses import replace

from ...errors import Corrupt, InvalidRequest, Unavailable
from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import is_parts_table, parts_table, timeline_key
from ...model.timelines.heads import MANIFEST_TIMESTAMP
from ..explain.explain import explain
from ..explain.explanation import Explanation, LargeValuesView
from .collector import Collector

_READ_TIMEOUT_S = 3.0  # an explanation is wanted most when reads fail


def explain_with_parts(
    view: View, table: str, owner: bytes, timestamp: int | None, item_id: bytes | None, *, now_us: int
) -> Script[Explanation]:
    """Like `admin.explain.explain`, which knows only one stored timeline."""
    if is_parts_table(table):
        raise InvalidRequest(f"there is no table {table!r}")
    found = yield from explain(view, table, owner, timestamp, item_id, now_us=now_us)
    try:
        parts = yield from explain(view, parts_table(table), owner, None, None, now_us=now_us)
    except InvalidRequest:  # it never had a large value
        return found
    if not parts.version:
        return found
    timeline = timeline_key(parts.table.encode(), owner, view.routing.topology.buckets)
    try:
        unneeded = yield from Collector(view, _READ_TIMEOUT_S).count_unneeded(timeline)
    except (Unavailable, Corrupt):
        unneeded = None
    # Manifests are replaced with each part, and hold nothing of a value.
    windows = [window for window in parts.windows if window.newest > MANIFEST_TIMESTAMP]
    own, more = found.to_erase, parts.to_erase
    to_erase = replace(
        own,
        storage_rows=own.storage_rows + sum(window.hidden for window in windows),
        cold_rows=own.cold_rows + more.cold_rows,
        cold_files=sorted(own.cold_files + more.cold_files),
        unread_blocks=own.unread_blocks + more.unread_blocks,
        unneeded_parts=unneeded,
    )
    blocks = [block for link in parts.links for block in link.blocks]
    large_values = LargeValuesView(sum(window.nbytes for window in windows), blocks)
    return replace(found, to_erase=to_erase, large_values=large_values)
