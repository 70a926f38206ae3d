"""Script that finds all tables in which an owner has or had a timeline (see `effects.py`). *Pure*."""

from __future__ import annotations

from ...keys import MAX_TIMESTAMP, item_key, parts_timeline, timeline_key
from ...scripting.effects import Script
from ...scripting.view import View
from ..transport.single_calls import read_stored
from .table_listing import tables_ever_written


def tables_of_owner(view: View, owner: bytes) -> Script[dict[str, int]]:
    """Return the version of the owner's timeline by table, also if that was dropped or is no longer configured.

    It is 0 if there are only parts of a large value whose upload has not ended. Raises Unavailable.
    """
    versions, newest = {}, item_key(MAX_TIMESTAMP)  # so that no cold block is read
    for table in sorted((yield from tables_ever_written(view))):
        timeline = timeline_key(table.encode(), owner, view.routing.topology.buckets)
        both = [timeline, parts_timeline(timeline)]
        found = yield from read_stored(view, both, [newest, newest], view.settings.timeout_s)
        if any(found.versions):
            versions[table] = found.versions[0]
    return versions
