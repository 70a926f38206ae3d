"""Explains one item: from its rows in the storage tier and in blocks, what readers see and why. *Pure*."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...base.support import formatting
from ...model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, split_item_key
from ...model.messages import DELETE, BlockInfo, RowInfo, TimelineInfo
from ...model.placement.topology import TablePolicy
from .explanation import (
    ABSENT,
    BOTH,
    COLD,
    DELETED,
    EXPIRED,
    LIVE,
    NOWHERE,
    STORAGE,
    UNKNOWN,
    BlockView,
    CopyView,
    ItemView,
    RowView,
)

_KINDS = {DELETE: "delete"}


class ColdRow(NamedTuple):
    """A row of the owner in a block. `place`: file and offset."""

    key: bytes
    version: int
    written_us: int
    size_bytes: int
    place: str


class _ItemState(NamedTuple):
    """Result of judging the rows of one item."""

    tier: str
    state: str
    reason: str


class _BulkDeletion(NamedTuple):
    """A deletion of many items: rows of the item up to this version are deleted, `by` this method."""

    version: int
    by: str


def item_view(
    key: bytes,
    facts: Mapping[str, TimelineInfo],
    best: str,
    cold_rows: Sequence[ColdRow],
    blocks: Sequence[tuple[BlockInfo, list[CopyView]]],
    policy: TablePolicy,
    now_us: int,
    has_unread: bool,
) -> ItemView:
    """Explain one item.

    `facts`: each replica's report; `best`: the replica to rely on. `blocks`: those that may hold the item, with their
    copies. `has_unread`: some block could not be read from any node.
    """
    timestamp, item_id = split_item_key(key)
    hot = sorted((row for row in facts[best].rows if row.key == key), key=lambda row: -row.version)
    cold = sorted((row for row in cold_rows if row.key == key), key=lambda row: -row.version)
    horizon, deletion = facts[best].horizon, _bulk_deletion(key, facts[best])
    found = _judge(timestamp, hot, cold, deletion, horizon, has_unread)
    rows = _rows(hot, cold, found, deletion)
    newest = rows[0] if rows else None
    at_us, words = None, "there is nothing to sink"
    if hot and found.state != EXPIRED and hot[0].version > deletion.version and found.tier != BOTH:
        at_us, words = may_sink(timestamp, hot[0].written, policy, now_us)
    elif found.tier == BOTH:
        words = "it has sunk; each replica will remove its rows in the background"
    elif found.state == EXPIRED:
        words = "it has expired, and is erased within erase_within"
    elif found.tier == COLD:
        words = "it has sunk"
    return ItemView(
        timestamp=timestamp,
        id=item_id,
        tier=found.tier,
        state=found.state,
        reason=found.reason,
        version=newest.version if newest is not None else None,
        written_us=newest.written_us if newest is not None else None,
        size_bytes=newest.size_bytes if newest is not None else None,
        may_sink_at_us=at_us,
        may_sink=words,
        not_evicted_at=_not_evicted(key, facts, cold),
        rows=rows,
        blocks=[BlockView(b.file, b.offset, b.length, b.crc, b.rows, copies) for b, copies in blocks],
    )


def _bulk_deletion(key: bytes, facts: TimelineInfo) -> _BulkDeletion:
    """Return the latest bulk deletion that covers the item."""
    erased = max([one.version for one in facts.deleted_spans if one.covers(key)], default=0)
    if erased > facts.wiped:
        return _BulkDeletion(erased, "delete_range")
    # `wiped` also covers old deletions of any kind.
    return _BulkDeletion(facts.wiped, "delete_timeline or separate deletions")


def _judge(
    timestamp: int,
    hot: Sequence[RowInfo],
    cold: Sequence[ColdRow],
    deletion: _BulkDeletion,
    horizon: int,
    has_unread: bool,
) -> _ItemState:
    """Return where an item is stored and what readers see. Rows: newest first."""
    in_hot = hot[0].version if hot else -1
    in_cold = cold[0].version if cold else -1
    if has_unread and in_hot <= deletion.version and timestamp >= horizon:
        return _ItemState(COLD, UNKNOWN, "a block that may hold it could not be read from any cold node")
    if in_hot < 0 and in_cold < 0:
        reason = "neither the storage tier nor a block has an item with this timestamp and id"
        expired = f"; everything before {horizon} has expired" if timestamp < horizon else ""
        return _ItemState(NOWHERE, ABSENT, reason + expired)
    if in_hot >= 0 and in_cold >= 0:
        tier = BOTH if in_hot == in_cold else STORAGE if in_hot > in_cold else COLD
    else:
        tier = STORAGE if in_hot >= 0 else COLD
    if timestamp < horizon:
        return _ItemState(tier, EXPIRED, f"the table's retention has passed: everything before {horizon} has expired")
    if max(in_hot, in_cold) <= deletion.version:
        reason = (
            f"{deletion.by} deleted everything up to version {deletion.version}; its rows are removed in the background"
        )
        return _ItemState(
            tier, DELETED, reason if in_hot >= 0 else f"{reason}, and from cold files within erase_within"
        )
    masks = f", which masks version {in_cold} in the block until it sinks too" if in_cold >= 0 else ""
    if in_hot > in_cold and hot[0].kind == DELETE:
        return _ItemState(tier, DELETED, f"deleted by version {in_hot}{masks}")
    if tier == BOTH:
        return _ItemState(tier, LIVE, f"version {in_hot} has sunk and is not evicted yet")
    if tier == STORAGE:
        return _ItemState(tier, LIVE, f"version {in_hot} is in the storage tier{masks}")
    if in_hot >= 0:
        return _ItemState(
            tier, LIVE, f"version {in_cold} is in a block; older rows in the storage tier wait to be evicted"
        )
    return _ItemState(tier, LIVE, f"version {in_cold} is in a block")


def _rows(hot: Sequence[RowInfo], cold: Sequence[ColdRow], found: _ItemState, deletion: _BulkDeletion) -> list[RowView]:
    """Return all versions, newest first; of two copies of one version the storage tier's comes first."""
    rows = [
        (row.version, 0, RowView(row.version, row.written, _KINDS.get(row.kind, "put"), row.size, STORAGE, ""))
        for row in hot
    ] + [(row.version, 1, RowView(row.version, row.written_us, "put", row.size_bytes, row.place, "")) for row in cold]
    rows.sort(key=lambda row: (-row[0], row[1]))
    newest = rows[0][0] if rows else 0
    return [_with_fate(view, newest, found, deletion) for _, _, view in rows]


def _with_fate(row: RowView, newest: int, found: _ItemState, deletion: _BulkDeletion) -> RowView:
    if row.version <= deletion.version:
        fate = f"deleted by {deletion.by}, with everything up to version {deletion.version}"
    elif row.version < newest:
        fate = f"replaced by version {newest}"
    elif found.state == EXPIRED:
        fate = "expired"
    elif row.kind == "delete":
        fate = "deletes older versions"
    else:
        fate = "what readers see"
    return RowView(row.version, row.written_us, row.kind, row.size_bytes, row.place, fate)


def _not_evicted(key: bytes, facts: Mapping[str, TimelineInfo], cold: Sequence[ColdRow]) -> list[str]:
    """Return nodes that still have rows whose version a block contains or supersedes."""
    if not cold:
        return []
    return [
        node
        for node, reported in facts.items()
        if any(row.key == key and row.version <= cold[0].version for row in reported.rows)
    ]


def may_sink(timestamp: int, written_us: int, policy: TablePolicy, now_us: int) -> tuple[int | None, str]:
    """Return from when on (microseconds since 1970) the sink may take a row, and the reason in words."""
    if timestamp in (MIN_TIMESTAMP, MAX_TIMESTAMP):
        return None, "never: the first and the last possible instant stay in the storage tier"
    event_us = timestamp * 1_000_000 // policy.per_second
    cold_after_us = policy.cold_after * 1_000_000 // policy.per_second
    at_us = max(event_us, written_us) + cold_after_us
    written = f"written {_ago(written_us, now_us)}"
    happened = f"its event time is {_ago(event_us, now_us)}"
    if written_us > event_us:
        why = f"it was {written}, and that counts, not its event time ({_ago(event_us, now_us)})"
    else:
        why = f"{happened}, and that counts; it was {written}"
    after = formatting.duration(cold_after_us / 1e6)
    when = f"since {formatting.instant(at_us)}" if at_us < now_us else f"from {formatting.instant(at_us)} on"
    return at_us, f"{when} ({_ago(at_us, now_us)}): {why}; cold_after is {after}"


def _ago(time_us: int, now_us: int) -> str:
    if abs(now_us - time_us) < 1_000_000:
        return "just now"
    words = formatting.duration((now_us - time_us) / 1e6)
    return f"{words} ago" if time_us <= now_us else f"in {words}"
