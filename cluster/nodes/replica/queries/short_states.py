"""The states of short timelines in a cut, many in a slice (*pure*); see `dumps.py` and `bulk_reads.py`.

They are those that a dump would read one by one, but for `Dump.ids_since_us`. It still does that for a timeline that is
long, has receipts or an open entry, or holds a bucket's links. Frozen rows don't change, so what one slice has read
holds in the next.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence, Set
from functools import lru_cache

import msgspec

from ....model.keys import is_system
from ....model.messages import FINGERPRINT_BYTES, NO_BALLOT, Dump, TimelineState
from ....model.messages.deletion_summary import DeletionSummary
from ..state.core import Core
from ..state.engine import Row
from ..state.past_deletions import summary_to
from ..state.row_kinds import ITEM, LOG, RECEIPT
from ..state.rows import decode_records, prefix_end, row_head_of
from ..state.timeline import Timeline
from .bulk_reads import ShortTimelines, State, VisibleColumns, announce, as_timeline, states_of
from .slices import Slices

_HEAD_BYTES = 100  # of a state without rows and log

_encode = msgspec.msgpack.Encoder().encode

Sized = tuple[TimelineState, int]
"""A state, and about how many bytes were read for it."""
_Wanted = tuple[int, bytes, int]  # of a state that has to be sent: index, fingerprint, and the bytes of its rows


class Fingerprint:
    """Hashes a timeline's facts and receipts, and its rows as they are read. `size`: the bytes of the last two.

    Receipts expire without a new version, and a backup must not keep them for longer.
    """

    __slots__ = ("_hash", "size")

    def __init__(self, key: bytes, state: State, receipts: bytes | None) -> None:
        facts = _encode((key, state.chosen, state.origin, state.log_low, state.wiped, state.deleted_spans))
        self._hash = hashlib.sha256(facts if receipts is None else facts + _encode(receipts))
        self.size = len(receipts) if receipts else 0

    def add(self, rows: list[Row]) -> None:
        encoded = _encode(rows)
        self._hash.update(encoded)
        self.size += len(encoded)

    def result(self) -> bytes:
        return self._hash.digest()[:FINGERPRINT_BYTES]


class ShortStates:
    """Reads ahead among the ascending `timelines` of one answer. `found`: the states that are ready.

    `expect`: is given the timelines of each batch that are sure to be read one by one.
    """

    def __init__(
        self,
        core: Core,
        message: Dump,
        timelines: Sequence[bytes],
        known: Set[bytes] | None,
        expect: Callable[[list[bytes]], object],
    ) -> None:
        self.found: dict[bytes, Sized] = {}
        self._core = core
        self._timelines = timelines
        self._known = known
        self._expect = expect
        self._limit = message.limit_bytes
        self._since_us = message.ids_since_us
        self._receipts = b"" if message.with_receipts else None
        self._last = message.cursor if message.at >= 0 else b""  # of the batch; first the one that is continued
        self._untried: dict[bytes, State] = {}  # of the batch
        self._summaries: dict[tuple[object, ...], bytes] = {}

    def read(self, key: bytes) -> Slices[Sized | None]:
        """Return the state of the next timeline, None if it has to be read by itself."""
        try:
            if key > self._last:
                start = bisect_left(self._timelines, key)
                yield from self._begin(self._timelines[start : start + self._core.settings.slice_rows])
            if key in self._untried:
                yield from self._read_rows()
        except Exception:  # it comes again when the batch is read one by one, and shows which timeline is at fault
            self._untried = {}
        return self.found.pop(key, None)

    def _begin(self, batch: Sequence[bytes]) -> Slices[None]:
        """Find the timelines of a batch that may be short."""
        core, self._last = self._core, batch[-1]
        keys = [key for key in batch if not is_system(key)]
        yield from announce(core, keys, [LOG, RECEIPT] if core.receipts.may_have_any else [LOG])
        if core.quarantine.has_timelines:
            keys = [key for key in keys if not core.quarantine.covers(key)]
        keys = self._without_receipts(keys)
        states = dict(zip(keys, states_of(core, keys), strict=True))
        # Only the log has the origin of a timeline whose meta row has no ballot.
        vague = [key for key, one in states.items() if one.ballot == NO_BALLOT and one.log_low <= one.chosen]
        states |= {timeline.key: timeline for timeline in core.timelines.read_absent(vague)}
        self._untried = {
            key: state
            for key, state in states.items()
            if state.chosen
            and state.chosen - state.log_low < core.settings.slice_rows - 1
            and not (isinstance(state, Timeline) and state.record is not None)
        }
        self._expect([key for key in batch if key not in self._untried and not is_system(key)])
        yield

    def _without_receipts(self, keys: list[bytes]) -> list[bytes]:
        if not keys or self._receipts is None or not self._core.receipts.may_have_any:
            return keys
        end = prefix_end(RECEIPT + keys[-1])
        seek, name, found = self._core.engine.seeker_once(end), b"", []
        for key in keys:
            if name < (prefix := RECEIPT + key):
                name, _ = next(seek(prefix), (end, b""))
            if name == end or not name.startswith(prefix):
                found.append(key)
        return found

    def _read_rows(self) -> Slices[None]:
        """Try the next timelines, at least one."""
        keys, states = list(self._untried), list(self._untried.values())
        items = yield from self._stored(keys, ITEM)
        del states[len(items.keys) :]
        wanted = self._unknown(items, states)
        for key in keys[: max(1, len(items.keys) + items.is_stuck)]:
            del self._untried[key]
        if wanted:
            visible = items.visible(states)
            wanted = self._with_needed_logs(keys, wanted, states, visible)
        yield
        while wanted:
            logs = yield from self._stored([keys[at] for at, _, _ in wanted], LOG)
            self._complete(logs, wanted, states, visible)
            del wanted[: max(1, len(logs.keys) + logs.is_stuck)]
            yield

    def _stored(self, keys: list[bytes], kind: bytes) -> Slices[ShortTimelines]:
        yield from announce(self._core, keys, [kind])
        rows = ShortTimelines(self._core, keys, kind)
        rows.take(keys)
        rows.close()
        return rows

    def _unknown(self, items: ShortTimelines, states: list[State]) -> list[_Wanted]:
        """Give the states that the backup has already, and return the others."""
        wanted, known, stored, start = [], self._known, items.stored, 0
        for at, (key, state, end) in enumerate(zip(items.keys, states, items.ends, strict=True)):
            fingerprint = Fingerprint(key, state, self._receipts)
            fingerprint.add(stored[start:end])
            if known is None:
                wanted.append((at, b"", fingerprint.size))
            elif (digest := fingerprint.result()) not in known:
                wanted.append((at, digest, fingerprint.size))
            else:
                same = TimelineState(key, state.chosen, state.wiped, [], 0, False, [], [], state.deleted_spans, digest)
                self.found[key] = same, fingerprint.size
            start = end
        return wanted

    def _with_needed_logs(
        self, keys: list[bytes], wanted: list[_Wanted], states: list[State], rows: VisibleColumns
    ) -> list[_Wanted]:
        """Give the states whose logs have only old request ids and no deletions, and return the others.

        A visit raises `floor` to each entry that it finds to delete anything (`upkeep/old_entries.py`).
        """
        (names, values, starts), others, since_s = rows, [], self._since_us // 1_000_000
        most_ids = self._core.settings.request_id_entries
        for one in wanted:
            at, digest, size = one
            state, its = states[at], slice(starts[at], starts[at + 1])
            only_puts = state.checked == state.chosen <= most_ids and state.log_low == 1 and not state.floor
            may_be_old = only_puts and state.stamp < since_s and size + _HEAD_BYTES < self._limit
            if may_be_old and max(map(row_head_of, values[its]), default=(0,))[0] < self._since_us:
                whole = TimelineState(
                    keys[at], state.chosen, 0, [], 0, False, names[its], values[its], (), digest, state.stamp
                )
                whole.deletions, whole.receipts = _summary_of_puts(state.chosen), self._receipts
                self.found[keys[at]] = whole, size + _HEAD_BYTES
            else:
                others.append(one)
        return others

    def _complete(self, logs: ShortTimelines, wanted: list[_Wanted], states: list[State], rows: VisibleColumns) -> None:
        """Give the states of the timelines whose logs were read."""
        (names, values, starts), summaries = rows, self._summaries
        records = decode_records([row for _, row in logs.stored])
        ids, most_ids = [record.request_ids for record in records], self._core.settings.request_id_entries
        deleting = [at for at, record in enumerate(records) if not record.keys or any(record.kinds)]
        have_deletions, end = {bisect_right(logs.ends, at) for at in deleting}, 0
        for number, (key, (at, digest, size)) in enumerate(zip(logs.keys, wanted, strict=False)):
            state, first, end = states[at], end, logs.ends[number]
            chosen, spans = state.chosen, state.deleted_spans
            # A cut has no `Batches` in its summaries, so they are the same for all logs that only put items.
            facts = (key,) if number in have_deletions else (state.deletions, state.wiped, spans, state.log_low, chosen)
            if end - first != chosen + 1 - state.log_low:
                continue
            if facts not in summaries:
                log = list(enumerate(records[first:end], state.log_low))
                summaries[facts] = summary_to(self._core, as_timeline(key, state), chosen, last=log[-most_ids:])
            last = list(enumerate(ids[first:end], state.log_low))[-most_ids:]
            its = slice(starts[at], starts[at + 1])
            whole = TimelineState(key, chosen, state.wiped, last, 0, False, names[its], values[its], spans, digest)
            whole.deletions, whole.receipts = summaries[facts], self._receipts
            if (size := size + logs.sizes[number] + _HEAD_BYTES) < self._limit:
                self.found[key] = whole, size


@lru_cache(maxsize=256)
def _summary_of_puts(version: int) -> bytes:
    return DeletionSummary(through=version).encode()
