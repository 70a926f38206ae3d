"""State of a reader: single reads, the jobs that serve them, its queries to storage and their responses (*pure*).

Each miss creates several of these objects, so they are msgspec's structs, which are created in C.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import accumulate

from msgspec import Struct, field, structs

from ....errors import ProtocolError, TimeTierError, Unavailable
from ....infra.scripting.effects import Script
from ....infra.scripting.votes import Votes
from ....model.keys import MIN_TIMESTAMP
from ....model.messages import (
    DELTA,
    FORWARD,
    IN_QUARANTINE,
    POINT,
    RANGE,
    SAME,
    AskVersions,
    Ballot,
    Check,
    Checked,
    Known,
    LinkRef,
    Open,
    Versions,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ....model.timelines.deleted_spans import DeletedSpans
from ..pages.page import CachedPage, PageSlice, TimelineRows
from ..pages.runs import ColumnPart

_ALL = 1 << 31  # items: more than a range can have


class Moved(Unavailable):
    """The timeline belongs to another storage group by now."""


class Quarantined(Unavailable):
    """Too many replicas have the timeline in quarantine: no majority is left."""


class ColdGroupSilent(Unavailable):
    """A read needs a block of the `cold_group`, which has returned none for `silent_s`.

    Only the client knows how long its caller wants to wait, so it decides whether the group is down.
    """

    cold_group: int = -1
    silent_s: float = 0.0


class PageAnswer(Struct):
    """Newest items of one timeline at `version`."""

    version: int
    items: PageSlice


class ItemAnswer(Struct):
    """One item at timeline version `version`: `packed`, b"" if there is none."""

    version: int
    packed: bytes = b""


class PartAnswer(Struct):
    """A part of one timeline, as a page."""

    page: CachedPage


class Read(Struct, eq=False):
    """One request. `deadline`: monotonic seconds. `answer` is set once, by the reader.

    `key`: for an item (`limit` = 0) its key; for a page the item key before which it starts (b"" = the newest).
    `part`: if not 0, return a `PartAnswer`; beyond `limit` it includes items that are already available, up to `part`
    in all. `in_part`: read no blocks, even if the answer then has fewer than `limit` items.

    `after`: only for parts, the least item key wanted. `oldest`: return the oldest items from that key on, not the
    newest; the answer may have fewer than `limit` even if more exist. `searches_until`: until this time, such a
    read goes on past ranges without items, so that its answer is empty only at the end of its span.

    `in_columns`: a part that is too long for the cache may come as a `ColumnPart`.

    `waits_for`: the reason that its caller gets if the deadline passes before there is an answer.
    """

    timeline: bytes
    key: bytes
    limit: int
    deadline: float
    max_bytes: int = 0  # limit of a page, packed
    answer: PageAnswer | ItemAnswer | PartAnswer | ColumnPart | TimeTierError | None = None
    ticket: object = None  # the `Ticket` that waits for it
    wanted: Callable[[], bool] = lambda: True  # whether its caller still waits
    part: int = 0
    in_part: bool = False
    after: bytes = b""
    oldest: bool = False
    waits_for: str = ""
    searches_until: float = 0.0
    in_columns: bool = False

    def is_covered_by(self, page: CachedPage) -> bool:
        """Return whether a page has everything that the read needs."""
        if not self.limit:
            return page.contains(self.key)
        if self.oldest:
            return page.low <= self.after and not page.high
        if self.after >= page.low and not page.high:
            return True
        return page.covers(self.key, self.limit)

    def goes_beyond(self, page: CachedPage) -> bool:
        """Return whether the span of a read of the oldest items begins in a page, and ends above it."""
        return page.contains(self.after) and bool(page.high) and (not self.key or page.high < self.key)

    def part_of(self, page: CachedPage) -> CachedPage:
        """Return the part of a page that the read wants."""
        if self.oldest:
            return page.oldest_part(self.after, self.part, self.max_bytes, self.key)
        return page.part(self.key, self.part, self.max_bytes, self.after)

    @property
    def need(self) -> int:
        """Number of items for which blocks are read."""
        return 0 if self.in_part else self.limit


class ReadJob(Struct):
    """A script, and the reads that wait for it (none for a probe). `heavy`: it holds blocks, or a large response."""

    script: Script[StepResult]
    reads: list[Read]
    heavy: bool = False


class StepResult(Struct):
    """Result of a script: the reads in `done` have an answer, the others continue in `then`."""

    done: list[Read] = field(default_factory=list)
    then: list[ReadJob] = field(default_factory=list)


ReadScript = Script[StepResult]


class Row(Struct, frozen=True):
    """One row of a `Check`: a request for one timeline.

    `limit`: number of items requested. `need`: number of items that reads wait for, which justifies reading cold
    blocks. `stop`: other end of the range, b"" if it has none.
    """

    want: int
    bound: bytes
    limit: int
    need: int
    stop: bytes = b""

    @property
    def before(self) -> bytes:
        """The key below which a range or a point lies, b"" for none."""
        return self.bound + b"\x00" if self.want == POINT else self.bound

    def span(self, reached: bytes) -> tuple[bytes, bytes]:
        """Return the range [low, high) of a response. `reached`: how far it is complete (see `Checked.floors`)."""
        if self.want == FORWARD:
            return self.bound, reached
        return reached, self.bound if self.want == RANGE else b""


class RowAnswer(Struct):
    """The response to one row; all rows of one timeline are from one instant of one replica."""

    payload: int
    rows: TimelineRows
    wiped: int
    horizon: int
    floor: bytes
    refs: list[LinkRef] = field(default_factory=list)
    deleted_spans: DeletedSpans = ()


class TimelineRead(Struct, eq=False):
    """One timeline in a strong read (a *slot*), with the reads that share the result.

    `page`: the reader's page of the timeline. `data`: the responses to `rows`, at `data_version`. `horizon`: the
    greatest that any replica has reported; each counted vote reported it, or was requested later. `horizon_hashes`: by
    node, the `Same.horizon_hash` at which it reported its horizon. `failed`: nodes that gave no valid response to this
    read. `absent`: nodes that have no vote about the timeline. `is_foreign`: one of them says that it does not serve
    it. `quarantines`: those that have it in quarantine. `check_at`, `ask_at`, `known`: which nodes the next round asks,
    and for what.
    """

    timeline: bytes
    order: list[str]
    page: CachedPage | None
    reads: list[Read]
    votes: Votes
    priority: int = 0  # the timeline's `priority_index`
    generation: int = 0  # generation of `Incarnations` when its votes began
    rows: list[Row] = field(default_factory=list)
    proven: int = -1  # a version that a settled Prepare has proven, and at which node
    proven_at: str = ""
    first_proven: int = -1  # the first version that `votes` have proven
    data: list[RowAnswer] | None = None
    data_version: int = -1
    data_from: str = ""
    horizon: int = MIN_TIMESTAMP
    horizon_round: int = 0  # round in which it was first reported
    horizons_differ: bool = False  # between the replicas that have responded
    horizon_hashes: dict[str, int] = field(default_factory=dict)
    failed: set[str] = field(default_factory=set)
    absent: set[str] = field(default_factory=set)
    is_foreign: bool = False
    quarantines: tuple[str, ...] = ()
    why: str = ""
    tried: set[tuple[str, int]] = field(default_factory=set)  # which node was asked for data of which version
    rounds: int = 0
    settles: int = 0
    restarts: int = 0
    linkers: frozenset[str] = frozenset()  # nodes whose links have led to these
    waited: bool = False  # all replicas were asked again after a pause, since the last settle
    alone: bool = False  # its response may be too large to share a message
    began: float = 0.0  # before its first request
    is_look_up: bool = False  # one of many that begin below the newest item, and have no page: see `newest_rows.py`
    is_short: bool = False  # it asks for no more items than its reads want
    check_at: str | None = None
    known: tuple[int, Ballot] | None = None
    ask_at: list[str] = field(default_factory=list)

    @property
    def have(self) -> int:
        """Version of the page, or -1 without one."""
        return -1 if self.page is None else self.page.version

    def plan_rows(self, page_items: int, *, fetch_page: bool) -> None:
        """Decide what to request: the delta of the page, and ranges that the page does not cover; each once.

        `fetch_page`: get the newest page even if no read needs it.
        """
        page = self.page
        if self.is_short:
            page_items = 1
        if len(self.reads) == 1 and (row := _sole_row(self.reads[0], page, page_items, fetch_page)):
            self.rows = [row]
            return
        rows: dict[tuple[int, bytes], Row] = {}
        from_newest = [read for read in self.reads if not read.key and not read.oldest]
        newest = max([read.limit for read in from_newest], default=0)
        need = max([read.need for read in from_newest], default=0)
        if page is not None:
            rows[DELTA, page.high] = Row(DELTA, page.high, max(newest, page_items), need)
        elif fetch_page or newest:
            stop = min([read.after for read in from_newest], default=b"")
            rows[RANGE, b""] = Row(RANGE, b"", max(newest, page_items), need, stop)
        for read in self.reads:
            if not read.limit:
                # An item that is older than a page which is being fetched takes a second round.
                if not (fetch_page if page is None else page.contains(read.key)):
                    rows[POINT, read.key] = Row(POINT, read.key, 1, 1)
                continue
            bound, limit = read.key, read.limit
            if page is not None and read.is_covered_by(page):
                continue
            if read.oldest:
                start = page.high if page is not None and read.goes_beyond(page) else read.after
                rows[FORWARD, start] = Row(FORWARD, start, read.limit, _ALL, bound)
                continue
            if page is not None:
                below_high = not page.high or (bound and bound <= page.high)
                if below_high and page.low and (not bound or bound >= page.low):
                    bound = page.low  # the piece that extends the page
                    if read.key and len(page) >= 2 * limit and not (page.high or read.part):
                        # Who has gone back twice is likely to go on. `need` stays, so no further block is read.
                        limit = max(limit, page_items)
            known = rows.get((RANGE, bound))
            if known is None:
                rows[RANGE, bound] = Row(RANGE, bound, limit, read.need, read.after)
            elif known.limit < limit or known.need < read.need or known.stop > read.after:
                limit, need = max(known.limit, limit), max(known.need, read.need)
                rows[RANGE, bound] = Row(RANGE, bound, limit, need, min(known.stop, read.after))
        self.rows = list(rows.values())

    def halve(self) -> bool:
        """Reduce the limit of each row after a response was too large. Return False if that is impossible."""
        if all(row.limit <= 1 for row in self.rows):
            return False
        self.rows = [structs.replace(row, limit=max(1, row.limit // 4)) for row in self.rows]
        return True


def _sole_row(read: Read, page: CachedPage | None, page_items: int, fetch_page: bool) -> Row | None:
    """Return what `plan_rows` requests for the usual reads, of an item or the newest page; None for any other."""
    limit = read.limit
    if not limit:
        if page is None:
            return Row(RANGE, b"", page_items, 0) if fetch_page else Row(POINT, read.key, 1, 1)
        return Row(DELTA, page.high, page_items, 0) if page.contains(read.key) else None
    if read.key or read.part or read.in_part or read.after or read.oldest:
        return None
    if page is None:
        return Row(RANGE, b"", max(limit, page_items), limit)
    return Row(DELTA, page.high, max(limit, page_items), limit) if page.covers(b"", limit) else None


class Outgoing(Struct):
    """The slots to request from one node in one round: with a `Check`, or for their versions only."""

    checks: list[TimelineRead] = field(default_factory=list)
    asks: list[TimelineRead] = field(default_factory=list)

    def check(self) -> Check:
        """Return the message for `checks`."""
        timelines, have, bounds, limits, stops = [], [], [], [], []
        wants = bytearray()
        known: list[Known] = []
        for slot in self.checks:
            if slot.known is not None:
                known.append(Known(len(wants), *slot.known))
            for row in slot.rows:
                timelines.append(slot.timeline)
                have.append(slot.have if row.want == DELTA else -1)
                wants.append(row.want)
                bounds.append(row.bound)
                limits.append(row.limit)
                stops.append(row.stop)
        return Check(
            timelines, pack_i64(have), bytes(wants), bounds, pack_u32(limits), known, stops if any(stops) else []
        )

    def ask(self) -> AskVersions:
        """Return the message for `asks`."""
        return AskVersions([slot.timeline for slot in self.asks])


def take_versions(node: str, answer: Versions, slots: list[TimelineRead]) -> None:
    """Record a node's response to `AskVersions`. Raises ProtocolError, before anything is recorded."""
    chosen = unpack_i64(answer.chosen)
    if len(chosen) != len(slots):
        raise ProtocolError(f"{node} returned {len(chosen)} versions for {len(slots)} timelines")
    opens = _opens(node, answer.opens, len(slots))
    horizons, unsure = unpack_i64(answer.horizons), set(unpack_u32(answer.unsure))
    if len(horizons) not in (0, len(slots)):
        raise ProtocolError(f"{node} returned {len(horizons)} horizons for {len(slots)} timelines")
    for index, slot in enumerate(slots):
        sure = chosen[index] if index not in unsure else -1
        slot.is_foreign |= chosen[index] == -1
        _vote(node, slot, sure, opens.get(index), horizons[index] if horizons else MIN_TIMESTAMP, answer.horizon_hash)


def take_checked(node: str, answer: Checked, slots: list[TimelineRead]) -> None:
    """Record a node's response to `Check`. Raises ProtocolError, before anything is recorded."""
    firsts = list(accumulate([len(slot.rows) for slot in slots], initial=0))
    chosen = unpack_i64(answer.chosen)
    opens = _opens(node, answer.opens, firsts[-1])
    answers = _row_answers(node, answer, firsts[-1])
    for slot, first in zip(slots, firsts, strict=False):
        for index, row in enumerate(slot.rows, first):
            _check_row(node, slot, row, answers[index], chosen[index], chosen[first])
    for slot, first, end in zip(slots, firsts, firsts[1:], strict=False):
        # One of several replicas may only be behind its links. A lone one is never sent `AskVersions`, which tells.
        slot.is_foreign |= chosen[first] == -1 and len(slot.order) == 1
        _vote(node, slot, chosen[first], opens.get(first), answers[first].horizon, answer.horizon_hash)
        if chosen[first] > slot.data_version:
            slot.data_version, slot.data_from = chosen[first], node
            slot.data = answers[first:end]


def _vote(node: str, slot: TimelineRead, chosen: int, ballot: Ballot | None, horizon: int, horizon_hash: int) -> None:
    if chosen < 0:
        slot.failed.add(node)
        slot.absent.add(node)
        slot.why = f"{node} does not serve this timeline"
        if chosen == IN_QUARANTINE and node not in slot.quarantines:
            slot.quarantines += (node,)
    else:
        if slot.failed or slot.absent:
            slot.failed.discard(node)
            slot.absent.discard(node)
        if horizon != slot.horizon and slot.horizon_hashes:
            slot.horizons_differ = True
        slot.horizon_hashes[node] = horizon_hash
        if horizon != slot.horizon and not _is_of_horizon(slot, horizon):
            return
        slot.votes.add(node, chosen, ballot)


def _is_of_horizon(slot: TimelineRead, horizon: int) -> bool:
    """Return whether a vote counts whose horizon differs from the greatest one so far.

    If the votes of a majority are older than a horizon, their version may be outdated too: then a reader would see
    items as expired at a version that was superseded before they expired. So a vote counts only if it reports the
    horizon, or was requested after the horizon was known.
    """
    if horizon > slot.horizon:
        slot.votes.answers.clear()
        slot.first_proven = -1
        slot.horizon, slot.horizon_round = horizon, slot.rounds
        return True
    return slot.rounds > slot.horizon_round


def _opens(node: str, opens: list[Open], rows: int) -> dict[int, Ballot]:
    if opens and not all(0 <= item.index < rows for item in opens):
        raise ProtocolError(f"{node} returned an open entry with an invalid index")
    return {item.index: item.ballot for item in opens}


def _row_answers(node: str, answer: Checked, total: int) -> list[RowAnswer]:
    """Convert the columns of a response to rows. Raises ProtocolError if their lengths don't match."""
    counts = unpack_u32(answer.counts)
    wiped, horizons = unpack_i64(answer.wiped), unpack_i64(answer.horizons)
    versions, written = unpack_i64(answer.versions), unpack_i64(answer.written)
    per_row = {
        len(counts),
        len(wiped),
        len(horizons),
        len(answer.payloads),
        len(answer.floors),
        len(answer.chosen) // 8,
    }
    per_item = {sum(counts), len(answer.kinds), len(answer.keys), len(answer.values), len(versions), len(written)}
    if per_row != {total} or len(per_item) != 1:
        raise ProtocolError(f"columns of a response of {node} differ in length: {per_row} for {total}, {per_item}")
    if not all(0 <= part.index < total for parts in (answer.links, answer.erased) for part in parts):
        raise ProtocolError(f"{node} returned links or deleted spans with an invalid index")
    ends = list(accumulate(counts))
    keys, kinds, values = answer.keys, answer.kinds, answer.values
    items = [
        TimelineRows(keys[part], kinds[part], values[part], versions[part], written[part])
        for part in map(slice, [0, *ends], ends)
    ]
    rows = list(map(RowAnswer, answer.payloads, items, wiped, horizons, answer.floors))
    for links in answer.links:
        rows[links.index].refs = links.refs
    for erased in answer.erased:
        rows[erased.index].deleted_spans = erased.deleted_spans
    return rows


_ALLOWED = {DELTA: (SAME, DELTA, RANGE), RANGE: (RANGE,), FORWARD: (FORWARD,), POINT: (POINT,)}


def _check_row(node: str, slot: TimelineRead, row: Row, answer: RowAnswer, chosen: int, first_chosen: int) -> None:
    """Raise ProtocolError if a response does not match the request."""
    wrong = ""
    if answer.payload not in _ALLOWED[row.want] and chosen >= 0:
        wrong = f"payload {answer.payload} in response to want {row.want}"
    elif chosen != first_chosen:
        wrong = "it has rows of one timeline at two versions"
    elif answer.payload == SAME and chosen != slot.have:
        wrong = f"`same` at version {chosen}, but version {slot.have} was requested"
    elif row.bound and (
        answer.floor >= row.bound if row.want == RANGE else row.want == FORWARD and b"" < answer.floor <= row.bound
    ):
        wrong = "its range is empty"
    if wrong:
        raise ProtocolError(f"{node} returned an invalid response: {wrong}")
