"""A replica's answers about the changed timelines of one table (*pure*); see `client/catalog/table_changes.py`."""

from __future__ import annotations

import numpy as np

from ...keys import bucket_of
from ...messages import NO_BALLOT, AskOwners, AskTableChanges, TableChanges
from ...timelines.shares import ALL_SHARES, SHARES, numbers_in
from ..state.core import Core
from ..state.link_index import LinkIndex
from ..state.sink_bounds import table_prefix
from .owners import OwnerLists
from .slices import Slices


def changes_of_table(
    core: Core, links: LinkIndex, message: AskTableChanges, placed: int
) -> Slices[tuple[TableChanges, int]]:
    """Return the answer, and the engine batch that must be durable first. `placed`: the placement version."""
    if message.shares:
        core.journal.keep_for_clients()
    is_whole, shares = core.journal.reaches(message.since), message.shares or ALL_SHARES
    answer = TableChanges(core.journal.end(), False, is_whole, [], None, placed, core.incarnations())
    if not is_whole:
        return answer, 0
    head, after = table_prefix(b"", message.table), 0
    names, answer.reached, answer.more = core.journal.read(message.since, head, message.limit, shares)
    for count, key in enumerate(names, 1):
        if bucket_of(key) in core.owned:
            core.set_subject(key)
            timeline = core.read_only(key)
            core.subject = b""
            answer.changed.append((key, timeline.chosen, timeline.accepted != NO_BALLOT))
            after = max(after, timeline.dirty)
        if not count % core.settings.slice_rows:
            yield
    if message.scan:
        wanted = core.owned.mask
        if shares != ALL_SHARES:
            wanted = wanted & np.isin(np.arange(len(wanted)) % SHARES, numbers_in(shares))
        buckets = np.packbits(wanted[bucket_of(message.scan) :], bitorder="little").tobytes()
        query = AskOwners(message.table, b"", message.scan, buckets, message.limit, is_brief=True)
        answer.listed, listed_after = yield from OwnerLists(core, links).slices(query)
        after = max(after, listed_after)
    return answer, after
