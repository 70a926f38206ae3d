"""Keys and values of the main rows of a replica: log records, items and meta rows. `row_kinds.py` lists all kinds.

A value is written once, in its `R` row, at accept time. A row above the chosen version is invisible. `M` may lag: an
accepted entry e proves that e-1 is chosen, so what `M` does not record yet is found in the log itself.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from functools import lru_cache

import msgspec

from ....model.keys import ITEM_KEY_END as ITEM_KEY_END
from ....model.keys import ROW_HEAD_BYTES as ROW_HEAD_BYTES
from ....model.keys import TIMESTAMP_BYTES as TIMESTAMP_BYTES
from ....model.keys import VERSION_BYTES as VERSION_BYTES
from ....model.messages import DELETE, ERASE, NO_BALLOT, NO_BOOT_ID, PUT, WIPE, Ballot, BootId, boot_id_of, round_of
from ....model.timelines.deleted_spans import DeletedSpans, decode_spans, encode_spans
from ....model.timelines.id_kinds import LAST_STAMP
from ....model.timelines.version_bases import Jump
from .row_kinds import FACT, ITEM, LOG, META, TASK

_U64 = struct.Struct(">Q")
_META = struct.Struct("<11q")
_MORE = struct.Struct("<cqqq")  # follows unless its numbers are all 0, as in folders of formats 2 and 3
_MORE_TAG = b"\xc1"  # begins nothing in MessagePack, so no deleted spans
_SUMMARY = struct.Struct(">cH")  # a tag, and the length of `deletions`
_SUMMARY_TAG = b"\xc5"  # begins bytes in MessagePack, so no deleted spans
_SHORT = struct.Struct("<q")  # begins the meta row of a timeline without a log: `chosen`, negated
_ROW_HEAD = struct.Struct("<qB")
SYSTEM_BYTES = 6  # length of a system timeline's key
REQUEST_ID_BYTES = 16


OFFERED: Ballot = (-1, (-1, 0, 1))
"""The ballot of a proposer's own copy of an offer (`paxos/round_zero.py`): above `NO_BALLOT`, below all others."""


class Record(msgspec.Struct, array_like=True, gc=False):
    """One accepted log entry without its values. A record without keys may stand for a trimmed entry's ids.

    Like `Value` it is not tracked by the garbage collector.

    `vote`: False if this replica copied the record after it had lost its data. It then only knows that another replica
    accepted the entry: it reports this in a Promise, but never counts it as a vote. `jump`: see `jumps.py`.
    """

    ballot: Ballot
    origin: BootId
    written: int
    request_ids: list[bytes]
    kinds: bytes
    keys: list[bytes]
    vote: bool = True
    jump: Jump | None = None

    @property
    def chosen_ballot(self) -> Ballot:
        """The ballot at which the entry was chosen, if it was. The record of an offer is not rewritten for that."""
        return (0, self.origin) if self.ballot == OFFERED else self.ballot


class TimelineMeta(msgspec.Struct):
    """Facts of one timeline that its log records do not hold.

    `floor`: entries up to this one can't be sent as log entries any more, because rows they refer to were evicted,
    superseded or replaced by a state transfer. `log_low`: the oldest record still there. `wiped`: items of a version
    up to this one are deleted; `deleted_spans`: so are these spans. `promised`: valid for entry `promised_entry` only.
    `log_split`, `log_bytes`: where the younger part of the log tail begins, and its bytes; see `Maintenance.trim`.

    `checked`, `forgotten`: see `upkeep/old_entries.py`. `written`: no write is later whose record is gone, or has
    too early a time (microseconds, 0 if unknown).
    `deletions`: an encoded `DeletionSummary`, see `past_deletions.py`.
    A meta row of a timeline without records is stored in a short form, with `origin`.

    `ballot`, `origin`: of entry `chosen`. `stamp`: no request id in the log up to there has a greater one. These three
    spare reading the log. They are stored in the place of the promise, with a negative entry that no earlier release
    takes for one: so only if there is no promise, and the entry was chosen at a ballot of its origin.
    """

    chosen: int = 0
    floor: int = 0
    log_low: int = 1
    wiped: int = 0
    promised_entry: int = 0
    promised: Ballot = NO_BALLOT
    log_split: int = 1
    log_bytes: int = 0
    deleted_spans: DeletedSpans = ()
    checked: int = 0
    forgotten: int = 0
    written: int = 0
    origin: BootId = NO_BOOT_ID
    ballot: Ballot = NO_BALLOT
    stamp: int = LAST_STAMP
    deletions: bytes = b""

    def encode(self) -> bytes:
        assert self.promised_entry >= 0 and self.stamp >= 0, "The layout of a meta row"  # a sign tells the two apart
        if 0 < self.chosen == self.floor < self.log_low:
            promised = self.promised if self.promised_entry == self.log_low else None
            rest = self.wiped, self.checked, self.forgotten, self.written, self.origin, promised, self.deleted_spans
            return _SHORT.pack(-self.chosen) + _record_encoder.encode(
                (*rest, self.deletions) if self.deletions else rest
            )
        entry, (number, boot_id) = self.promised_entry, self.promised
        if not entry and self.log_low <= self.chosen and boot_id_of(self.ballot) == self.origin and _fits(self.ballot):
            entry, (number, boot_id) = -1 - self.stamp, self.ballot
        log = self.log_split, self.log_bytes
        row = _META.pack(self.chosen, self.floor, self.log_low, self.wiped, entry, number, *boot_id, *log)
        if self.checked or self.forgotten or self.written:
            row += _MORE.pack(_MORE_TAG, self.checked, self.forgotten, self.written)
        if self.deletions:
            row += _SUMMARY.pack(_SUMMARY_TAG, len(self.deletions)) + self.deletions
        return row + encode_spans(self.deleted_spans) if self.deleted_spans else row

    @classmethod
    def decode(cls, row: bytes) -> TimelineMeta:
        if row[_SHORT.size - 1] & 0x80:
            chosen = -_SHORT.unpack_from(row)[0]
            short = _short_decoder.decode(row[_SHORT.size :])
            entry, promised = (0, NO_BALLOT) if short.promised is None else (chosen + 1, short.promised)
            rest = short.deleted_spans, short.checked, short.forgotten, short.written, short.origin
            meta = cls(chosen, chosen, chosen + 1, short.wiped, entry, promised, chosen + 1, 0, *rest)
            meta.deletions = short.deletions
            return meta
        chosen, floor, log_low, wiped, entry, number, replica, incarnation, boot, split, size = _META.unpack_from(row)
        boot_id = replica, incarnation, boot
        if entry < 0:
            meta = cls(chosen, floor, log_low, wiped, 0, NO_BALLOT, split, size)
            meta.origin, meta.ballot, meta.stamp = boot_id, (number, boot_id), ~entry
        else:
            meta = cls(chosen, floor, log_low, wiped, entry, (number, boot_id), split, size)
        if len(row) > (end := _META.size):
            if row.startswith(_MORE_TAG, end):
                _, meta.checked, meta.forgotten, meta.written = _MORE.unpack_from(row, end)
                end += _MORE.size
            if row.startswith(_SUMMARY_TAG, end):
                start, end = end + _SUMMARY.size, _summary_end(row, end)
                meta.deletions = row[start:end]
            meta.deleted_spans = decode_spans(row[end:])
        return meta


class _ShortMeta(msgspec.Struct, array_like=True, gc=False):
    """What follows `chosen` in the meta row of a timeline without records."""

    wiped: int
    checked: int
    forgotten: int
    written: int
    origin: BootId
    promised: Ballot | None
    deleted_spans: DeletedSpans
    deletions: bytes = b""


_short_decoder = msgspec.msgpack.Decoder(_ShortMeta)
_record_encoder = msgspec.msgpack.Encoder()
_record_decoder = msgspec.msgpack.Decoder(Record)
_WITHOUT_JUMP = b"\x97"  # seven fields: the last is stored only if it is set


@lru_cache(maxsize=64)  # it is asked for each meta row, and a few ballots are in use
def _fits(ballot: Ballot) -> bool:
    """Return whether a ballot is one that a boot can have used, and that a meta row can hold."""
    return min(round_of(ballot), *boot_id_of(ballot)) >= 0 and max(round_of(ballot), *boot_id_of(ballot)) < 1 << 63


def _summary_end(row: bytes, start: int) -> int:
    """Return where the summary of deletions ends in a meta row, given where its tag is."""
    return start + _SUMMARY.size + int.from_bytes(row[start + 1 : start + _SUMMARY.size])


def is_plain_meta(row: bytes) -> bool:
    """Return whether a meta row has the ballot of its last entry, and neither a promise nor deleted spans."""
    if len(row) != (end := _META.size):
        end += _MORE.size * row.startswith(_MORE_TAG, end)
        if len(row) != (_summary_end(row, end) if row.startswith(_SUMMARY_TAG, end) else end):
            return False
    chosen, _, _, _, entry, *_ = _META.unpack_from(row)
    return bool(chosen > 0 > entry)


def chosen_in(row: bytes) -> int:
    """Return `TimelineMeta.chosen` of a meta row."""
    return abs(int(_SHORT.unpack_from(row)[0]))


def meta_key(timeline: bytes) -> bytes:
    return META + timeline


def log_key(timeline: bytes, entry: int) -> bytes:
    return LOG + timeline + _U64.pack(entry)


def log_keys(timelines: Sequence[bytes], entries: Sequence[int]) -> list[bytes]:
    """Return the `log_key` of an entry of each timeline."""
    return [LOG + timeline + entry for timeline, entry in zip(timelines, map(_U64.pack, entries), strict=True)]


def log_entry(key: bytes) -> int:
    """Return the entry number of a log key."""
    return int(_U64.unpack_from(key, len(key) - 8)[0])


def task_key(timeline: bytes, entry: int) -> bytes:
    return TASK + timeline + _U64.pack(entry)


def rows_prefix(timeline: bytes) -> bytes:
    return ITEM + timeline


def row_key(timeline: bytes, key: bytes, version: int) -> bytes:
    return ITEM + timeline + key + _U64.pack(version)


def version_of(key: bytes) -> int:
    """Return the version in the key of a row."""
    return int(_U64.unpack_from(key, len(key) - VERSION_BYTES)[0])


def boot_id_key(replica: int) -> bytes:
    return FACT + b"life" + bytes((replica,))


IDENTITY_KEY = FACT + b"identity"
CLOCK_KEY = FACT + b"clock"  # the expected time, see `storage/group_clock.py`
LEARNING_KEY = FACT + b"learning"  # how far a learner has copied
RESTORE_KEY = FACT + b"restore"  # which restore this replica takes part in, or has taken part in


row_head: Callable[[int, int], bytes] = _ROW_HEAD.pack
"""Returns the part of a row before the value, given (written, kind)."""


def encode_row(written: int, kind: int, value: bytes) -> bytes:
    return _ROW_HEAD.pack(written, kind) + value


def decode_row(row: bytes) -> tuple[int, int, bytes]:
    """Return (written in microseconds, kind, value) of a row."""
    written, kind = _ROW_HEAD.unpack_from(row)
    return written, kind, row[ROW_HEAD_BYTES:]


row_head_of: Callable[[bytes], tuple[int, int]] = _ROW_HEAD.unpack_from
"""Returns (written, kind) of a row, without a call of Python code."""


def kind_of(row: bytes) -> int:
    """Return whether an item's row is a PUT or a DELETE."""
    return row[ROW_HEAD_BYTES - 1]


def content_of(row: bytes) -> bytes:
    """Return the item's value in its row."""
    return row[ROW_HEAD_BYTES:]


def written_of(row: bytes) -> int:
    """Return when a row was written, in microseconds."""
    return int(_ROW_HEAD.unpack_from(row)[0])


def keys_with_rows(kinds: bytes, keys: list[bytes]) -> list[bytes]:
    """Return the keys of an entry that have a row: deletions of a whole timeline and of spans have none."""
    if WIPE in kinds or ERASE in kinds:
        return [key for kind, key in zip(kinds, keys, strict=True) if kind not in (WIPE, ERASE)]
    return keys


def encode_record(record: Record) -> bytes:
    encoded = _record_encoder.encode(record)
    return encoded if record.jump else _WITHOUT_JUMP + encoded[1:-1]


def last_write(known: int, record: Record, now_us: int) -> int:
    """Return `TimelineMeta.written` once a record is gone.

    Deleting spans or all items counts only if nothing else is known.
    """
    if known and PUT not in record.kinds and DELETE not in record.kinds:
        return known
    return max(known, record.written or now_us)


def ids_record(ballot: Ballot, origin: BootId, request_ids: list[bytes], written: int) -> bytes:
    """Return a record that stands for an entry of which only the request ids are known."""
    return encode_record(Record(ballot, origin, written, request_ids, b"", []))


def without_keys(record: Record) -> bytes:
    """Return the `ids_record` of a chosen entry."""
    return ids_record(record.ballot, record.origin, record.request_ids, record.written)


def decode_record(row: bytes) -> Record:
    return _record_decoder.decode(row)


def decode_records(rows: list[bytes]) -> list[Record]:
    return list(map(_record_decoder.decode, rows))


def prefix_end(prefix: bytes) -> bytes:
    """Return the least byte string above all that start with `prefix` (a prefix of bytes 0xff is never used here)."""
    return (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")


def end_of_rows(prefix: bytes, before: bytes) -> bytes:
    """Return where the rows of all items below `before` end.

    A bound may lie right above an item key (the upper end of a block does). The rows of that item belong to the range,
    but their names continue with a version, and so would sort after the bound.
    """
    if not before:
        return prefix_end(prefix)
    key_end = before.find(b"\x00\x01", TIMESTAMP_BYTES) + 2
    if TIMESTAMP_BYTES < key_end < len(before):
        return prefix + before[:key_end] + b"\xff"
    return prefix + before
