"""Script that finds all tables in which an owner has or had a timeline (see `effects.py`). *Pure*."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count
from typing import NamedTuple

from ...base.support.lazy_numpy import np
from ...base.support.majority import majority_of
from ...errors import Unavailable
from ...infra.scripting.bucket_ownership import (
    ServedBuckets,
    despite_moves,
    groups_in_use,
    query_rebalancing,
    served_between,
)
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, ask_majority
from ...infra.scripting.stored_tables import next_bucket
from ...infra.scripting.view import View
from ...model.keys import MAX_TIMESTAMP, is_internal, item_key, main_table, parts_timeline, timeline_key
from ...model.messages import AskTables, Tables
from ..requests.single_calls import read_stored
from .table_listing import tables_ever_written


def tables_of_owner(view: View, owner: bytes) -> Script[dict[str, int]]:
    """Return the version of the owner's timeline by table, also if that was dropped or is no longer configured.

    It is 0 if there are only parts of a large value whose upload has not ended. Raises Unavailable.
    """
    versions, newest = {}, item_key(MAX_TIMESTAMP)  # so that no cold block is read
    rebalancing = view.routing.topology.rebalancing
    tables = yield from tables_ever_written(view)
    if rebalancing != view.routing.topology.rebalancing or (rebalancing is not None and rebalancing.is_under_way):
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
    rounds = count()

    def list_further_buckets() -> Script[None]:
        view.require_all_groups()
        listed_before, of_all = is_listed.sum(), next(rounds) > 0
        for group in range(groups_in_use(view)):
            if group < view.routing.topology.storage_groups:  # else it was removed meanwhile
                with suppress(Unavailable):
                    is_listed[(yield from _add_tables(view, group, names, of_all=of_all))] = True
        if is_listed.sum() == listed_before:
            raise Unavailable("some buckets are moving between storage groups, and no majority serves them")

    while not is_listed.all():
        yield from despite_moves(view, list_further_buckets)
    return {main_table(name.decode()) for name in names if not is_internal(name)}


class _ReplicaTables(NamedTuple):
    """The tables that a replica lists, and the buckets of which that list is complete."""

    names: list[bytes]
    served: ServedBuckets
    incarnations: list[int]


def _add_tables(view: View, group: int, names: set[bytes], *, of_all: bool) -> Script[ServedBuckets]:
    """Add the tables of a majority, or `of_all` replicas, to `names`. Return the buckets that a majority has listed."""
    nodes = view.routing.storage_nodes(group)
    answers = yield from ask_majority(view, nodes, partial(_list_tables, group), lambda _: not of_all)
    names.update(*(answer.names for answer in answers.values()))
    return np.asarray(np.sum([answer.served for answer in answers.values()], axis=0) >= majority_of(len(nodes)))


def _list_tables(group: int, view: View, node: str) -> Script[_ReplicaTables]:
    first = yield from query_rebalancing(view, node)
    pages: list[Tables] = []
    bucket = 0
    while bucket >= 0:
        pages.append((yield from Query(AskTables(bucket, ever=True), Tables)(view, node)))
        bucket = next_bucket(pages[-1:], bucket)
    served = served_between(view.routing, group, first, (yield from query_rebalancing(view, node)))
    names = [name for page in pages for name in page.names + page.emptied]
    return _ReplicaTables(names, served, pages[0].incarnations)
