"""Explains the state of a timeline, and where its items are. *Pure* (a script, see `effects.py`).

All replicas of the storage group are asked in parallel for the state of the timeline and for its rows at the instant in
question; the most advanced one then reports windows and cold links. Cold nodes are asked for one byte of each file,
which shows whether it exists and on which disk, and for the whole blocks that may hold the items, which are checked.
Blocks that may hold deleted rows are read from one node (`explain_erasure.py`). So is all that is in an object store.
Nothing is changed, except that a damaged block joins the repair queue of its node, as with any read.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import google_crc32c

from ...base.support.majority import is_majority
from ...errors import Corrupt, InvalidRequest, Unavailable
from ...infra.object_stores.store import STORE_REASON, group_folder
from ...infra.scripting.bucket_ownership import despite_moves
from ...infra.scripting.effects import CallFailed, Script, reason_of
from ...infra.scripting.replicas import NotServed, Query, Timeouts, ask_any, call_each
from ...infra.scripting.view import View
from ...infra.scripting.votes import PROVEN, Verdict, Votes
from ...model.blocks.block import DecodedBlock, decode_block
from ...model.keys import MIN_TIMESTAMP, bucket_of, item_key, owner_text, timeline_key, timestamp_floor
from ...model.messages import (
    COUNTS,
    NO_BALLOT,
    NO_ROWS,
    ROWS,
    AskTimeline,
    BlockBytes,
    BlockInfo,
    BlockRead,
    Failure,
    FilePiece,
    FileRead,
    LinkInfo,
    Message,
    TimelineInfo,
    WindowInfo,
)
from ...model.timelines.deleted_spans import DeletedSpan
from ...model.timelines.heads import length_of
from .explain_erasure import hidden_in_blocks, newer_rows, rounds_so_far
from .explain_items import ColdRow, item_view
from .explanation import (
    AGREES,
    DAMAGED,
    INTACT,
    LAGS,
    MISSING,
    NO_ANSWER,
    PRESENT,
    BlockView,
    CopyView,
    ErasureView,
    Explanation,
    ItemView,
    LinkView,
    ReplicaView,
    SpanView,
    WindowView,
)

MAX_FILES = 64  # files that cold nodes are asked about, newest windows first
MAX_ITEM_BLOCKS = 16  # blocks that are read for the items of one instant
MAX_ANSWERS = 500  # responses about the rows of one timeline; they cover 10 million rows
_TIMEOUTS = Timeouts(10.0, quiet_s=1.0)  # a node that does not answer a ping is given up after twice as long
_LOOK = Timeouts(3.0, quiet_s=1.0)  # for one byte of an object: if a store hangs, the dashboard must show the rest
_ATTEMPTS = 8  # while the timeline moves to another storage group, in all about two seconds
_MISSING = "missing"  # `reason` of a cold node's Corrupt


@dataclass(slots=True)
class _ReplicaReports:
    """The replicas' reports. `group`: theirs. `best`: the first of the most advanced replicas."""

    group: int
    order: list[str]
    facts: dict[str, TimelineInfo]
    reasons: dict[str, str]
    verdict: Verdict
    best: str


@dataclass(slots=True)
class _ColdReads:
    """Copies of the blocks that were read for the items, and the owner's rows in them."""

    copies: dict[tuple[str, int], list[CopyView]] = field(default_factory=dict)
    rows: list[ColdRow] = field(default_factory=list)
    unread: list[BlockInfo] = field(default_factory=list)
    silent: dict[str, Message | CallFailed] = field(default_factory=dict)  # node or store failed: not asked again

    def ask(
        self, nodes: Sequence[str], message: Message, timeouts: Timeouts = _TIMEOUTS
    ) -> Script[list[Message | CallFailed]]:
        """Return the responses of cold nodes to one request, in the order of `nodes`."""
        by_node = yield from call_each([node for node in nodes if node not in self.silent], message, timeouts)
        self.silent |= {node: answer for node, answer in by_node.items() if _is_silence(answer)}
        return [by_node[node] if node in by_node else self.silent[node] for node in nodes]

    def ask_copies(self, nodes: Sequence[str], url: str, message: Message) -> Script[dict[str, Message | CallFailed]]:
        """Return a response for each copy, by node. `url`: of an object store, which has one copy; "" for disks."""
        if not url:
            return dict(zip(nodes, (yield from self.ask(nodes, message)), strict=True))
        failed: dict[str, Message | CallFailed] = {}
        for node in nodes:
            (answer,) = yield from self.ask([node], message, _LOOK if isinstance(message, FileRead) else _TIMEOUTS)
            if not isinstance(answer, Failure | CallFailed) or getattr(answer, "kind", "") == Corrupt.__name__:
                return {node: answer}
            if not failed or isinstance(answer, Failure):  # a node's reason says more than a time-out
                failed = {node: answer}
        return failed


def _is_silence(answer: Message | CallFailed) -> bool:
    return (
        answer.fields.get("reason") == STORE_REASON if isinstance(answer, Failure) else isinstance(answer, CallFailed)
    )


def _folder_of(view: View, group: int) -> str:
    """Return the URL of a cold group's files; "" if they are on disks."""
    prefix = view.routing.topology.prefix_of(group)
    return "" if prefix is None else f"{prefix.url}/{group_folder(group)}"


def explain(
    view: View, table: str, owner: bytes, timestamp: int | None, item_id: bytes | None, *, now_us: int
) -> Script[Explanation]:
    """Explain the timeline of an owner, and its items at `timestamp` (those of all ids if `item_id` is None).

    `now_us`: microseconds since 1970. Raises InvalidRequest for an unknown table, or an owner without any writes;
    Unavailable if no replica of the timeline's group responds.
    """
    return despite_moves(view, lambda: _explain(view, table, owner, timestamp, item_id, now_us), _ATTEMPTS, NotServed)


def _explain(
    view: View, table: str, owner: bytes, timestamp: int | None, item_id: bytes | None, now_us: int
) -> Script[Explanation]:
    policy = view.routing.policy(table)
    timeline = timeline_key(table.encode(), owner, view.routing.topology.buckets)
    low, high = (b"", b"") if timestamp is None else _bounds(timestamp, item_id)
    reports = yield from _ask_replicas(view, timeline, policy.window, low, high)
    best = reports.facts[reports.best]
    windows, links, left_out, is_truncated = yield from _counts(view, timeline, policy.window, reports)
    if not best.chosen and reports.verdict.state == PROVEN and reports.verdict.version == 0 and not links:
        bucket = bucket_of(timeline)
        raise InvalidRequest(
            f"owner {owner_text(owner)} has no timeline in table {table!r}: nothing was ever written (bucket {bucket}, "
            f"storage group {reports.group}); check table and owner"
        )
    cold = _ColdReads()
    if timestamp is not None:
        yield from _read_blocks(view, timeline, owner, best.links, low, high, cold)
    yield from _find_files(view, timeline, links, cold)
    items: list[ItemView] = []
    if timestamp is not None:
        for key in _keys_of(best, cold, low, item_id):
            blocks = [
                (block, cold.copies.get((block.file, block.offset), []))
                for link in best.links
                for block in link.blocks
                if block.low <= key < block.high
            ]
            items.append(
                item_view(key, reports.facts, reports.best, cold.rows, blocks, policy, now_us, bool(cold.unread))
            )
    to_erase = yield from _to_erase(view, timeline, reports, windows, links, cold)
    return Explanation(
        table=table,
        owner=owner,
        asked_at_us=now_us,
        bucket=bucket_of(timeline),
        storage_group=reports.group,
        cold_group=view.routing.cold_group_of(bucket_of(timeline)),
        version=reports.verdict.version if reports.verdict.state == PROVEN else best.chosen,
        proven=reports.verdict.state == PROVEN,
        open_entry=_open_entry(reports),
        wiped_version=best.wiped,
        horizon=None if best.horizon == MIN_TIMESTAMP else best.horizon,
        per_second=policy.per_second,
        cold_after=policy.cold_after,
        window=policy.window,
        retention=policy.retention,
        replicas=[_replica_view(node, reports, timestamp is not None) for node in reports.order],
        cache_nodes=view.routing.cache_order(timeline),
        windows=[_window_view(window) for window in windows],
        windows_left_out=is_truncated,
        links=[_link_view(link, best.horizon, cold) for link in links],
        links_left_out=left_out,
        items=items,
        deleted_spans=[
            _span_view(deleted_span) for deleted_span in best.deleted_spans if not deleted_span.is_beyond_items
        ],
        to_erase=replace(to_erase, unread_blocks=to_erase.unread_blocks + left_out),
    )


def _to_erase(
    view: View,
    timeline: bytes,
    reports: _ReplicaReports,
    windows: Sequence[WindowInfo],
    links: Sequence[LinkInfo],
    cold: _ColdReads,
) -> Script[ErasureView]:
    def read(link: LinkInfo, block: BlockInfo) -> Script[DecodedBlock | None]:
        for node in view.routing.cold_order(bucket_of(timeline), link.window_start, link.cold_group):
            (answer,) = yield from cold.ask([node], BlockRead(block.file, block.offset, block.length, block.crc))
            if isinstance(answer, BlockBytes) and _copy_read(node, block, answer).state == INTACT:
                return decode_block(answer.data, link.format)
        return None

    newer = (yield from newer_rows(reports.best, timeline)) if windows and links else {}
    found = yield from hidden_in_blocks(timeline, reports.facts[reports.best], links, newer, read)
    rounds = yield from rounds_so_far(view, list(reports.reasons))
    return replace(
        found,
        storage_rows=sum(window.hidden for window in windows),
        erased_before_us=rounds.erased_us or None,
        within_s=rounds.within_s or None,
    )


def _span_view(deleted_span: DeletedSpan) -> SpanView:
    first, last = deleted_span.instants
    return SpanView(first if deleted_span.low else None, last if deleted_span.high else None, deleted_span.version)


def _bounds(timestamp: int, item_id: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of an instant's item keys: low <= key < high."""
    if item_id is None:
        return timestamp_floor(timestamp), timestamp_floor(timestamp + 1)
    key = item_key(timestamp, item_id)
    return key, key + b"\xff"


# ---------------------------------------------------------------- storage nodes


def _ask_replicas(view: View, timeline: bytes, window: int, low: bytes, high: bytes) -> Script[_ReplicaReports]:
    """Ask all replicas of the group. Raises Unavailable if none responds."""
    group, order = view.routing.storage_group_of(bucket_of(timeline)), view.routing.storage_order(timeline)
    message = AskTimeline(timeline, window, ROWS if high else NO_ROWS, low, high)
    answers = yield from call_each(order, message, _TIMEOUTS)
    facts = {node: answer for node, answer in answers.items() if isinstance(answer, TimelineInfo)}
    reasons = {node: reason_of(answer) for node, answer in answers.items() if node not in facts}
    votes = Votes(len(order))
    for node, its in facts.items():
        votes.add(node, its.chosen, its.open if its.open != NO_BALLOT else None)
    refusals = sum(isinstance(answer, Failure) for answer in answers.values())
    if not facts or is_majority(refusals, len(order)):
        details = "; ".join(f"{node}: {reason}" for node, reason in reasons.items())
        kind = NotServed if refusals else Unavailable
        raise kind(f"no replica of the timeline's storage group answers ({details})")
    best = max(facts, key=lambda node: (facts[node].chosen, facts[node].system_version))
    return _ReplicaReports(group, order, facts, reasons, votes.verdict(), best)


def _counts(
    view: View, timeline: bytes, window: int, reports: _ReplicaReports
) -> Script[tuple[list[WindowInfo], list[LinkInfo], int, bool]]:
    """Count rows by window and list links, on the most advanced replica that keeps responding.

    Returns (windows, links, number of links left out, whether windows are missing). Raises Unavailable.
    """

    def count(view: View, node: str) -> Script[tuple[list[WindowInfo], list[LinkInfo], int, bool]]:
        windows: list[WindowInfo] = []
        pages: list[TimelineInfo] = []
        low = b""
        for _ in range(MAX_ANSWERS):
            answer = yield from Query(AskTimeline(timeline, window, COUNTS, low), TimelineInfo, _TIMEOUTS)(view, node)
            pages.append(answer)
            _append(windows, answer.windows)
            if not answer.next:
                break
            if answer.next <= low:
                raise Unavailable(f"{node}: its responses make no progress")
            low = answer.next
        return windows, pages[0].links, pages[0].links_left_out, bool(answer.next)

    try:
        return (yield from ask_any(view, sorted(reports.facts, key=lambda node: node != reports.best), count))
    except Unavailable as error:
        raise NotServed(f"the rows of the timeline can't be counted: {error.message}") from None


def _append(windows: list[WindowInfo], more: Sequence[WindowInfo]) -> None:
    """Append the windows of the next response; its first one may continue the last one."""
    for window in more:
        if windows and windows[-1].start == window.start:
            last = windows[-1]
            last.items += window.items
            last.tombstones += window.tombstones
            last.hidden += window.hidden
            last.nbytes += window.nbytes
            last.newest = window.newest
            last.first_written = min(last.first_written, window.first_written)
            last.last_written = max(last.last_written, window.last_written)
        else:
            windows.append(window)


def _open_entry(reports: _ReplicaReports) -> int | None:
    """Return an entry after the proven version that some replica has accepted."""
    verdict = reports.verdict
    known = verdict.version if verdict.state == PROVEN else reports.facts[reports.best].chosen
    opened = [facts.chosen + 1 for facts in reports.facts.values() if facts.open != NO_BALLOT]
    return max((entry for entry in opened if entry > known), default=None)


def _replica_view(node: str, reports: _ReplicaReports, with_rows: bool) -> ReplicaView:
    facts = reports.facts.get(node)
    if facts is None:
        return ReplicaView(node, NO_ANSWER, None, False, None, reports.reasons[node])
    known = reports.verdict.version if reports.verdict.state == PROVEN else reports.facts[reports.best].chosen
    is_open = facts.open != NO_BALLOT
    rows = len(facts.rows) if with_rows else None
    if facts.chosen >= known:
        return ReplicaView(node, AGREES, facts.chosen, is_open, rows, "")
    if is_open and facts.chosen + 1 == known:
        return ReplicaView(
            node, AGREES, facts.chosen, is_open, rows, f"has entry {known}, does not know yet that it is chosen"
        )
    return ReplicaView(node, LAGS, facts.chosen, is_open, rows, f"{known - facts.chosen} entries behind")


def _window_view(window: WindowInfo) -> WindowView:
    return WindowView(
        window.start,
        window.end,
        window.items,
        window.tombstones,
        window.hidden,
        window.nbytes,
        window.oldest,
        window.newest,
        window.first_written,
        window.last_written,
    )


# ---------------------------------------------------------------- cold nodes


def _read_blocks(
    view: View, timeline: bytes, owner: bytes, links: Sequence[LinkInfo], low: bytes, high: bytes, cold: _ColdReads
) -> Script[None]:
    """Read the blocks that may hold items between the bounds, each copy of them."""
    wanted = [
        (link, block) for link in links for block in link.blocks if block.low < high and (not low or block.high > low)
    ]
    for link, block in wanted[:MAX_ITEM_BLOCKS]:
        nodes = view.routing.cold_order(bucket_of(timeline), link.window_start, link.cold_group)
        message = BlockRead(block.file, block.offset, block.length, block.crc)
        url = _folder_of(view, view.routing.cold_group_with(bucket_of(timeline), link.cold_group))
        answers = yield from cold.ask_copies(nodes, url, message)
        decoded: DecodedBlock | None = None
        copies = []
        for node, answer in answers.items():
            copy = replace(_copy_read(node, block, answer), url=url)
            copies.append(copy)
            if copy.state == INTACT and decoded is None and isinstance(answer, BlockBytes):
                decoded = decode_block(answer.data, link.format)
        cold.copies[block.file, block.offset] = copies
        if decoded is None:
            cold.unread.append(block)
            continue
        keys, values, versions, written = decoded.rows_of(owner, low, high)
        cold.rows += [
            ColdRow(key, version, written_us, length_of(value), f"{block.file} at {block.offset}")
            for key, value, version, written_us in zip(keys, values, versions, written, strict=True)
        ]
    cold.unread += [block for _, block in wanted[MAX_ITEM_BLOCKS:]]


def _copy_read(node: str, block: BlockInfo, answer: Message | CallFailed) -> CopyView:
    """Return the state of a copy whose bytes were requested."""
    if isinstance(answer, BlockBytes):
        if len(answer.data) == block.length and google_crc32c.value(answer.data) == block.crc:
            return CopyView(node, INTACT, None, "")
        return CopyView(node, DAMAGED, None, "the bytes received have a wrong checksum")
    if isinstance(answer, Failure) and answer.kind == Corrupt.__name__:
        state = MISSING if answer.fields.get("reason") == _MISSING else DAMAGED
        return CopyView(node, state, None, answer.message)
    return CopyView(node, NO_ANSWER, None, reason_of(answer))


def _find_files(view: View, timeline: bytes, links: Sequence[LinkInfo], cold: _ColdReads) -> Script[None]:
    """Ask whether each copy of each file exists, and on which disk."""
    topology = view.routing.topology
    blocks = [block for link in links for block in link.blocks]
    groups = {block.file: link.cold_group for link in links for block in link.blocks}
    found: dict[str, list[CopyView]] = {}
    for file, named in list(groups.items())[:MAX_FILES]:
        group = view.routing.cold_group_with(bucket_of(timeline), named)
        url = _folder_of(view, group)
        answers = yield from cold.ask_copies(topology.cold_nodes(group), url, FileRead(file, 0, 1))
        found[file] = [_copy_found(node, answer, url) for node, answer in answers.items()]
    for block in blocks:
        if block.file not in found:
            continue
        place = block.file, block.offset
        disks = {copy.node: copy.disk for copy in found[block.file]}
        read = cold.copies.get(place)
        cold.copies[place] = found[block.file] if read is None else [replace(c, disk=disks.get(c.node)) for c in read]


def _copy_found(node: str, answer: Message | CallFailed, url: str) -> CopyView:
    """Return the state of a copy of a file of which one byte was requested."""
    if isinstance(answer, FilePiece):
        return CopyView(node, PRESENT, None if url else answer.disk, "", url)
    if isinstance(answer, Failure) and answer.kind == Corrupt.__name__:
        return CopyView(node, MISSING, None, answer.message, url)
    return CopyView(node, NO_ANSWER, None, reason_of(answer), url)


def _link_view(link: LinkInfo, horizon: int, cold: _ColdReads) -> LinkView:
    blocks = [
        BlockView(b.file, b.offset, b.length, b.crc, b.rows, cold.copies.get((b.file, b.offset), []))
        for b in link.blocks
    ]
    return LinkView(
        link.window_start,
        link.window_end,
        link.generation,
        link.run,
        link.rows,
        link.raw_bytes,
        link.window_end > horizon,
        max((version for version, _, _ in link.rules), default=0),
        blocks,
    )


def _keys_of(best: TimelineInfo, cold: _ColdReads, low: bytes, item_id: bytes | None) -> list[bytes]:
    """Return the keys of the existing items; if there are none, the key requested, or that of an item without an id."""
    keys = sorted({row.key for row in best.rows} | {row.key for row in cold.rows})
    if keys:
        return keys
    return [low if item_id is not None else low + item_key(0)[8:]]
