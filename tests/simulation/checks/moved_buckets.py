"""Checks that a replica keeps nothing of buckets that have moved away, since they may move back."""

from __future__ import annotations

from collections import Counter
from typing import cast

from timetier.cluster.model.keys import bucket_of
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.replica.state.meta_rows import MetaRows
from timetier.cluster.nodes.replica.state.row_kinds import TRAITS
from timetier.cluster.nodes.replica.state.rows import prefix_end
from timetier.cluster.nodes.replica.state.sink_bounds import table_prefix_of
from timetier.cluster.nodes.replica.upkeep.moved_cleanup import KINDS

from ..environment.disk import SimEngine


def left_over(replica: Replica, engine: SimEngine) -> str:
    """Return what an idle replica wrongly keeps, "" if there is nothing."""
    core, rebalancing = replica.core, replica.handover.rebalancing
    if rebalancing is None or replica.handover.has_moved_rows:
        return ""
    engine.commit()
    if strange := {name[:1] for name in engine.peek_range(b"", b"\xff")} - set(TRAITS):
        return f"rows of kinds that the table lacks, so that no move or erasure sees them: {sorted(strange)}"
    rows = {kind: [name[1:] for name in engine.peek_range(kind, prefix_end(kind))] for kind in KINDS}
    if rebalancing.done and not replica.handover.missing:
        meta_rows = cast("MetaRows", getattr(core, "meta_rows", core))  # in release 0.9 the core has them
        for kind, names in (*rows.items(), (b"M", list(meta_rows.unsaved))):
            if any(bucket_of(name) not in core.owned for name in names):
                return f"a row {kind.decode()} of a bucket that another group serves"
    if not {place[:4] for place in core.summaries.known} <= set(rows[b"B"]):
        return "a summary of links that is not on its disk"
    if set(core.sink_bounds.bounds) != set(rows[b"Q"]):
        return "other bounds for the sink than on its disk"
    if core.wipes.held != Counter(map(table_prefix_of, rows[b"W"])):
        return "other notes of wiped timelines than on its disk"
    return ""
