"""Receipts: what a timeline remembers of the requests that had an idempotency key (*pure*).

| row | value |
|---|---|
| `K timeline version` | the `Receipt` of an entry with such requests |
| `I timeline request-id` | that version; also for an alias, and for the key in a tag |
| `P timeline request-id version` | a time, and the item that a `pop` has removed |
| `N keyed` | nothing; the replica has had such rows, so that a damaged block may have taken some |

A replica that has applied a version has the receipts of all entries up to it, until they expire. They are written when
the entry is applied, so they precede any meta row or later record that shows it as chosen, and are never taken back. A
state is installed only after its receipts (`paxos/receipt_copies.py`). Trimming, sinking and deleting items leave
them alone: `upkeep/old_receipts.py` removes them by age, unless a hold keeps them (`timelines/holds.py`).

A popped item is a user's value, and no part of the log record. So it is written when its entry is accepted, and may be
erased before its receipt.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

import msgspec

from ....model.keys import MIN_ITEM_KEY_BYTES
from ....model.messages import DELETE, PUT
from ....model.timelines.fences import NO_ITEM_KEY
from ....model.timelines.id_kinds import (
    ALIAS,
    HOLD,
    KEYED,
    TAG,
    has_holds,
    keyed_id_of,
    sought_ids,
    without_holds,
)
from .engine import Engine
from .row_kinds import FACT, POPPED, RECEIPT, RECEIPT_INDEX
from .rows import TIMESTAMP_BYTES, VERSION_BYTES, Record, kind_of, version_of
from .settings import ReplicaSettings
from .timeline import Timeline

# What an entry did, as far as its answer depends on it.
WROTE, DELETED_ONE, CHANGED_NOTHING = 0, 1, 2

KEYED_KEY = FACT + b"keyed"

_KEPT = {KEYED, ALIAS, TAG, HOLD}  # kinds of ids
_TIME = struct.Struct("<q")
_APPENDED = re.compile(rb"~z?[a-s][0-9][0-9a-s.]*\x00\x01\Z")  # the end of a key that `writes/appends.py` has made


class Receipt(msgspec.Struct, array_like=True, gc=False):
    """What is needed to answer the requests of an entry again.

    `time_us`: when it was applied. `request_ids`: as the entry lists them, b"" for those without a key. `appended`: the
    keys of its appended items. `renewed_us`: a later time from which it expires, in the place of holds that have ended.
    """

    time_us: int
    effect: int
    request_ids: list[bytes]
    appended: list[bytes]
    renewed_us: int = 0

    def lasts_beyond(self, until_us: int) -> bool:
        """Return whether it counts when receipts have expired up to this time."""
        return max(self.time_us, self.renewed_us) > until_us or has_holds(self.request_ids)


encode_receipt = msgspec.msgpack.Encoder().encode
decode_receipt = msgspec.msgpack.Decoder(Receipt).decode


def receipt_key(timeline: bytes, version: int) -> bytes:
    return RECEIPT + timeline + version.to_bytes(VERSION_BYTES)


def index_key(timeline: bytes, sought_id: bytes) -> bytes:
    return RECEIPT_INDEX + timeline + sought_id


def popped_key(timeline: bytes, request_id: bytes, version: int) -> bytes:
    return POPPED + timeline + request_id + version.to_bytes(VERSION_BYTES)


def popped_at_us(row: bytes) -> int:
    """Return the time in the row of a popped item."""
    return int(_TIME.unpack_from(row)[0])


def _has_keyed(request_ids: list[bytes]) -> bool:
    for request_id in request_ids:  # noqa: SIM110 - a generator is slow where this is compiled
        if request_id.startswith(KEYED):
            return True
    return False


def _receipt_of(record: Record, now_us: int) -> Receipt:
    effect = WROTE
    if len(record.kinds) == 1 and record.kinds[0] == DELETE:
        effect = CHANGED_NOTHING if record.keys[0] == NO_ITEM_KEY else DELETED_ONE
    ids = [one if one[:2] in _KEPT else b"" for one in record.request_ids]
    appended = [key for key in record.keys if len(key) > MIN_ITEM_KEY_BYTES and _APPENDED.search(key, TIMESTAMP_BYTES)]
    # The later of two times, so that a proposer whose clock is behind shortens nothing.
    return Receipt(max(record.written, now_us), effect, ids, appended)


def _add_index_rows(name: bytes, request_ids: list[bytes], names: list[bytes], versions: list[bytes]) -> None:
    """Add the index rows of a receipt, given the name of its row, to two columns."""
    prefix, version = RECEIPT_INDEX + name[1:-VERSION_BYTES], name[-VERSION_BYTES:]
    for request_id in request_ids:
        if sought := request_id if request_id.startswith(KEYED) else keyed_id_of(request_id):
            names.append(prefix + sought)
            versions.append(version)


class Receipts:
    """The receipts of one replica.

    `may_have_any`: False spares all work for them. `copied`: for timelines that wait for a state, the version up to
    which their receipts have arrived.
    """

    def __init__(
        self, engine: Engine, settings: ReplicaSettings, wall_us: Callable[[], int], deletion_time_us: Callable[[], int]
    ) -> None:
        self.may_have_any = any(next(engine.scan(kind, kind + b"\xff"), None) for kind in (RECEIPT, POPPED))
        self.copied: dict[bytes, int] = {}
        self._engine = engine
        self._settings = settings
        self._wall_us = wall_us
        self._deletion_time_us = deletion_time_us
        self._counts: dict[bytes, tuple[int, int]] = {}  # timeline -> a version, and the number of receipts up to it
        if self.may_have_any and engine.get(KEYED_KEY) is None:
            engine.put(KEYED_KEY, b"")

    def _note_use(self) -> None:
        if not self.may_have_any:
            self.may_have_any = True
            self._engine.put(KEYED_KEY, b"")

    # ---- writing

    def write(self, timelines: list[Timeline]) -> None:
        """Write the receipts of open entries that are about to be applied, where these have keyed requests."""
        index_names, versions, names, rows = list[bytes](), list[bytes](), [], []
        now_us = 0
        for timeline in timelines:
            record = timeline.record
            assert record is not None, "Applying an entry"
            if not _has_keyed(record.request_ids) or timeline.chosen < self.copied.get(timeline.key, 0):
                continue
            now_us = now_us or self._wall_us()
            name, receipt = receipt_key(timeline.key, timeline.chosen + 1), _receipt_of(record, now_us)
            names.append(name)
            rows.append(encode_receipt(receipt))
            _add_index_rows(name, receipt.request_ids, index_names, versions)
        if names:
            self._engine.put_all(index_names + names, versions + rows)
            self._note_use()

    def receipt_of(self, record: Record) -> Receipt:
        """Return the receipt that an entry gets if it is applied now."""
        return _receipt_of(record, self._wall_us())

    def put_copy(self, name: bytes, row: bytes) -> None:
        """Write a receipt that another replica has sent."""
        self._index(name, decode_receipt(row).request_ids)
        self._engine.put(name, row)

    def restore(
        self, timeline: bytes, request_ids: Iterable[tuple[int, list[bytes]]], rows: Iterable[tuple[bytes, bytes]]
    ) -> None:
        """Make receipts from an installment of a backup's state, for its last entries with aliases and items.

        Work that was under way during the backup comes again, and its `OnceKey` must find what it wrote then.
        """
        aliased = {entry: ids for entry, ids in request_ids if any(one[:2] == ALIAS for one in ids[1:])}
        puts: dict[int, list[bytes]] = {}
        for name, row in rows if aliased else ():
            if version_of(name) in aliased and kind_of(row) == PUT:
                puts.setdefault(version_of(name), []).append(name[:-VERSION_BYTES])
        for entry, keys in puts.items():
            appended = {key for key in keys if _APPENDED.search(key, TIMESTAMP_BYTES)}
            if of_earlier_installments := self.get(timeline, entry):
                appended.update(of_earlier_installments.appended)
            receipt = Receipt(self._wall_us(), WROTE, aliased[entry], sorted(appended))
            self.put_copy(receipt_key(timeline, entry), encode_receipt(receipt))

    def note_moved(self, names: list[bytes], rows: list[bytes]) -> None:
        """Index the receipts among the rows of a bucket that were copied from another group."""
        for name, row in zip(names, rows, strict=True):
            if name.startswith(RECEIPT):
                self._index(name, decode_receipt(row).request_ids)
            elif name.startswith(POPPED):
                self._note_use()

    def _index(self, name: bytes, request_ids: list[bytes]) -> None:
        names, versions = list[bytes](), list[bytes]()
        _add_index_rows(name, request_ids, names, versions)
        self._engine.put_all(names, versions)
        self._note_use()

    def keep_popped(self, name: bytes, written_us: int, item: bytes) -> None:
        """Write the item that an accepted entry pops. If another entry is chosen, nothing refers to the row."""
        self._engine.put(name, _TIME.pack(written_us) + item)
        self._note_use()

    # ---- reading

    def find(self, timelines: list[bytes], request_ids: list[bytes], aliases: list[bytes]) -> list[int]:
        """Return the version that has applied each keyed request; 0 if there is none, or if its key has expired."""
        names, asking = [], []
        for index, timeline in enumerate(timelines):
            for sought in sought_ids(request_ids[index], aliases[index]):
                names.append(index_key(timeline, sought))
                asking.append(index)
        found = [0] * len(timelines)
        for index, row in zip(asking, self._engine.get_many(names), strict=True):
            if row and not found[index]:
                receipt = self.get(timelines[index], int.from_bytes(row))
                if receipt and receipt.lasts_beyond(self.expired_until_us()):
                    found[index] = int.from_bytes(row)
        return found

    def get(self, timeline: bytes, version: int) -> Receipt | None:
        """Return the receipt of an entry, if it has one."""
        row = self._engine.get(receipt_key(timeline, version))
        return None if row is None else decode_receipt(row)

    def popped(self, timeline: bytes, request_id: bytes, version: int) -> bytes:
        """Return the item that an entry has popped; b"" if there was none, or it was erased."""
        return (self._engine.get(popped_key(timeline, request_id, version)) or b"")[_TIME.size :]

    def expired_until_us(self) -> int:
        """Return the time up to which receipts have expired."""
        return self._deletion_time_us() - int(self._settings.keys_for_s * 1e6)

    # ---- the bound

    def may_be_full(self, timeline: Timeline) -> bool:
        """Return False if a timeline surely has room for a receipt. Reads nothing."""
        counted_to, count = self._counts.get(timeline.key, (0, 0))
        return count + timeline.chosen - counted_to >= self._settings.max_keyed_versions

    def is_full(self, timeline: Timeline) -> bool:
        """Return whether a timeline has as many receipts as it may have.

        They are counted only near the limit, and a slice in each call. So after a start a full timeline takes one more
        entry for each slice of its receipts.
        """
        if not self.may_be_full(timeline):
            return False
        key, settings = timeline.key, self._settings
        counted_to, count = self._counts.get(key, (0, 0))
        rows = self._engine.scan(receipt_key(key, counted_to + 1), receipt_key(key, timeline.chosen + 1))
        names = [name for name, _ in islice(rows, settings.slice_rows)]
        counted_to = version_of(names[-1]) if len(names) == settings.slice_rows else timeline.chosen
        self._counts.pop(key, None)
        self._counts[key] = counted_to, count + len(names)
        if len(self._counts) > settings.timelines_in_memory:
            del self._counts[next(iter(self._counts))]
        return count + len(names) >= settings.max_keyed_versions

    # ---- removing

    def release(self, name: bytes, renewed_us: int) -> None:
        """Take the holds out of a receipt, which then expires as if it had been written no earlier than this."""
        if (row := self._engine.get(name)) is not None and has_holds((receipt := decode_receipt(row)).request_ids):
            receipt.request_ids, receipt.renewed_us = without_holds(receipt.request_ids), renewed_us
            self._engine.put(name, encode_receipt(receipt))

    def delete(self, receipts: Sequence[tuple[bytes, Receipt]]) -> None:
        """Delete receipts, given with the names of their rows."""
        indexes = [
            (RECEIPT_INDEX + name[1:-VERSION_BYTES] + keyed_id_of(request_id), name[-VERSION_BYTES:])
            for name, receipt in receipts
            for request_id in filter(None, receipt.request_ids)
        ]
        for (name, version), row in zip(indexes, self._engine.get_many([name for name, _ in indexes]), strict=True):
            if row == version:  # else the key was used again after it had expired
                self._engine.delete(name)
        for name, _ in receipts:
            self._engine.delete(name)
            counted_to, count = self._counts.get(name[1:-VERSION_BYTES], (0, 0))
            if version_of(name) <= counted_to:
                self._counts[name[1:-VERSION_BYTES]] = counted_to, count - 1

    def forget(self, timeline: bytes) -> None:
        """Drop what memory has of a timeline whose rows are deleted, since it has moved to another group."""
        self._counts.pop(timeline, None)
        self.copied.pop(timeline, None)
