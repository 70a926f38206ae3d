"""A replica's answers about the changed timelines of one table (*pure*); see `client/catalog/table_changes.py`."""

from __future__ import annotations

import numpy as np

from ...keys import bucket_of
from ...messages import NO_BALLOT, AskOwners, AskTableChanges, TableChanges
from ...timelines.partitions import ALL_PARTITIONS, PARTITIONS, numbers_in
from ..state.core import Core
from ..state.link_index import LinkIndex
from ..state.sink_bounds import table_prefix
from .owners import OwnerLists
from .slices import Slices


def changes_of_table(
    core: Core, links: LinkIndex, message: AskTableChanges, placed: int
) -> Slices[tuple[TableChanges, int]]:
    """Return the answer, and the engine batch that must be durable first. `placed`: the placement version."""
    if message.partitions:
        core.journal.keep_for_clients()
    is_whole, partitions = core.journal.reaches(message.since), message.partitions or ALL_PARTITIONS
    answer = TableChanges(core.journal.end(), False, is_whole, [], None, placed, core.incarnations())
    if not is_whole:
        return answer, 0
    head, after = table_prefix(b"", message.table), 0
    names, answer.reached, answer.more = core.journal.read(message.since, head, message.limit, partitions)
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
        if partitions != ALL_PARTITIONS:
            wanted = wanted & np.isin(np.arange(len(wanted)) % PARTITIONS, numbers_in(partitions))
        buckets = np.packbits(wanted[bucket_of(message.scan) :], bitorder="little").tobytes()
        query = AskOwners(message.table, b"", message.scan, buckets, message.limit, is_brief=True)
        answer.listed, listed_after = yield from OwnerLists(core, links).slices(query)
        after = max(after, listed_after)
    return answer, after
