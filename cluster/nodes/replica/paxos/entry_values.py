"""The next entry's value: which queued requests it includes, and which are answered without an entry (*pure*)."""

from __future__ import annotations

from functools import cache, partial
from itertools import repeat

from ....model.keys import bucket_of, table_in, timestamp_floor
from ....model.messages import (
    APPEND,
    CONFLICT,
    DELETE,
    ERASE,
    FENCED,
    FULL,
    INVALID,
    KEY_REUSED,
    NO_BALLOT,
    OK,
    ONLY_REPLAY,
    STALE,
    TOO_MANY_KEYS,
    UNKNOWN,
    WIPE,
    Ballot,
    Value,
    round_of,
)
from ....model.timelines.deleted_spans import MAX_DELETED_SPANS, DeletedSpan, counted_spans, span_of, with_span
from ....model.timelines.fences import NO_ITEM_KEY, is_expiry, is_fence
from ....model.timelines.id_kinds import ID_BYTES, any_keyed, applied_id, is_keyed, kinds_in, listed_aliases, sought_ids
from ....model.timelines.version_bases import LEAST_BASE
from ..state.core import Core
from ..state.jumps import place_in_log
from ..state.later_records import records_after
from ..state.link_index import LinkIndex
from ..state.rows import ITEM_KEY_END, keys_with_rows
from ..state.timeline import CATCH_UP, Proposal, Timeline, Waiter
from ..writes.answers import Answers
from ..writes.appends import appended_keys
from ..writes.item_counts import CountedPart
from ..writes.items_ahead import SEARCH_PAUSE_S, StillSearching
from ..writes.late_retries import check_archive, is_unchecked
from ..writes.shortening import Shortening
from .acceptor import Acceptor

MAX_IDS_PER_ENTRY = 256


class EntryValues:
    """Combines the queued requests of a timeline into one entry."""

    def __init__(self, core: Core, acceptor: Acceptor, answers: Answers, links: LinkIndex) -> None:
        self.core = core
        self.acceptor = acceptor
        self.answers = answers
        self.links = links
        self.shortening = Shortening(core, answers)

    def form(self, timeline: Timeline, ballot: Ballot, now: float) -> Value | None:
        """Return the next entry's value, made of queued requests, to be proposed at `ballot`; or None.

        Ids, versions and conditions are checked here, at each proposal: since a request arrived, an entry of another
        proposer may have applied the same request. Appends share an entry with other appends only, and the same holds
        for requests with an alias.
        """
        taken: list[Waiter] = []
        sought: set[bytes] = set()  # ids of the taken requests with an alias
        items = size = 0
        settings = self.core.settings
        for waiter in self.eligible(timeline, now):
            if waiter.is_doubtful and not round_of(ballot):
                return None  # a Prepare follows, even on a timeline that is never idle
            if waiter.is_doubtful or waiter.if_version > timeline.chosen:
                continue  # only a majority can determine whether it is refused
            if taken and (waiter.times is None) != (taken[0].times is None):
                continue
            if taken and (waiter.alias or taken[0].alias) and not _may_join(waiter, taken, sought):
                continue
            alone = waiter.if_version >= 0 or waiter.is_mixed or waiter.keys[0] == NO_ITEM_KEY
            alone = alone or (waiter.kinds[0] == ERASE and is_expiry(waiter.request_id))
            if taken and (
                alone
                or len(taken) >= MAX_IDS_PER_ENTRY
                or items + len(waiter.keys) > settings.entry_items
                or size + waiter.size > settings.entry_bytes
            ):
                break
            assert waiter.if_version < 0 or waiter.if_version == timeline.chosen, "A request is applied once"
            taken.append(waiter)
            if waiter.alias:
                sought.update(sought_ids(waiter.request_id, waiter.alias))
            items += len(waiter.keys)
            size += waiter.size
            if alone:
                break
        keep = taken[0].keep if taken else None
        if not taken or (keep is not None and self.shortening.is_behind(timeline, keep)):
            return None
        if taken[0].times is not None:
            try:
                self.answers.appends.place(timeline, ballot, taken)
            except StillSearching:
                self._postpone(timeline, now + SEARCH_PAUSE_S)
                return None
        self.core.counters.add("entries_proposed")
        self.core.counters.add("requests_proposed", len(taken))
        kinds, keys, values = _merge(taken) if keep is None else self.shortening.shorten(timeline, keep, _merge(taken))
        if taken[0].times is not None:  # the keys of appends were made after `Intake` had checked their requests
            assert APPEND not in kinds and _are_item_keys(keys_with_rows(kinds, keys)), "Only valid items enter the log"
        ids = [waiter.request_id for waiter in taken]
        if taken[0].alias:
            ids += listed_aliases(waiter.alias for waiter in taken)
        jump = self.core.bases.jump_of(timeline.key, timeline.chosen)
        return Value(self.core.boot_id, self.core.wall_us(), ids, kinds, keys, values, taken[0].popped, jump)

    def eligible(self, timeline: Timeline, now: float) -> list[Waiter]:
        """Return the queued requests that may enter entry chosen+1, in order; answer and drop the others.

        A request with a condition on a version that this replica lacks stays eligible until a majority lacks it too.
        """
        if timeline.floor >= LEAST_BASE:
            self._follow_jump(timeline)
        self.core.ids.load_for_waiting(timeline)
        retries = [
            waiter for waiter in timeline.waiting.values() if waiter.is_retry and not is_keyed(waiter.request_id)
        ]
        older = self._find_retries(timeline, retries) if retries else {}
        receipts = self._find_receipts(timeline) if any_keyed(timeline.waiting) else {}
        is_full = bool(receipts) and self.core.receipts.is_full(timeline)
        eligible, doubtful, shortens = [], [], timeline.key in self.shortening.holders
        for waiter in list(timeline.waiting.values()):
            applied = timeline.entry_of(waiter.request_id) or older.get(waiter.request_id)
            if has_key := waiter.request_id in receipts:
                applied = receipts[waiter.request_id] or None
                waiter.seen, waiter.is_doubtful = max(waiter.seen, timeline.chosen), False
            if applied is not None:
                receipt = self.core.receipts.get(timeline.key, applied) if has_key else None
                first = applied_id(receipt.request_ids, waiter.request_id, waiter.alias) if receipt else b""
                self.answers.drop(timeline, waiter, KEY_REUSED if receipt and not first else OK, applied, first)
            elif waiter.is_retry and not has_key and is_unchecked(timeline, waiter):
                self.core.timers.wake_at(now + SEARCH_PAUSE_S, timeline)
            elif timeline.is_stale(waiter.request_id, waiter.seen, self.core.settings.request_id_entries):
                # With an attempt of our own in progress, "surely not applied" would be a guess.
                self.answers.drop(timeline, waiter, UNKNOWN if waiter.sent else STALE, timeline.chosen)
            elif timeline.lacks(waiter.seen, waiter.if_version) and not waiter.asked_peers:
                # The sender has seen a version that we lack: fetch it before judging the request.
                waiter.asked_peers = True
                self._catch_up_first(timeline, now)
                return []
            elif timeline.has_passed(waiter.guard) and (outcome := self._move_guard(timeline, waiter)) != OK:
                self.answers.drop(timeline, waiter, outcome, timeline.chosen)
            elif waiter.by_item and not self._move_condition(timeline, waiter):
                # No CONFLICT, which is final: a replica with a longer log may still apply another attempt.
                self.answers.drop(timeline, waiter, UNKNOWN if waiter.sent else STALE, timeline.chosen)
            elif timeline.has_passed(waiter.if_version) or (waiter.if_version > timeline.chosen and waiter.confirmed):
                self.answers.drop(timeline, waiter, CONFLICT, timeline.chosen)
            elif refusal := self._refusal(timeline, waiter, has_key and is_full):
                # Not on arrival: a retry gets the answer of its first attempt, although the bounds have moved on.
                if has_key and not waiter.confirmed:
                    waiter.is_doubtful = True  # this replica may be behind, and lack its receipt
                    doubtful.append(waiter)
                else:
                    outcome, version_or_limit = refusal
                    self.answers.drop(timeline, waiter, UNKNOWN if waiter.sent else outcome, version_or_limit)
            else:
                self._assert_eligible(timeline, waiter, receipts)
                waiter.seen = max(waiter.seen, timeline.chosen)  # so that waiting in the queue can't make it stale
                eligible.append(waiter)
                shortens = shortens or waiter.keep is not None
        return doubtful + (self.shortening.admit(timeline, eligible, now) if shortens else eligible)

    def _follow_jump(self, timeline: Timeline) -> None:
        """Let requests that name the version before a jump be checked against the log from that jump on."""
        place = cache(partial(place_in_log, self.core, timeline))
        for waiter in timeline.waiting.values():
            waiter.seen = place(waiter.seen)
            if waiter.guard >= 0:
                waiter.guard = place(waiter.guard)
            if waiter.by_item and waiter.if_version >= 0:
                waiter.if_version = place(waiter.if_version)

    def _assert_eligible(self, timeline: Timeline, waiter: Waiter, receipts: dict[bytes, int]) -> None:
        """Check the safety rules that the cases of `eligible` have to keep, in whatever order they come."""
        request_id, chosen = waiter.request_id, timeline.chosen
        if is_keyed(request_id):
            assert receipts.get(request_id) == 0, "A request with an idempotency key"
        else:
            assert request_id not in (timeline.ids or ()), "A request is applied once"
        is_in_window = waiter.seen >= chosen - self.core.settings.request_id_entries
        is_in_log = not timeline.may_have_forgotten(request_id, waiter.seen)
        assert is_in_window and is_in_log, "A retry whose sender saw an older version"
        assert not 0 <= waiter.guard < chosen, "A guard stops at a fence"

    def _find_retries(self, timeline: Timeline, waiters: list[Waiter]) -> dict[bytes, int]:
        """Return, by id, the entries before the last W that have applied queued retries. Raise `seen` of the others.

        The sender of a retry can't answer STALE by raising `seen` itself: an earlier attempt may have been applied.
        """
        late = [waiter for waiter in waiters if is_unchecked(timeline, waiter)]
        applied = check_archive(self.core.archive, timeline, late) if late else {}
        oldest = timeline.chosen - self.core.settings.request_id_entries
        retries = {
            waiter.request_id: waiter
            for waiter in waiters
            if waiter.seen < oldest and not is_unchecked(timeline, waiter)
        }
        if not retries:
            return applied
        older = self.core.ids.older(timeline, timeline.chosen)
        applied |= {request_id: entry for entry, ids in older for request_id in ids if request_id in retries}
        for request_id, waiter in retries.items():
            if request_id not in applied and not timeline.may_have_forgotten(request_id, waiter.seen):
                waiter.seen = oldest
        return applied

    def _find_receipts(self, timeline: Timeline) -> dict[bytes, int]:
        """Return, by id, the version that has applied each queued request with an idempotency key; 0 for none."""
        ids = list(filter(is_keyed, timeline.waiting))
        found = self.core.receipts.find([timeline.key] * len(ids), ids, [timeline.waiting[one].alias for one in ids])
        if any(found):
            self.core.counters.add("requests_replayed", sum(map(bool, found)))
        return dict(zip(ids, found, strict=True))

    def _refusal(self, timeline: Timeline, waiter: Waiter, has_too_many_keys: bool) -> tuple[int, int] | None:
        """Return the outcome and its version or limit, if a request that was not applied yet can't be applied now."""
        if waiter.if_version == ONLY_REPLAY:
            return CONFLICT, timeline.chosen
        if waiter.out_of_bounds is not None:
            return waiter.out_of_bounds
        if not waiter.keys:
            return INVALID, timeline.chosen
        if ERASE in waiter.kinds and is_expiry(waiter.request_id):
            return None if self._has_expired(timeline, waiter.keys[0]) else (CONFLICT, timeline.chosen)
        if ERASE in waiter.kinds and waiter.keep is None and _has_no_room(timeline, waiter):
            return FULL, timeline.chosen
        return (TOO_MANY_KEYS, self.core.settings.max_keyed_versions) if has_too_many_keys else None

    def _has_expired(self, timeline: Timeline, span: bytes) -> bool:
        """Return whether a span lies below the horizon that this replica goes by now."""
        horizon = self.links.summary(bucket_of(timeline.key), table_in(timeline.key)).horizon
        return b"" < span_of(span)[1] <= timestamp_floor(horizon)

    def _move_guard(self, timeline: Timeline, waiter: Waiter) -> int:
        """Move a guard to the last entry if there is no fence on the way. Return OK, or why the request is refused."""
        request_ids = self.core.ids.since(timeline, waiter.guard)
        if request_ids is None:  # not FENCED, which is final: a replica with a longer log may apply another attempt
            return UNKNOWN if waiter.sent else STALE
        if any(map(is_fence, request_ids)):
            return FENCED
        waiter.guard = timeline.chosen
        return OK

    def _move_condition(self, timeline: Timeline, waiter: Waiter) -> bool:
        """Move a condition on an item to the last entry, unless one has touched the item. False if that is unknown."""
        if not timeline.has_passed(waiter.if_version):
            return True
        records = records_after(self.core.engine, timeline, waiter.if_version)
        item = CountedPart.of_item(waiter.keys[0])
        if records is not None and not any(map(item.is_touched_by, records)):
            assert len(records) == timeline.chosen - waiter.if_version, "A condition on an item"
            waiter.if_version = timeline.chosen
        return records is not None

    def _catch_up_first(self, timeline: Timeline, now: float) -> None:
        self._postpone(timeline, now + self.core.settings.accept_timeout_s)
        for peer in self.core.peers:
            timeline.asked_until = 0.0  # this request goes to every peer
            self.acceptor.fetch(timeline, peer, now)

    def _postpone(self, timeline: Timeline, due: float) -> None:
        """Propose nothing until `due`, or until an entry is chosen."""
        timeline.proposal = Proposal(timeline.chosen + 1, NO_BALLOT, CATCH_UP, due)
        self.core.timers.wake_at(due, timeline)


def _are_item_keys(keys: list[bytes]) -> bool:
    return all(map(bytes.endswith, keys, repeat(ITEM_KEY_END)))


def _may_join(waiter: Waiter, taken: list[Waiter], sought: set[bytes]) -> bool:
    """Return whether a request has the same kinds of ids as those of an entry, and shares no key with one."""
    ids = (1 + len(waiter.alias) // ID_BYTES) * (len(taken) + 1)
    if ids > MAX_IDS_PER_ENTRY or kinds_in(waiter.alias) != kinds_in(taken[0].alias):
        return False
    return sought.isdisjoint(sought_ids(waiter.request_id, waiter.alias))


def _has_no_room(timeline: Timeline, waiter: Waiter) -> bool:
    """Return whether a timeline would have too many deleted spans after a request."""
    if len(timeline.deleted_spans) + 2 * (waiter.kinds.count(ERASE) - 1) < MAX_DELETED_SPANS or WIPE in waiter.kinds:
        return False
    spans = [key for kind, key in zip(waiter.kinds, waiter.keys, strict=True) if kind == ERASE]
    deleted_spans = timeline.deleted_spans
    for key in spans:
        deleted_spans = with_span(deleted_spans, DeletedSpan(*span_of(key), timeline.chosen))
    return counted_spans(deleted_spans) > MAX_DELETED_SPANS


def _merge(waiters: list[Waiter]) -> tuple[bytes, list[bytes], list[bytes]]:
    """Merge mutations of several requests into one entry.

    The last one of a key wins. A WIPE drops all before it, an ERASE those of its span.
    """
    first = waiters[0]
    if len(waiters) == 1 == len(first.keys):
        return first.kinds, first.keys, first.values
    merged: dict[bytes, tuple[int, bytes]] = {}
    for waiter in waiters:
        for kind, key, value in zip(waiter.kinds, waiter.keys, waiter.values, strict=True):
            if kind == WIPE:
                merged.clear()
            elif kind == ERASE:
                span = DeletedSpan(*span_of(key), 0)
                merged = {
                    earlier: (its_kind, its_value)
                    for earlier, (its_kind, its_value) in merged.items()
                    if its_kind > DELETE or not span.covers(earlier)
                }
            merged.pop(key, None)
            merged[key] = (kind, value)
    if first.is_mixed:
        # An appended item that goes at once stays in the entry, as a deletion: a retry finds its key there.
        for key in appended_keys(first, first.keys):
            merged.setdefault(key, (DELETE, b""))
    return bytes(kind for kind, _ in merged.values()), list(merged), [value for _, value in merged.values()]
