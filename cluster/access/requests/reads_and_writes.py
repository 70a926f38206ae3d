"""Scripts that send a batch of reads or writes (see `effects.py`). *Pure*.

All three kinds of batch share the loop of `batch.py`. The rules for one request:

| response | read | write |
|---|---|---|
| OK | done | done |
| none, nor to a ping | next node at once | next node at once; the outcome is unknown if the node may have received it |
| none, but to pings | next node after a longer time-out | the same node once more, which merges the two |
| Unavailable, with a hint | next node at once; after the hint if the node is overloaded, or all gave one | the same |
| UNAVAILABLE | next node, after a pause | the same: this attempt was surely not applied |
| UNAVAILABLE, for a cold group that has been silent for the time-out | Unavailable | |
| UNKNOWN | next node, after a pause | next node, after a pause; the outcome is unknown |
| CONFLICT | | VersionConflict |
| STALE | | retry with the current version; next node if the outcome of an earlier attempt is unknown |
| FENCED | | OutdatedGuard; so is STALE for a guarded request, in place of the retry |
| MISPLACED | fetch the topology, retry after a pause | the same |
| INVALID | InvalidRequest | InvalidRequest, or OutcomeUnknown if the outcome of an earlier attempt is unknown |
| TOO_FAR_AHEAD, TOO_FAR_BEHIND, IN_THE_WAY | | like INVALID |
| EXPIRED | | like INVALID, but Expired |
| UNIT_CHANGED | | like INVALID once the client knows the new unit; until then like MISPLACED |
| FULL | | TooLarge: the timeline has too many deleted spans |
| TOO_MANY_KEYS | | TooLarge: the timeline remembers too many idempotency keys |
| KEY_REUSED | | KeyReused |
| QUARANTINED | Unavailable | next node at once; ends as at the deadline when a majority has said so |
| UNCHANGED | | done; sent again, so that its id enters the log, if the outcome of an earlier attempt is unknown |
| DEFERRED | ends with `SEND_AGAIN`, so that the rest of the batch need not wait | |
| COUNTING | | the same node again, with a new time-out |
| CORRUPT | Corrupt: every copy is damaged | Corrupt if items to keep can't be counted; else like UNKNOWN |

Every attempt of a write carries the same request id and the same `seen`, and a store applies an id at most once: so
a write with an unknown outcome is simply sent again. Only STALE from a majority ends that: they have forgotten the time
of the first attempt. Then, and at the deadline, such a write ends as OutcomeUnknown; everything else as Unavailable.
The store remembers the ids of requests with an idempotency key for longer: see `keyed_writes.py`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, TypeVar

from ...base.node_names import tier_of
from ...base.support.formatting import instant
from ...base.support.majority import is_majority
from ...errors import Corrupt, InvalidRequest, KeyReused, OutcomeUnknown, TimeTierError, TooLarge, Unavailable
from ...infra.scripting.effects import CallFailed, Script
from ...infra.scripting.health.outages import Outages, why_refused
from ...infra.scripting.replicas import Timeouts, call_each
from ...infra.scripting.view import View
from ...model.keys import bucket_of, main_table, split_item_key, split_timeline
from ...model.messages import (
    CONFLICT,
    CORRUPT,
    COUNTING,
    DEFERRED,
    ERASE,
    EXPIRED,
    FENCED,
    FULL,
    IN_THE_WAY,
    INVALID,
    KEY_REUSED,
    MISPLACED,
    OK,
    QUARANTINED,
    STALE,
    TOO_FAR_AHEAD,
    TOO_FAR_BEHIND,
    TOO_MANY_KEYS,
    UNAVAILABLE,
    UNCHANGED,
    UNIT_CHANGED,
    Damage,
    FoundItems,
    Message,
    Pages,
    ReadItems,
    ReadPages,
    SplitCall,
    StatusRequest,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from ...model.timelines.deleted_spans import MAX_DELETED_SPANS
from ...model.timelines.fences import NO_GUARD
from ...model.timelines.id_kinds import is_keyed
from .batch import (
    MAX_MESSAGE_BYTES,
    MAX_MESSAGE_ITEMS,
    RequestBatch,
    Response,
    call_wait_s,
    describe_timeline,
    version_conflict,
)
from .first_round import READ_SLACK_S, ask_first_choices, column_part, time_left_s
from .read_requests import (
    ITEM_SHAPE,
    PAGE_SHAPE,
    SEND_AGAIN,
    ItemResults,
    PageResults,
    ReadQueries,
    ReadQuery,
    ReadResults,
    ReadShape,
    item_results,
    page_results,
    with_deferred,
)
from .table_unit import changed_unit
from .time_limits import TimeLimits, expiry, max_ahead, max_behind
from .write_requests import (
    OutdatedGuard,
    PlainPuts,
    UnsureConflict,
    WriteRequest,
    bytes_in,
    mutations_in,
    options_in,
    picked,
    timelines_in,
)

__all__ = ["WriteRequest", "query_status", "read_items", "read_pages", "write"]

T = TypeVar("T")

_FINAL = bytes((OK, DEFERRED))  # outcomes of reads
SHARED_FLUSH_ITEMS = 300  # larger calls gain nothing: there one piece is flushed while the next is worked on
SHARED_FLUSH_BYTES = 256 << 10
_STATUS_CALLS = 64  # concurrent status requests
_SLOW_BYTES_PER_S = 2 << 20  # minimum write speed: the time-out of a large request grows accordingly
_NOT_COUNTED = "counting the items to keep needs the storage group, and the cold tier for those that have sunk"


def write(
    view: View, requests: Sequence[WriteRequest], timeout_s: float, *, any_time: bool = False
) -> Script[list[int | TimeTierError]]:
    """Apply the requests, each atomically. Result per request: its version, or its error.

    Requests of one call to the same timeline are applied in any order. `any_time`: see `messages.Write`.
    """
    return WriteBatch(view, requests, timeout_s, any_time).run()


def write_with_doubt(
    view: View, request: WriteRequest, timeout_s: float, *, any_time: bool = False
) -> Script[tuple[int, bool]]:
    """Apply a request. Return its version, and whether another attempt may still be on its way. Raises its error."""
    batch = WriteBatch(view, [request], timeout_s, any_time)
    (outcome,) = yield from batch.run()
    if isinstance(outcome, TimeTierError):
        raise outcome
    return outcome, bool(batch.unknown)


def read_pages(
    view: View, requests: ReadQueries, timeout_s: float, *, own: bool = False, values: bool = True
) -> Script[PageResults]:
    """Read a page of each timeline: from the cache nodes, or from the storage nodes if no cache node responds.

    If its items are large, a page may be shorter than its limit even though `more` is set. `own`: see `ReadPages`.
    Without `values`, these are dropped from each response as it comes: all together could take gigabytes.
    """
    began, may_defer = view.now(), requests.may_defer
    responses: list[Response] = []
    if values and sum(requests.limits) <= MAX_MESSAGE_ITEMS:
        message = partial(_pages_message, view, requests, own, may_defer)
        responses = yield from ask_first_choices(view, requests.timelines, message, timeout_s)
    if responses and all(map(_settles_pages, responses)):
        results = _gathered(PAGE_SHAPE, len(requests), responses, page_results)
        view.remember_all(requests.timelines, results.versions)
        return results
    batch = _PageBatch(view, requests, time_left_s(view, responses, began, timeout_s), own, values)
    batch.may_defer = may_defer
    yield from batch.run(responses)
    return batch.columns()


def read_items(view: View, requests: ReadQueries, timeout_s: float, *, own: bool = False) -> Script[ItemResults]:
    """Read single items: from the cache nodes, or from the storage nodes if no cache node responds."""
    began, may_defer = view.now(), requests.may_defer
    responses: list[Response] = []
    if len(requests) <= MAX_MESSAGE_ITEMS:
        message = partial(_items_message, view, requests, own, may_defer)
        responses = yield from ask_first_choices(view, requests.timelines, message, timeout_s)
    if responses and all(map(_settles_items, responses)):
        return _gathered(ITEM_SHAPE, len(requests), responses, item_results)
    batch = ItemBatch(view, requests, time_left_s(view, responses, began, timeout_s), own)
    batch.may_defer = may_defer
    yield from batch.run(responses)
    return batch.columns()


def _settles_pages(response: Response) -> bool:
    """Return whether none of the response's reads needs another attempt in this batch."""
    answer: Any = response.answer
    return _has_all_pages(answer, len(response.indices)) and not answer.outcomes.strip(_FINAL) and _can_continue(answer)


def _settles_items(response: Response) -> bool:
    """Return whether none of the response's reads needs another attempt in this batch."""
    answer: Any = response.answer
    return _has_all_items(answer, len(response.indices)) and not answer.outcomes.strip(_FINAL)


def _gathered(
    shape: ReadShape[T], count: int, responses: list[Response], results_of: Callable[[Any], ReadResults[T]]
) -> ReadResults[T]:
    """Return the results of all `count` reads, from responses that settle them."""
    parts = []
    for response in responses:
        answer: Any = response.answer
        parts.append((response.indices, with_deferred(results_of(answer), answer.outcomes)))
    return parts[0][1] if len(parts) == 1 else shape.gathered(count, parts)


def _has_all_items(answer: Message | CallFailed, requests: int) -> bool:
    """Return whether a response has a result for each of the requested items."""
    return (
        isinstance(answer, FoundItems)
        and len(answer.outcomes) == len(answer.items) == requests
        and len(answer.timeline_versions) == 8 * requests
    )


def _has_all_pages(answer: Message | CallFailed, requests: int) -> bool:
    """Return whether a response has a result for each of the requested pages."""
    return (
        isinstance(answer, Pages)
        and len(answer.outcomes) == len(answer.items) == len(answer.more) == requests
        and len(answer.timeline_versions) == 8 * requests
    )


def _can_continue(answer: Pages) -> bool:
    """Return whether all pages with `more` have an item: an empty one has no position at which to continue."""
    return all(answer.items) or all(items for more, items in zip(answer.more, answer.items, strict=True) if more)


def _pages_message(
    view: View, queries: ReadQueries, own: bool, may_defer: bool, indices: Sequence[int], timeout_ms: int
) -> ReadPages:
    timelines, bounds = column_part(queries.timelines, indices), column_part(queries.keys, indices)
    limits = pack_u32(column_part(queries.limits, indices))
    epoch = view.routing.topology.epoch
    return ReadPages(epoch, timelines, bounds, limits, timeout_ms, own or view.reads_are_own, may_defer)


def _items_message(
    view: View, queries: ReadQueries, own: bool, may_defer: bool, indices: Sequence[int], timeout_ms: int
) -> ReadItems:
    timelines, keys = column_part(queries.timelines, indices), column_part(queries.keys, indices)
    return ReadItems(view.routing.topology.epoch, timelines, keys, timeout_ms, own or view.reads_are_own, may_defer)


def query_status(nodes: Sequence[str], timeout_s: float) -> Script[dict[str, Message | CallFailed]]:
    """Request the status of each node, and return the responses."""
    found: dict[str, Message | CallFailed] = {}
    for start in range(0, len(nodes), _STATUS_CALLS):
        found |= yield from call_each(nodes[start : start + _STATUS_CALLS], StatusRequest(), Timeouts(timeout_s))
    return found


class WriteBatch(RequestBatch[WriteRequest, int]):
    """A batch of writes."""

    stays = True

    def __init__(self, view: View, requests: Sequence[WriteRequest], timeout_s: float, any_time: bool = False) -> None:
        self.any_time = any_time
        self.size_bytes = bytes_in(requests)
        super().__init__(view, requests, timeout_s + self.size_bytes / _SLOW_BYTES_PER_S)
        self.timelines = timelines_in(requests)
        self.ids = view.next_request_ids(len(requests))
        self.seen = view.all_seen(self.timelines)
        self.items = len(requests)
        self.call: SplitCall | None = None  # of this round
        self.unknown: set[int] = set()
        self.stale: set[int] = set()
        self.outrun: set[int] = set()  # stale again: sent as retries, for which replicas look further back
        self.forgotten_by: dict[int, set[str]] = {}
        self.has_pops = False
        if type(requests) is PlainPuts and requests.request_id:
            self.ids = [requests.request_id] * len(requests)
        for index, request in enumerate(() if type(requests) is PlainPuts else requests):
            self.items += len(request.keys) - 1
            if request.request_id:
                self.ids[index] = request.request_id
                self.has_pops |= bool(request.popped)
            if request.if_version > self.seen[index]:
                self.seen[index] = request.if_version

    @property
    def outages(self) -> Outages:
        return self.view.write_outages

    def candidates(self, index: int) -> list[str]:
        return self.view.routing.storage_order(self.timelines[index])

    def plan(self) -> dict[str, list[int]]:
        by_node = super().plan() if self._tried else self._by_first_replica()
        is_small = self.items <= SHARED_FLUSH_ITEMS and self.size_bytes <= SHARED_FLUSH_BYTES
        self.call = self._split_call(by_node) if len(by_node) > 1 and is_small else None
        return by_node

    def _split_call(self, nodes: Collection[str]) -> SplitCall | None:
        """Return what lets these nodes serve all their parts with one flush; None if they are of several groups."""
        routing, first = self.view.routing, self.pending[0]
        group = routing.storage_nodes(routing.storage_group_of(bucket_of(self.timelines[first])))
        bits = [1 << replica for replica, node in enumerate(group) if node in nodes]
        return (self.ids[first], sum(bits)) if len(bits) == len(nodes) else None

    def _by_first_replica(self) -> dict[str, list[int]]:
        nodes = self.view.routing.first_storage_nodes(self.timelines)
        by_node: defaultdict[str, list[int]] = defaultdict(list)
        for index in self.pending:
            by_node[nodes[index]].append(index)
        if not self.view.all_well:
            demoted = [node for node in by_node if self.view.suspicion.is_demoted(node)]
            for index in [index for node in demoted for index in by_node.pop(node)]:
                by_node[self.pick(index)].append(index)
        # Replicas keep this order, and RocksDB inserts ascending keys faster: one sort here serves all of them.
        for indices in by_node.values():
            indices.sort(key=self.timelines.__getitem__)
        return by_node

    def cost(self, index: int) -> tuple[int, int]:
        request = self.requests[index]
        return len(request.keys), request.size_bytes

    def split(self, indices: list[int]) -> list[list[int]]:
        if self.items <= self.max_requests and self.size_bytes <= MAX_MESSAGE_BYTES:
            return [indices]
        return super().split(indices)

    def message(self, indices: list[int], timeout_ms: int) -> Write:
        keep_last, by_item, guards, popped, aliases, units = options_in(self.requests, indices)
        return Write(
            self.view.routing.topology.epoch,
            picked(self.timelines, indices),
            picked(self.ids, indices),
            pack_i64(picked(self.seen, indices)),
            *mutations_in(self.requests, indices),
            timeout_ms,
            keep_last,
            bool(self.unknown or self.outrun) and not (self.unknown | self.outrun).isdisjoint(indices),
            by_item,
            self.call,
            self.any_time,
            guards,
            popped,
            aliases,
            units,
        )

    def mark_unknown(self, indices: Sequence[int]) -> None:
        self.unknown.update(indices)

    def shortest_retry_s(self) -> float:
        if self.unknown.issuperset(self.pending):
            return 0.0
        # An attempt that the deadline cuts short would turn "not applied" into an unknown outcome.
        return min(self.view.settings.attempt_timeout_s, self.timeout_s / 10)

    def timeout_error(self, index: int, message: str, retry_after_s: float, **fields: str) -> TimeTierError:
        if index in self.unknown:
            advice = "the write may have been applied, or may still be: read before you retry"
            return OutcomeUnknown(f"{message}; {advice}", **fields)
        return Unavailable(f"{message}; the write was not applied", retry_after_s=retry_after_s, **fields)

    def reject(self, index: int, error: TimeTierError) -> None:
        if index in self.unknown:
            error = OutcomeUnknown(f"{error.message}; an earlier attempt may have been applied: read before you retry")
        self.results[index] = error

    def shrink(self, indices: list[int], error: TimeTierError) -> None:
        for index in indices:
            self.reject(index, error)

    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        if not isinstance(answer, Written) or len(answer.outcomes) != len(indices):
            return False
        if len(answer.versions) != 8 * len(indices):
            return False
        versions = unpack_i64(answer.versions)
        self._take_keys(indices, answer)
        results = self.results
        if answer.outcomes.count(OK) == len(indices):
            deque(map(results.__setitem__, indices, versions), maxlen=0)  # a loop that runs in C
            self.view.remember_all(picked(self.timelines, indices), versions)
            return True
        outcomes = answer.refusals or answer.outcomes
        for place, (index, outcome, version) in enumerate(zip(indices, outcomes, versions, strict=True)):
            if outcome == OK:
                results[index] = version
                self.view.remember(self.timelines[index], version)
            elif outcome == IN_THE_WAY:
                self.reject(index, self._in_the_way(self.timelines[index], answer.appended[place][0]))
            else:
                self._not_ok(node, index, outcome, version)
        return True

    def take_late(self, indices: list[int], answer: Message) -> bool:
        if not isinstance(answer, Written) or len(answer.outcomes) != len(indices):
            return False
        if len(answer.versions) != 8 * len(indices):
            return False
        had_ended = None not in self.results  # then the script's current calls are not those of this batch
        self._take_keys(indices, answer)
        for index, outcome, version in zip(indices, answer.outcomes, unpack_i64(answer.versions), strict=True):
            if outcome == OK and self.results[index] is None:
                self.results[index] = version
                self.view.remember(self.requests[index].timeline, version)
        return not had_ended and all(self.results[index] is not None for index in self.pending)

    def _take_keys(self, indices: list[int], answer: Written) -> None:
        """Store the keys of appended items, popped items and `differed` with their requests."""
        for place in answer.differed:
            self.requests[indices[place]].differed = True
        if answer.popped or self.has_pops:
            for place, index in enumerate(indices):
                if answer.outcomes[place] == OK and self.results[index] is None:
                    self.requests[index].popped = answer.popped.get(place, b"")
        if len(answer.appended) == len(indices):
            for index, outcome, keys in zip(indices, answer.outcomes, answer.appended, strict=True):
                # A replica that has only copied the timeline may know fewer of them than one that answered before.
                if outcome == OK and keys and not all(self.requests[index].appended or [b""]):
                    self.requests[index].appended = keys

    def _not_ok(self, node: str, index: int, outcome: int, version: int) -> None:
        request = self.requests[index]
        if outcome == CONFLICT:
            self.view.remember(request.timeline, version)
            conflict = version_conflict(request.timeline, version, request.if_version)
            # At a later version than `if_version`, the entry that this write could have become is another write's.
            # At an earlier one, a previous attempt may still be applied.
            self.results[index] = conflict
            if version < request.if_version:
                self.reject(index, conflict)
        elif outcome == FENCED or (outcome == STALE and request.guard != NO_GUARD and index not in self.unknown):
            self.view.remember(request.timeline, version)
            self.results[index] = OutdatedGuard(f"{describe_timeline(request.timeline)} may have a new fence")
        elif outcome == STALE:
            self.view.remember(request.timeline, version)
            if request.by_item and request.guard == NO_GUARD and is_keyed(request.request_id):
                self.results[index] = UnsureConflict(f"{describe_timeline(request.timeline)} may have changed")
            elif index in self.unknown:
                self._take_forgotten(node, index)
            elif request.by_item:  # the caller reads the item again
                self.results[index] = version_conflict(request.timeline, version, request.if_version)
            elif version > self.seen[index]:
                (self.outrun if index in self.stale else self.stale).add(index)
                self.seen[index] = version  # no other node is needed: retry with the same one
                self._reasons[index] = node, "it had entries that this client had not seen yet"
            else:
                self.retry_outcome(node, index, outcome)
        elif outcome == UNCHANGED:
            self.view.remember(request.timeline, version)
            if index not in self.unknown or is_keyed(request.request_id):
                self.results[index], request.is_unchanged = version, True
        elif outcome == COUNTING:
            self.progress_at = self.view.now()
            self._reasons[index] = node, "it still counts the items to keep"
        elif outcome == CORRUPT and request.keep_last:
            self.reject(index, _corrupt(describe_timeline(request.timeline), None))
        elif outcome == INVALID:
            self.reject(
                index, InvalidRequest(f"{node} rejected the write to {describe_timeline(request.timeline)} as invalid")
            )
        elif outcome in (TOO_FAR_AHEAD, TOO_FAR_BEHIND, EXPIRED):
            self.reject(index, self._out_of_limits(request, outcome, version))
        elif outcome == KEY_REUSED:
            self.results[index] = reused = _key_reused(request.timeline, version)
            if request.guard != NO_GUARD:  # an earlier attempt may arrive once the key has expired, and needs its parts
                self.reject(index, reused)
        elif outcome == UNIT_CHANGED:
            self._take_other_unit(node, index)
        elif outcome == TOO_MANY_KEYS:
            message = (
                f"{describe_timeline(request.timeline)} remembers the idempotency keys of {version} versions, the most "
                "that it may: wait until some expire (storage.keys_for), or raise storage.max_keyed_versions"
            )
            self.reject(index, TooLarge(message, limit=version))
        elif outcome == FULL:
            message = (
                f"{describe_timeline(request.timeline)} has {MAX_DELETED_SPANS} deleted spans, the most that a "
                "timeline can have: delete a span that covers some of them, which makes them one"
            )
            self.reject(index, TooLarge(message, limit=MAX_DELETED_SPANS))
        else:
            if outcome not in (UNAVAILABLE, MISPLACED, QUARANTINED):
                self.mark_unknown([index])
            # An append is written even if it can't be counted.
            is_counted = request.keep_last and request.kinds[0] == ERASE
            self.retry_outcome(node, index, outcome, _NOT_COUNTED if is_counted else "")

    def _take_other_unit(self, node: str, index: int) -> None:
        """The replica may be the one that is behind, or may have meant another request of the message."""
        unit = self.requests[index].unit
        policy = unit and self.view.routing.topology.policy(unit.table)
        if unit and policy and policy.per_second != unit.per_second:
            self.reject(index, changed_unit(unit.table, policy.per_second))
        else:
            self.view.on_stale()
            self.retry(node, [index], "it has another timestamp_unit for the table than this client", wait=True)

    def _take_forgotten(self, node: str, index: int) -> None:
        """A replica that has lagged knows fewer entries than the others, so it takes a majority to end a request."""
        nodes = self.forgotten_by.setdefault(index, set())
        nodes.add(node)
        why = "no longer knows whether an earlier attempt was applied"
        if not is_majority(len(nodes), len(self.candidates(index))):
            self.retry(node, [index], f"it {why}")
        else:
            what = describe_timeline(self.timelines[index])
            self.results[index] = OutcomeUnknown(f"{what}: the store {why}: read before you retry")

    def _in_the_way(self, timeline: bytes, key: bytes) -> InvalidRequest:
        """Return the error for an append that a storage node of 0.9 refuses, because of an item far ahead."""
        policy = self.view.routing.topology.policy(split_timeline(timeline)[1].decode())
        timestamp, item_id = split_item_key(key)
        date = "" if policy is None else f" ({instant(timestamp * 1_000_000 // policy.per_second)})"
        return InvalidRequest(
            f"{describe_timeline(timeline)}: nothing was appended, since it would be dated like the item with "
            f"timestamp={timestamp}{date} and id={item_id!r}, which is over a week ahead of the store's clock. Delete "
            "that item if its time is a mistake; else give the append a timestamp, or upgrade the cluster",
            reason="item ahead",
        )

    def _out_of_limits(self, request: WriteRequest, outcome: int, timestamp: int) -> TimeTierError:
        """Return the error for times that a table does not take. `timestamp`: the last that it does."""
        table = main_table(split_timeline(request.timeline)[1]).decode()
        policy = self.view.routing.topology.policy(table)
        if outcome == EXPIRED:
            limit = expiry(table, policy, timestamp, int(self.view.wall_s() * 1e6))
        else:
            limit = (max_ahead if outcome == TOO_FAR_AHEAD else max_behind)(table, policy, timestamp)
        return TimeLimits([limit]).refusal_of(request) or limit.error(timestamp)


def _key_reused(timeline: bytes, version: int) -> KeyReused:
    return KeyReused(
        f"{describe_timeline(timeline)}: this idempotency key has written other content, as version {version}, so "
        "nothing was written now. If this is a retry, its write is done: send the same values and times to get its "
        "answer. If it is another write, give it a key of its own",
        version=version,
    )


class ReadBatch(RequestBatch[ReadQuery, bool]):
    """A batch of reads. Subclasses keep the results; `results` only marks the requests that have one, or an error."""

    may_defer = False
    slack_s = READ_SLACK_S
    unavailable = "it is overloaded, or the nodes that it asked did not respond in time"

    def candidates(self, index: int) -> list[str]:
        timeline = self.requests[index].timeline
        routing = self.view.routing
        return routing.cache_order(timeline) + routing.storage_order(timeline)

    def pick(self, index: int) -> str:
        if index not in self._tried:
            caches = self.view.routing.cache_order(self.requests[index].timeline)
            if caches and not self.view.is_suspect(caches[0]):
                return caches[0]
        return super().pick(index)

    def plan(self) -> dict[str, list[int]]:
        """Choose nodes for all requests at once, as long as none of the first choices is suspected."""
        routing = self.view.routing
        if not self._tried and routing.topology.cache_nodes:
            by_node = routing.by_first_cache_node([self.requests[index].timeline for index in self.pending])
            if not any(map(self.view.is_suspect, by_node)):
                return {node: picked(self.pending, places) for node, places in by_node.items()}
        return super().plan()

    def retry(self, node: str, indices: Sequence[int], reason: str, *, wait: bool = False) -> None:
        # Reads need no cache node, so its failure must not hide that of a storage node.
        earlier = {index: self._reasons[index] for index in indices if index in self._reasons}
        super().retry(node, indices, reason, wait=wait)
        if tier_of(node) == "cache":
            self._reasons.update({index: why for index, why in earlier.items() if tier_of(why[0]) == "storage"})

    def _not_ok(self, node: str, index: int, outcome: int, damage: Damage | None) -> None:
        what = describe_timeline(self.requests[index].timeline)
        if outcome == DEFERRED and self.may_defer:
            self.results[index] = SEND_AGAIN
        elif outcome == INVALID:
            self.results[index] = InvalidRequest(f"{node} rejected the read of {what} as invalid")
        elif outcome == CORRUPT:
            self.results[index] = _corrupt(what, damage)
        elif damage is not None and damage.silent_ms and self._is_too_long(damage.silent_ms / 1_000):
            name, hint_s = f"cold group {damage.cold_group}", self.view.settings.back_off_max_s
            cause = f" ({damage.reason})" if damage.reason else ""
            self.results[index] = Unavailable(f"{what}: {why_refused(name)}{cause}", retry_after_s=hint_s, group=name)
        else:
            self.retry_outcome(node, index, outcome, "" if damage is None else damage.reason)

    def _is_too_long(self, silent_s: float) -> bool:
        """Return whether a call that began when a cold group fell silent would have timed out by now."""
        view = self.view
        return silent_s >= call_wait_s(view, view.now(), view.settings.timeout_s)


class _PageBatch(ReadBatch):
    """A batch of page reads."""

    def __init__(self, view: View, requests: ReadQueries, timeout_s: float, own: bool, values: bool) -> None:
        super().__init__(view, requests, timeout_s)
        self._own = own
        self._values = values
        self.limits = list(requests.limits)  # `shrink` lowers them
        self._queries = ReadQueries(requests.timelines, requests.keys, self.limits)
        self._parts: list[tuple[Sequence[int], PageResults]] = []

    def columns(self) -> PageResults:
        """Return all results, after the batch has run."""
        results = PAGE_SHAPE.gathered(len(self.requests), self._parts)
        results.errors = {
            index: result for index, result in enumerate(self.results) if isinstance(result, TimeTierError)
        }
        return results

    def cost(self, index: int) -> tuple[int, int]:
        return self.limits[index], len(self.requests[index].timeline) + len(self.requests[index].key)

    def message(self, indices: list[int], timeout_ms: int) -> ReadPages:
        return _pages_message(self.view, self._queries, self._own, self.may_defer, indices, timeout_ms)

    def shrink(self, indices: list[int], error: TimeTierError) -> None:
        if len(indices) == 1 and self.limits[indices[0]] > 1:
            self.limits[indices[0]] //= 2
        else:
            super().shrink(indices, error)

    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        if not isinstance(answer, Pages) or not _has_all_pages(answer, len(indices)):
            return False
        part = page_results(answer)
        if not self._values:
            for page in part.items:
                page[:] = [item._replace(value=b"") for item in page]
        self._parts.append((indices, part))
        damages = _damages_of(answer, indices)
        for index, outcome, more, items, version in zip(
            indices, answer.outcomes, part.more, part.items, part.versions, strict=True
        ):
            if outcome != OK:
                self._not_ok(node, index, outcome, damages.get(index))
            elif more and not items:
                self.retry(node, [index], "it returned an empty page with `more` set", wait=True)
            else:
                self.results[index] = True
                self.view.remember(self.requests[index].timeline, version)
        return True


class ItemBatch(ReadBatch):
    """A batch of item reads."""

    def __init__(self, view: View, requests: ReadQueries, timeout_s: float, own: bool) -> None:
        super().__init__(view, requests, timeout_s)
        self._own = own
        self._queries = requests
        self._parts: list[tuple[Sequence[int], ItemResults]] = []

    def columns(self) -> ItemResults:
        """Return all results, after the batch has run."""
        count = len(self.requests)
        errors = {index: result for index, result in enumerate(self.results) if isinstance(result, TimeTierError)}
        if not errors and len(self._parts) == 1 and len(self._parts[0][0]) == count:
            return self._parts[0][1]
        results = ITEM_SHAPE.gathered(count, self._parts)
        results.errors = errors
        return results

    def split(self, indices: list[int]) -> list[list[int]]:
        most = self.max_requests  # each request is one item, and less than 1 KB
        if len(indices) <= most:
            return [indices]
        return [indices[low : low + most] for low in range(0, len(indices), most)]

    def message(self, indices: list[int], timeout_ms: int) -> ReadItems:
        return _items_message(self.view, self._queries, self._own, self.may_defer, indices, timeout_ms)

    def take_response(self, node: str, indices: list[int], answer: Message) -> bool:
        requests = len(indices)
        if not isinstance(answer, FoundItems) or not _has_all_items(answer, requests):
            return False
        self._parts.append((indices, item_results(answer)))
        if answer.outcomes.count(OK) == requests == len(self.requests):
            self.results = [True] * requests
            return True
        damages = _damages_of(answer, indices)
        for index, outcome in zip(indices, answer.outcomes, strict=True):
            if outcome == OK:
                self.results[index] = True
            else:
                self._not_ok(node, index, outcome, damages.get(index))
        return True


def _damages_of(answer: FoundItems | Pages, indices: Sequence[int]) -> dict[int, Damage]:
    """Return the damage reports of a response, by the index of the request."""
    return {indices[one.index]: one for one in answer.damages if 0 <= one.index < len(indices)}


def _corrupt(what: str, damage: Damage | None) -> Corrupt:
    """Return the error of a damaged read. `what`: description of the timeline."""
    if damage is None or not damage.file:
        return Corrupt(f"{what}: stored bytes are damaged in every copy")
    return Corrupt(f"{what}: {damage.reason}", file=damage.file, offset=damage.offset)
