"""Script that finds all tables in which an owner has or had a timeline (see `effects.py`). *Pure*."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

from ..errors import Unavailable
from ..keys import MAX_TIMESTAMP, is_internal, item_key, main_table, parts_timeline, timeline_key
from ..messages import AskTables, Tables
from ..scripting.bucket_ownership import ServedBuckets, await_move, groups_in_use, query_rebalancing, served_between
from ..scripting.effects import Script, reason_of
from ..scripting.view import View
from ..support.lazy_numpy import np
from ..transport.single_calls import read_stored
from .table_listing import tables_ever_written
from .timeline_listing import patient_call


def tables_of_owner(view: View, owner: bytes) -> Script[dict[str, int]]:
    """Return the version of the owner's timeline by table, also if that was dropped or is no longer configured.

    It is 0 if there are only parts of a large value whose upload has not ended. Raises Unavailable.
    """
    versions, newest = {}, item_key(MAX_TIMESTAMP)  # so that no cold block is read
    rebalancing = view.routing.topology.growth
    tables = yield from tables_ever_written(view)
    if rebalancing != view.routing.topology.growth or (rebalancing is not None and rebalancing.is_under_way):
        tables |= yield from _tables_of_moving_buckets(view)
    for table in sorted(tables):
        timeline = timeline_key(table.encode(), owner, view.routing.topology.buckets)
        both = [timeline, parts_timeline(timeline)]
        found = yield from read_stored(view, both, [newest, newest], view.settings.timeout_s)
        if any(found.versions):
            versions[table] = found.versions[0]
    return versions


def _tables_of_moving_buckets(view: View) -> Script[set[str]]:
    """No group lists a bucket that is being handed over. So ask until a majority has listed each bucket."""
    names: set[bytes] = set()
    is_listed = np.zeros(view.routing.topology.buckets, dtype=bool)
    majority, progress_s = view.routing.topology.storage_replicas // 2 + 1, view.now()
    for attempt in count(1):
        listed_before = is_listed.sum()
        for group in range(groups_in_use(view)):
            replicas = np.zeros(len(is_listed), dtype=int)
            nodes = view.routing.storage_nodes(group) if group < view.routing.topology.storage_groups else []
            for node in sorted(nodes, key=view.is_suspect):
                if replicas.max() < majority or attempt > 1:
                    with suppress(Unavailable):
                        replicas += yield from _add_tables(view, group, node, names)
            is_listed |= replicas >= majority
        if is_listed.all():
            break
        if is_listed.sum() > listed_before:
            progress_s = view.now()
        elif view.now() > progress_s + view.settings.timeout_s:
            raise Unavailable("some buckets are moving between storage groups, and no majority serves them")
        yield from await_move(view, attempt)
    return {main_table(name.decode()) for name in names if not is_internal(name)}


def _add_tables(view: View, group: int, node: str, names: set[bytes]) -> Script[ServedBuckets]:
    """Add the tables that a replica lists to `names`. Return the buckets of which that list is complete."""
    first = yield from query_rebalancing(view, node)
    bucket = 0
    while bucket >= 0:
        (answer,) = yield [patient_call(view, node, AskTables(bucket, ever=True))]
        if not isinstance(answer, Tables):
            raise Unavailable(f"{node}: {reason_of(answer)}")
        names.update(answer.names, answer.emptied)
        bucket = answer.next_bucket
    last = yield from query_rebalancing(view, node)
    return served_between(view.routing, group, first, last)
