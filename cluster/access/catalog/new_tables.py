"""Script that checks whether a table is new, and which others have a similar name (see `effects.py`). *Pure*.

With a `default_table` in the configuration, a table exists from its first item on. So a mistyped name is no error, and
shows only when data is missing elsewhere. That is why a client that opens such a table checks once whether it has data.
Usually the first bucket decides that; for a new table, or one with few owners, all buckets are scanned.
"""

from __future__ import annotations

from difflib import get_close_matches

from ...infra.scripting.effects import Script, Sleep
from ...infra.scripting.view import View
from ...model.keys import bucket_prefix
from .table_listing import written_tables
from .timeline_listing import list_timelines

MOST_BUCKETS = 8_192  # in larger clusters it takes too long: there only configured tables are compared
_FEW = 20  # owners
_LIKENESS = 0.8  # of names, from 0 to 1
_PAUSES_S = (0.05, 0.2, 1.0)  # until this client knows the outcome of its own first writes


def similar_to_new_table(view: View, name: str) -> Script[list[str] | None]:
    """Return the tables whose names are similar to that of a new table; None if other clients have written to it.

    Raises Unavailable.
    """
    known = set(view.routing.topology.tables)
    is_large = view.routing.topology.buckets > MOST_BUCKETS
    if (is_large and not similar_names(name, known)) or not (yield from _is_new(view, name.encode())):
        return None
    if not is_large:
        known |= yield from written_tables(view)
    return similar_names(name, known)


def similar_names(name: str, known: set[str]) -> list[str]:
    """Return the names among `known` that `name` may be a mistyped form of, the most similar one first."""
    return get_close_matches(name, sorted(known - {name}), cutoff=_LIKENESS)


def _is_new(view: View, table: bytes) -> Script[bool]:
    """Return whether a table has no timelines except those that this client has written."""
    found, _ = yield from list_timelines(view, table, b"", bucket_prefix(0), _FEW)
    if len(found) == _FEW:
        return False
    for pause_s in _PAUSES_S:
        if all(view.seen(one.timeline) for one in found):
            return True
        yield Sleep(pause_s)
    return False
