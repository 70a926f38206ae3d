"""Incoming write requests: validated, and passed to the proposer (*pure*).

Most requests of a large batch are alike: a few items, for a timeline that this replica is the origin of, or may begin,
and that has nothing in progress. These become entries in one loop (`Intake._propose_fast_path`), which calls the
functions by which `Proposer` judges any other request. Whatever is not clearly one of them goes to the proposer
individually.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from contextlib import suppress
from itertools import accumulate, compress
from typing import cast

import msgspec

from ....errors import InvalidRequest
from ....model.keys import bucket_of, has_right_bucket, is_system
from ....model.messages import (
    APPEND,
    DELETE,
    ERASE,
    INVALID,
    MAX_FRAME_BYTES,
    MISPLACED,
    ONLY_REPLAY,
    PUT,
    QUARANTINED,
    UNAVAILABLE,
    WIPE,
    Write,
    Written,
    pack_i64,
    unpack_i64,
    unpack_u32,
)
from ....model.timelines.deleted_spans import MAX_BATCH_SPANS, is_span_key, span_of
from ....model.timelines.fences import NO_GUARD, NO_ITEM_KEY
from ....model.timelines.holds import is_sound
from ....model.timelines.id_kinds import (
    any_keyed,
    ids_in,
    is_alias,
    is_keyed,
    is_plain_alias,
)
from ..state import loops
from ..state.core import Core
from ..state.link_index import is_record
from ..state.rows import REQUEST_ID_BYTES
from ..state.timeline import ACCEPT, ItemPosition, KeepLast, Proposal, Timeline, Waiter, WaitingMessage
from ..writes.appends import is_time
from ..writes.expired_writes import ExpiredWrites
from ..writes.items_ahead import StillSearching
from ..writes.time_bounds import OutOfBounds, TimeBounds
from .proposer import LONGEST_PAUSE_S, Proposer
from .round_zero import may_propose, must_offer

MAX_TIMEOUT_MS = 300_000
# an Accept or a Promise with it fits in a frame, even next to a State's installment
MAX_REQUEST_BYTES = MAX_FRAME_BYTES // 2

# The fields of a `Write` that the fast path honours. A request that uses any other goes to the proposer.
_FAST_PATH_FIELDS = {
    *("epoch", "timelines", "request_ids", "seen", "if_version", "counts", "kinds", "keys", "values", "timeout_ms"),
    *("is_retry", "by_item", "call", "any_time", "units", "aliases"),
}
_OTHER_OPTIONS = [field for field in Write.__struct_fields__ if field not in _FAST_PATH_FIELDS]


class _Columns(msgspec.Struct):
    """A `Write` message, unpacked. `lows`: where the items of each request begin in the flat columns.

    `keep_last`, `guards`: [] if no request has one. `out_of_bounds`: by the index of the request.
    """

    message: Write
    seen: list[int]
    conditions: list[int]
    counts: list[int]
    lows: list[int]
    keep_last: list[int]
    deadline: float
    out_of_bounds: dict[int, OutOfBounds]
    guards: list[int]

    def waiter(self, index: int, job: WaitingMessage) -> Waiter:
        """Return one request as an object of its own."""
        message, low = self.message, self.lows[index]
        high = low + self.counts[index]
        keys, values = message.keys[low:high], message.values[low:high]
        popped = message.popped[index] if message.popped else b""
        return Waiter(
            message.request_ids[index],
            self.seen[index],
            self.conditions[index],
            message.kinds[low:high],
            keys,
            values,
            sum(map(len, values)) + sum(map(len, keys)) + len(popped),
            self.deadline,
            [(job, index)],
            by_item=bool(message.by_item and message.by_item[index]),
            out_of_bounds=self.out_of_bounds.get(index),
            guard=self.guards[index] if self.guards else NO_GUARD,
            popped=popped,
            alias=message.aliases[index] if message.aliases else b"",
        )

    def users_of(self, option: str) -> Sequence[object]:
        """Return for each request whether it uses a field that the message has set. If that is unknown, all do."""
        match option:
            case "guards":
                return [guard != NO_GUARD for guard in self.guards]
            case "keep_last":
                return self.keep_last
            case "popped":
                return self.message.popped
        return [True] * len(self.counts)


class Intake:
    """Accepts the write requests of one replica. Its node gives `time_bounds` and `expired` each new topology."""

    def __init__(self, core: Core, proposer: Proposer, expired: ExpiredWrites) -> None:
        self.core = core
        self.proposer = proposer
        self.expired = expired
        self.time_bounds: TimeBounds | None = None

    def take(self, now: float, reply_id: int, message: Write, refused: Set[bytes] = frozenset()) -> None:
        """Start a write batch; its `Written` is sent to `reply_id` when every request has an outcome.

        `refused`: timelines for whose requests the disk has no room.
        """
        core, proposer = self.core, self.proposer
        count = len(message.timelines)
        seen, conditions = unpack_i64(message.seen), unpack_i64(message.if_version)
        counts, keep_last = unpack_u32(message.counts), unpack_i64(message.keep_last) if message.keep_last else []
        guards = unpack_i64(message.guards) if message.guards else []
        if not (
            count == len(message.request_ids) == len(seen) == len(conditions) == len(counts)
            and sum(counts) == len(message.kinds) == len(message.keys) == len(message.values)
            and len(keep_last) in (0, count)
            and len(guards) in (0, count)
            and len(message.popped) in (0, count)
            and len(message.aliases) in (0, count)
            and len(message.by_item) in (0, count)
        ):
            core.outbox.reply(reply_id, Written(bytes((INVALID,)) * count, pack_i64([0] * count)))
            return
        core.counters.add("write_batches")
        core.counters.add("write_requests", count)
        core.counters.add("items_written", len(message.keys))
        if not count:
            core.outbox.reply(reply_id, Written(b"", b""))
        deadline = now + min(message.timeout_ms, MAX_TIMEOUT_MS) / 1000
        lows = list(accumulate(counts, initial=0))
        now_us = core.wall_us()
        out_of_bounds = self.expired.refusals(message, lows, now_us, now)
        if self.time_bounds:
            out_of_bounds |= self.time_bounds.refusals(message, lows, now_us)
        columns = _Columns(message, seen, conditions, counts, lows, keep_last, deadline, out_of_bounds, guards)
        job = WaitingMessage(reply_id, bytearray(count), [0] * count, count)
        if APPEND in message.kinds:
            job.appended = [[]] * count
        for index in range(count) if refused else self._propose_fast_path(columns, job, now):
            key, waiter = message.timelines[index], columns.waiter(index, job)
            if key in refused:
                proposer.answers.refuse(waiter, UNAVAILABLE)
                continue
            try:
                self._take_one(key, waiter, keep_last[index] if keep_last else 0, message.is_retry, now)
            except Exception as error:
                core.isolation.isolate(key, error)
                if not (job.outcomes[index] or job.versions[index]):  # else it was queued, and has its answer
                    proposer.answers.refuse(waiter, QUARANTINED)

    def _take_one(self, key: bytes, waiter: Waiter, keep_last: int, is_retry: bool, now: float) -> None:
        """Pass one request to the proposer, or refuse it."""
        refusal, waiter.is_retry = self._refusal(key, waiter), is_retry
        if keep_last and not refusal:
            waiter.keep = _keep_of(waiter, keep_last)
            refusal = INVALID if waiter.keep is None else 0
        if refusal:
            self.proposer.answers.refuse(waiter, refusal)
            return
        if is_keyed(waiter.request_id):
            waiter.is_retry = True  # another attempt may come at any time
            waiter.terms = _terms_of(waiter)
            waiter.asked_peers = waiter.if_version == ONLY_REPLAY  # none has that version
        kinds = waiter.kinds
        waiter.is_mixed = len(kinds) > 1 and (ERASE in kinds or 0 < kinds.count(APPEND) < len(kinds))
        if APPEND in kinds:
            waiter.times, waiter.kinds = waiter.keys, kinds.replace(bytes((APPEND,)), bytes((PUT,)))
        self.proposer.enqueue(self.core.timelines.of(key), waiter, now)

    def _propose_fast_path(self, columns: _Columns, job: WaitingMessage, now: float) -> Sequence[int]:
        """Make entries of the common requests (see `loops.claim_all`); return the indices of the others.

        Nothing is read from the engine between the first and the last.
        """
        core, message = self.core, columns.message
        found = core.timelines.find_all(message.timelines)
        if columns.out_of_bounds:
            found = [None if index in columns.out_of_bounds else timeline for index, timeline in enumerate(found)]
        if max(columns.counts, default=0) > 1:  # `_refusal` has the limits of a request with several items
            most, by_item = core.settings.entry_items, message.by_item or bytes(len(found))
            limits = zip(found, columns.counts, by_item, strict=True)
            found = [None if items > (1 if is_by_item else most) else one for one, items, is_by_item in limits]
        for option in _OTHER_OPTIONS:
            if getattr(message, option):
                found = [
                    None if uses else timeline for timeline, uses in zip(found, columns.users_of(option), strict=True)
                ]
        if held := self.proposer.values.shortening.holders:
            found = [None if key in held else timeline for timeline, key in zip(found, message.timelines, strict=True)]
        if (bases := core.bases).highest:
            found = [None if one is None or bases.jump_of(one.key, one.chosen) else one for one in found]
        if message.aliases or any_keyed(message.request_ids):
            self._check_receipts(message, found)
        size = sum(map(len, message.values)) + sum(map(len, message.keys))
        pause_s = core.adaptive_timeout.max_wait_s(now, core.settings.accept_timeout_s, LONGEST_PAUSE_S)
        due = min(now + pause_s, columns.deadline)
        if due <= now or size > MAX_REQUEST_BYTES or not self.proposer.has_room(len(columns.seen), size):
            return range(len(columns.seen))
        kinds, keys = message.kinds, message.keys
        appends: dict[int, ItemPosition] = {}
        rights = may_propose(core.boot_id, found, core.replicas, with_offers=core.makes_offers)
        try:
            core.ids.load(found, message.request_ids)
            if APPEND in kinds:
                kinds, keys, appends = self._place_appends(columns, found, rights)
        except Exception as error:
            if not core.isolation.can_isolate(error):
                raise
            for timeline in filter(None, found):
                core.ids.forget(timeline)  # they may be incomplete
            return range(len(columns.seen))  # retry one by one, to find the timeline that fails
        requests = loops.Requests(message, columns.seen, columns.conditions, columns.lows, kinds, keys)
        usual, others = loops.claim_all(found, rights, requests, core.first_ballot, core.settings.request_id_entries)
        for indices, is_offer in self._by_right(found, usual):
            timelines = cast("list[Timeline]", [found[at] for at in indices] if len(indices) < len(found) else found)
            attempt = Proposal(0, core.first_ballot, ACCEPT, due, is_offer=is_offer)
            terms = job, columns.deadline, attempt, core.wall_us()
            values, size = loops.propose_all(timelines, indices, requests, *terms, core.isolation.isolate_and_restart)
            for timeline in [timeline for timeline in timelines if not timeline.chosen]:
                core.ids.of(timeline)  # none yet: this makes it remember the ids of chosen entries
            self.proposer.proposed(timelines, attempt.stored_ballot, values, size)
            if appends:
                self._note_appends(timelines, indices, columns, appends)
        return others

    def _by_right(self, found: list[Timeline | None], indices: list[int]) -> list[tuple[list[int], bool]]:
        """Split the indices of claimed timelines into those proposed by right (False) and offers (True)."""
        boot_id, timelines = self.core.boot_id, cast("list[Timeline]", found)
        offers = [index for index in indices if must_offer(boot_id, timelines[index])]
        by_right = sorted(set(indices).difference(offers)) if offers else indices
        return [(part, is_offer) for part, is_offer in ((by_right, False), (offers, True)) if part]

    def _check_receipts(self, message: Write, found: list[Timeline | None]) -> None:
        """Take the requests with a key or further ids out of `found`, unless they are plain, and have no receipt."""
        core, ids = self.core, message.request_ids
        aliases, by_item = message.aliases or [b""] * len(ids), message.by_item or bytes(len(ids))
        asking = []
        for index, timeline in enumerate(found):
            has_key, alias = is_keyed(ids[index]), aliases[index]
            if timeline is None or not (has_key or alias):
                continue
            is_plain = has_key and not by_item[index] and (not alias or is_plain_alias(alias))
            if is_plain and not core.receipts.may_be_full(timeline):
                asking.append(index)
            else:
                found[index] = None
        try:
            applied = core.receipts.find(*([one[at] for at in asking] for one in (message.timelines, ids, aliases)))
        except Exception as error:
            if not core.isolation.can_isolate(error):
                raise
            applied = [1] * len(asking)  # retry one by one, to find the timeline that fails
        for index in compress(asking, applied):
            found[index] = None

    def _place_appends(
        self, columns: _Columns, found: Sequence[Timeline | None], rights: list[bool]
    ) -> tuple[bytes, list[bytes], dict[int, ItemPosition]]:
        """Return kinds and keys in which appends that may be common requests are PUTs, and the newest place of each.

        That is at most one append per timeline, and only where this replica may propose at once.
        """
        message = columns.message
        kinds, keys = bytearray(message.kinds), list(message.keys)
        places: dict[int, ItemPosition] = {}
        begun: set[bytes] = set()
        for index, (timeline, items, low) in enumerate(zip(found, columns.counts, columns.lows, strict=False)):
            if (
                items == 1
                and kinds[low] == APPEND
                and is_time(keys[low])
                and timeline is not None
                and timeline.proposal is None
                and rights[index]
                and timeline.key not in begun
            ):
                begun.add(timeline.key)
                with suppress(StillSearching):  # that is left to the proposer
                    keys[low], places[index] = self.proposer.appends.key_for(timeline, keys[low])
                    kinds[low] = PUT
        return bytes(kinds), keys, places

    def _note_appends(
        self, timelines: list[Timeline], indices: list[int], columns: _Columns, places: dict[int, ItemPosition]
    ) -> None:
        """Record which appends have become proposals, as `Appends.place` does."""
        for timeline, index in zip(timelines, indices, strict=True):
            if index in places:
                (waiter,) = timeline.waiting.values()
                waiter.times = [columns.message.keys[columns.lows[index]]]
                waiter.placed = timeline.chosen + 1, self.core.first_ballot
                timeline.newest = *waiter.placed, places[index]

    def _refusal(self, key: bytes, waiter: Waiter) -> int:
        """Return the outcome for a request that this replica can't accept at all, or 0.

        What passes here goes to disks and peers and must not harm any of them: an entry that exceeds a frame, or a link
        that can't be read, would stop its timeline for good.
        """
        if not self.core.timelines.holds(key):  # otherwise it was checked when it was loaded into memory
            try:
                if not has_right_bucket(key, self.core.buckets):
                    return INVALID
            except InvalidRequest:
                return INVALID
            if int.from_bytes(key[:4], "big") not in self.core.owned:
                return MISPLACED
        system = is_system(key)
        if waiter.kinds.count(ERASE) > MAX_BATCH_SPANS or (waiter.by_item and waiter.kinds not in loops.ALONE):
            return INVALID
        if waiter.alias and not (
            is_keyed(waiter.request_id) and is_alias(waiter.alias) and is_sound(ids_in(waiter.alias))
        ):
            return INVALID
        if waiter.popped and not (waiter.kinds == loops.ALONE[DELETE] and waiter.if_version >= 0):
            return INVALID
        for kind, item, value in zip(waiter.kinds, waiter.keys, waiter.values, strict=True):
            if kind == WIPE:
                if item or value or system:
                    return INVALID
                continue
            if kind == APPEND:
                if system or not is_time(item):
                    return INVALID
                continue
            if kind == ERASE:
                if value or system or not is_span_key(item):
                    return INVALID
                continue
            if kind not in (PUT, DELETE) or not loops.is_item_key(item):
                return INVALID
            if system and kind == PUT and not is_record(bucket_of(key), item, value):
                return INVALID
        if len(waiter.keys) > self.core.settings.entry_items or waiter.size > MAX_REQUEST_BYTES:
            return INVALID
        return 0 if waiter.keys and len(waiter.request_id) == REQUEST_ID_BYTES else INVALID


def _terms_of(waiter: Waiter) -> tuple[int, int, bool] | None:
    """Return what other attempts of a keyed request may have otherwise; None for a request that has nothing of it."""
    changes_nothing = waiter.keys[0] == NO_ITEM_KEY
    if waiter.by_item or changes_nothing or waiter.guard != NO_GUARD or waiter.if_version == ONLY_REPLAY:
        return waiter.if_version, waiter.guard, changes_nothing
    return None


def _keep_of(waiter: Waiter, items: int) -> KeepLast | None:
    """Return what a valid request with `keep_last` keeps; None if its kind does not allow `keep_last`."""
    if items > 0 and set(waiter.kinds) == {APPEND}:
        return KeepLast(b"", b"", items, appends=True)
    if items > 0 and waiter.kinds == bytes((ERASE,)):
        return KeepLast(*span_of(waiter.keys[0]), items, appends=False)
    return None
