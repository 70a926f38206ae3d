"""The command that shows where a timeline and its items are stored, and why."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import click

from ...cluster.base.support import formatting
from ..time_argument import TIME
from .common import ClusterOptions, bytes_text, cluster_options, one_line, show, table_of

if TYPE_CHECKING:
    from ...cluster.access.explain.explanation import BlockView, Explanation, ItemView, LinkView, SinkOutlook


_SHOWN_WINDOWS = 20
_SHOWN_ROWS = 20
_SPANS_SHOWN = 5


@click.command()
@click.argument("table")
@click.argument("owner")
@click.argument("timestamp", type=TIME, required=False)
@click.option("--id", "item_id", help="Only the item with this id.  [default: all items at TIMESTAMP]")
@cluster_options
def explain(
    table: str,
    owner: str,
    timestamp: int | str | None,
    item_id: str | None,
    cluster: ClusterOptions,
) -> None:
    """Show where a timeline or an item is stored, and why.

    For the timeline of OWNER it shows the replicas and their versions, the rows of the storage tier by time window, and
    the cold blocks with their copies. With TIMESTAMP it also shows each item at that instant: its tier, its versions,
    and when it may move to the cold tier.

    TIMESTAMP is as in `timetier put`.
    """
    if timestamp is None and item_id is not None:
        raise click.UsageError("--id selects one of the items at an instant: pass TIMESTAMP too")

    with cluster.open() as store:
        found = store.table(table).explain(
            os.fsencode(owner), timestamp, id=None if item_id is None else os.fsencode(item_id)
        )
    show(found.to_json(), explanation_text(found), as_json=cluster.as_json)


# ---------------------------------------------------------------- output


def explanation_text(found: Explanation) -> str:
    """Format the whole explanation, beginning with the requested items."""
    parts = [_head(found)]
    parts += [_item(item, found) for item in found.items]
    parts += [
        _replicas(found),
        _windows(found),
        _links(found),
        found.large_values.in_words() if found.large_values else "",
        "\n  ".join(found.to_erase.in_words()),
        _sink(found.next_sink),
    ]
    return "\n\n".join(part for part in parts if part)


def _head(found: Explanation) -> str:
    from ...cluster.api.client.lookalikes import escaped_owner

    proof = "proven by a majority" if found.proven else "not proven: no majority reports the same"
    lines = [
        f"table {found.table}, owner {one_line(bytes_text(found.owner))}",
        f"bucket {found.bucket}, storage group {found.storage_group}, cold group {found.cold_group}",
        f"version {found.version} ({proof})",
    ]
    if found.lookalikes:
        others = ", ".join(found.lookalikes)
        lines.append(
            f"another owner looks the same, but is not: this one is {escaped_owner(found.owner)}, the other {others}"
        )
    if found.open_entry is not None:
        lines.append(f"entry {found.open_entry} is open: accepted by some replica, not known to be chosen")
    if found.wiped_version:
        lines.append(f"everything up to version {found.wiped_version} is deleted, by delete_timeline or in parts")
    for span in found.deleted_spans[-_SPANS_SHOWN:]:
        first = "the oldest item" if span.first is None else f"{span.first} ({_when(span.first, found)})"
        last = "the newest" if span.last is None else f"{span.last} ({_when(span.last, found)})"
        lines.append(f"delete_range: from {first} to {last}, everything up to version {span.version} is deleted")
    if len(found.deleted_spans) > _SPANS_SHOWN:
        lines.append(f"{len(found.deleted_spans) - _SPANS_SHOWN} older spans are deleted, too")
    if found.retention:
        horizon = "nothing has expired yet: the sink advances the horizon"
        if found.horizon is not None:
            horizon = f"items older than {found.horizon} ({_when(found.horizon, found)}) have expired"
        lines.append(f"retention {_span(found.retention, found)}; {horizon}")
    lines.append(f"sinks after {_span(found.cold_after, found)}, windows of {_span(found.window, found)}")
    lines.append(f"read through {', '.join(found.cache_nodes) or 'the storage nodes (no cache nodes)'}")
    return "\n".join(lines)


def _replicas(found: Explanation) -> str:
    headings = ["replica", "state", "version", "open entry", "reason"]
    if found.items:
        headings.insert(4, "rows of the item")
    rows = []
    for replica in found.replicas:
        row = [
            replica.node,
            replica.state,
            "" if replica.version is None else str(replica.version),
            "yes" if replica.has_open_entry else "",
            one_line(replica.reason),
        ]
        if found.items:
            row.insert(4, "" if replica.rows is None else str(replica.rows))
        rows.append(row)
    return table_of(headings, rows)


def _windows(found: Explanation) -> str:
    if not found.windows:
        return "storage tier: no rows"
    headings = ["storage tier, from", "to", "items", "deletions", "hidden rows", "bytes", "last written"]
    rows = [
        [
            _when(window.start, found),
            _when(window.end, found),
            f"{window.items:,}",
            f"{window.tombstones:,}",
            f"{window.hidden:,}",
            formatting.size(window.nbytes),
            formatting.instant(window.last_written_us),
        ]
        for window in found.windows[-_SHOWN_WINDOWS:]
    ]
    left_out = len(found.windows) - len(rows)
    older = f"\nand {left_out:,} older windows (--json has them)" if left_out else ""
    return table_of(headings, rows) + older + ("\nand more that were not counted" if found.windows_left_out else "")


def _links(found: Explanation) -> str:
    if not found.links:
        return "cold tier: no link for this owner"
    headings = [
        "cold tier, from",
        "to",
        "generation",
        "run",
        "rows",
        "evicts up to",
        "file",
        "offset",
        "bytes",
        "copies",
    ]
    rows = [row for link in found.links[:_SHOWN_WINDOWS] for row in _link_rows(link, found)]
    left_out = max(0, len(found.links) - _SHOWN_WINDOWS) + found.links_left_out
    return table_of(headings, rows) + (f"\nand {left_out:,} older links" if left_out else "")


def _link_rows(link: LinkView, found: Explanation) -> list[list[str]]:
    start = [
        _when(link.window_start, found),
        _when(link.window_end, found) + ("" if link.live else " (expired)"),
        str(link.generation),
        link.run,
        f"{link.rows:,}",
        f"version {link.sunk_version}" if link.sunk_version else "nothing",
    ]
    if not link.blocks:
        return [[*start, "none of its blocks has items of this owner", "", "", ""]]
    return [
        [
            *(start if not number else [""] * len(start)),
            block.file,
            f"{block.offset:,}",
            f"{block.length:,}",
            _copies(block),
        ]
        for number, block in enumerate(link.blocks)
    ]


def _copies(block: BlockView) -> str:
    """List the copies of a block, grouped by state: `intact: cold-0-0 (disk 0), ...; missing: ...`."""
    by_state: dict[str, list[str]] = {}
    for copy in block.copies:
        if copy.url:
            return f"{copy.state}: {copy.url}" + (f" ({copy.node}: {one_line(copy.reason)})" if copy.reason else "")
        by_state.setdefault(copy.state, []).append(copy.node + ("" if copy.disk is None else f" (disk {copy.disk})"))
    return "; ".join(f"{state}: {', '.join(nodes)}" for state, nodes in by_state.items()) or "not checked"


def _item(item: ItemView, found: Explanation) -> str:
    name = f"item {item.timestamp} ({_when(item.timestamp, found)})" + (
        f", id {one_line(bytes_text(item.id))}" if item.id else ""
    )
    lines = [f"{name}: {item.state}", f"  tier: {item.tier}: {item.reason}"]
    if item.version is not None and item.written_us is not None:
        lines.append(
            f"  version {item.version}, written {formatting.instant(item.written_us)}, {item.size_bytes:,} bytes"
        )
    lines.append(f"  may sink: {item.may_sink}")
    if item.may_sink_at_us is not None and item.may_sink_at_us <= found.asked_at_us and found.next_sink.waits:
        lines.append(f"  waits for: {found.next_sink.waits}")
    if item.not_evicted_at:
        lines.append(f"  not evicted yet at {', '.join(item.not_evicted_at)}")
    lines += [
        f"  block: {block.file} at {block.offset:,}, {block.length:,} bytes: {_copies(block)}" for block in item.blocks
    ]
    lines += [
        f"  {row.kind} of version {row.version}, written {formatting.instant(row.written_us)}, "
        f"in {row.place}: {row.fate}"
        for row in item.rows[:_SHOWN_ROWS]
    ]
    return "\n".join(lines)


def _sink(sink: SinkOutlook) -> str:
    lines = [f"next sink: {_next(sink)}"]
    if sink.reason:
        lines.append(f"  {one_line(sink.reason)}")
    if sink.last_run:
        ended = f", ended {formatting.instant(sink.last_ended_us)}" if sink.last_ended_us is not None else ""
        lines.append(f"  last run {sink.last_run}: {sink.last_state}{ended}")
    lines.append(f"  last error: {one_line(sink.last_error) or 'none'}")
    return "\n".join(lines)


def _next(sink: SinkOutlook) -> str:
    when = "" if sink.next_at_us is None else f", at {formatting.instant(sink.next_at_us)}"
    return (sink.schedule or "not known") + when


def _when(timestamp: int, found: Explanation) -> str:
    return formatting.instant(timestamp * 1_000_000 // found.per_second)


def _span(units: int, found: Explanation) -> str:
    return formatting.duration(units / found.per_second)
