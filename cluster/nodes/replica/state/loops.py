"""Loops over the timelines of one step, which take most of the time of writes (*pure*).

They have no rules of their own. Either the single path runs the same loop for one timeline, or the loop calls the same
functions as the single path, and leaves to it every entry that one of them objects to (docs/internals/safety-rules.md).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence, Set
from typing import NamedTuple

from ....model.keys import MAX_ID_BYTES, MIN_ITEM_KEY_BYTES
from ....model.messages import (
    DELETE,
    ERASE,
    NO_BALLOT,
    OK,
    PUT,
    WIPE,
    Accepts,
    Ballot,
    Value,
    Write,
    boot_id_of,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ....model.timelines.fences import NO_ITEM_KEY
from ....model.timelines.id_kinds import ids_in, listed_alias
from ....model.timelines.version_bases import Jump
from .row_kinds import ITEM, LOG
from .rows import (
    ITEM_KEY_END,
    REQUEST_ID_BYTES,
    ROW_HEAD_BYTES,
    SYSTEM_BYTES,
    VERSION_BYTES,
    Record,
    TimelineMeta,
    encode_record,
    is_plain_meta,
    meta_key,
    row_head,
)
from .settings import ReplicaSettings
from .timeline import Proposal, Timeline, Waiter, WaitingMessage
from .version_cache import DIRTY

MAX_ITEM_KEY_BYTES = MIN_ITEM_KEY_BYTES + 2 * MAX_ID_BYTES
ALONE = [bytes((kind,)) for kind in (PUT, DELETE)]  # the kinds of a request with one item
_EMPTY = TimelineMeta()
_NEW = Timeline(b"", _EMPTY).meta()  # of a timeline to which nothing has happened yet
_NEW_ROW = _NEW.encode()
_version_bytes: Callable[[int], bytes] = struct.Struct(">Q").pack
frame_head: Callable[[int], bytes] = struct.Struct("<I").pack  # of a part of that length, in a digest


def is_item_key(key: bytes) -> bool:
    """Return whether bytes can be an item key: long enough for a timestamp, with an end marker, and not too long."""
    return MIN_ITEM_KEY_BYTES <= len(key) <= MAX_ITEM_KEY_BYTES and key.endswith(ITEM_KEY_END)


def has_task(timeline: bytes, kinds: bytes) -> bool:
    """Return whether an entry gives work to maintenance: it has links, or deletes many items at once."""
    return len(timeline) == SYSTEM_BYTES or WIPE in kinds or ERASE in kinds


def _is_common(timeline: bytes, kinds: bytes, jump: Jump | None) -> bool:
    """Return whether the column path may take an entry."""
    return len(kinds) > 0 and jump is None and not has_task(timeline, kinds)


def _are_different_items(kinds: bytes, keys: list[bytes]) -> bool:
    """Return whether a request only puts or deletes items, and none twice: its entry is then the request as it is."""
    if max(kinds) > DELETE or NO_ITEM_KEY in keys:
        return False
    return all(map(is_item_key, keys)) and len(set(keys)) == len(keys)


class Requests(NamedTuple):
    """A `Write` with its columns unpacked. `lows`: where the items of each request begin in `kinds` and `keys`."""

    message: Write
    seen: list[int]
    conditions: list[int]
    lows: list[int]
    kinds: bytes
    keys: list[bytes]


def claim_all(
    timelines: list[Timeline | None], rights: list[bool], requests: Requests, ballot: Ballot, window: int
) -> tuple[list[int], list[int]]:
    """Use the right to round 0 of the next entry of each timeline for a request, if that is of the common kind.

    A common request puts or deletes items, and `Proposer` would immediately make an entry of it alone. Return the
    indices of the common ones, whose timelines have accepted `ballot` from here on, and of the others.

    `rights`: whether round 0 of the next entry is open to the boot that has this ballot.
    """
    message, seen, conditions, lows, kinds, keys = requests
    request_ids = message.request_ids
    usual: list[int] = []
    others: list[int] = []
    for index, timeline in enumerate(timelines):
        request_id, low, high = request_ids[index], lows[index], lows[index + 1]
        if (
            timeline is not None
            and high > low
            and (high == low + 1 or _are_different_items(kinds[low:high], keys[low:high]))
            and kinds[low] <= DELETE
            and len(request_id) == REQUEST_ID_BYTES
            and keys[low] != NO_ITEM_KEY
            and _is_common(timeline.key, ALONE[kinds[low]], None)
            and not timeline.is_occupied
            and is_item_key(keys[low])
            and rights[index]
            and timeline.is_unused()
            and not timeline.needs_ids(request_id)
            and not timeline.entry_of(request_id)
            and not timeline.is_stale(request_id, seen[index], window)
            and not timeline.lacks(seen[index], conditions[index])
            and not timeline.has_passed(conditions[index])
        ):
            timeline.accepted = ballot  # here, since a message may name a timeline twice
            usual.append(index)
        else:
            others.append(index)
    return usual, others


def propose_all(
    timelines: list[Timeline],
    indices: list[int],
    requests: Requests,
    job: WaitingMessage,
    deadline: float,
    attempt: Proposal,
    written: int,
    on_broken_rule: Callable[[bytes, Exception], object],
) -> tuple[list[Value], int]:
    """Let the claimed requests at `indices` wait for proposals like `attempt`. Return the values, and their bytes."""
    message, seen, conditions, lows, kinds, keys = requests
    request_ids, contents, aliases, by_item = message.request_ids, message.values, message.aliases, message.by_item
    ballot, phase, due, is_offer = attempt.ballot, attempt.phase, attempt.due, attempt.is_offer
    values: list[Value] = []
    total, origin = 0, boot_id_of(ballot)
    for at, timeline in enumerate(timelines):
        index = indices[at]
        request_id, condition, low, high = request_ids[index], conditions[index], lows[index], lows[index + 1]
        try:  # `claim_all` has judged it
            assert timeline.record is None, "The right to round 0"
            assert condition < 0 or condition == timeline.chosen, "A request is applied once"
        except AssertionError as error:
            on_broken_rule(timeline.key, error)
        value = Value(origin, written, ids := [request_id], kinds[low:high], keys[low:high], contents[low:high])
        size = 0
        while low < high:
            size += len(keys[low]) + len(contents[low])
            low += 1
        timeline.waiting[request_id] = waiter = Waiter(
            request_id, seen[index], condition, value.kinds, value.keys, value.values, size, deadline, [(job, index)]
        )
        waiter.sent = True
        if aliases and (alias := aliases[index]):
            waiter.alias, listed = alias, listed_alias(alias)
            ids += [listed] if len(listed) == REQUEST_ID_BYTES else ids_in(listed)
        if by_item:  # it matters if another value is chosen for the entry
            waiter.by_item = bool(by_item[index])
        timeline.proposal = proposal = Proposal(timeline.chosen + 1, ballot, phase, due, value)
        proposal.is_offer = is_offer
        values.append(value)
        total += size
    return values, total


def accept_batch_columns(values: list[Value]) -> tuple[bytes, bytes, bytes, bytes, bytes, list[bytes], list[bytes]]:
    """Return values as the columns of an `Accepts`, from `written` on."""
    written, id_counts, ids, counts, kinds, keys, contents = [], [], [], [], [], [], []
    for value in values:
        written.append(value.written)
        id_counts.append(len(value.request_ids))
        ids += value.request_ids
        counts.append(len(value.keys))
        kinds.append(value.kinds)
        keys += value.keys
        contents += value.values
    return pack_i64(written), pack_u32(id_counts), b"".join(ids), pack_u32(counts), b"".join(kinds), keys, contents


def accept_batch_values(message: Accepts, entries: list[int]) -> list[Value]:
    """Return the values in the columns of an `Accepts`."""
    written, id_counts, counts = unpack_i64(message.written), unpack_u32(message.id_counts), unpack_u32(message.counts)
    origin, ids, kinds, keys, contents = (
        message.boot_id,
        message.request_ids,
        message.kinds,
        message.keys,
        message.values,
    )
    values: list[Value] = []
    high = id_at = 0
    for index, entry in enumerate(entries):
        request_ids = []
        for _ in range(id_counts[index]):
            request_ids.append(ids[id_at : id_at + REQUEST_ID_BYTES])
            id_at += REQUEST_ID_BYTES
        low, high = high, high + counts[index]
        value = Value(origin, written[index], request_ids, kinds[low:high], keys[low:high], contents[low:high])
        if message.jump_to:
            value.jump = entry - 1, message.jump_to
        values.append(value)
    return values


def admit_all(
    timelines: list[Timeline | None], rights: list[bool], entries: list[int], values: list[Value], ballot: Ballot
) -> tuple[list[Timeline], list[Value], list[int]]:
    """Do the same as `claim_all` for entries that a peer proposes. Return the common ones, and indices of the others.

    An entry is common if it only puts or deletes items, and is the next one of a timeline that has nothing open.
    """
    usual, their_values, others = [], [], []
    for index, timeline in enumerate(timelines):
        value = values[index]
        if (
            timeline is not None
            and _is_common(timeline.key, value.kinds, value.jump)
            and rights[index]
            and timeline.accepted == NO_BALLOT
            and timeline.may_accept(entries[index], ballot)
        ):
            timeline.accepted = ballot
            usual.append(timeline)
            their_values.append(value)
        else:
            others.append(index)
    return usual, their_values, others


def entry_rows(
    timelines: list[Timeline], ballot: Ballot, values: list[Value], vote: bool, batch: int
) -> tuple[list[bytes], list[bytes]]:
    """Make a value the open entry of each timeline. Return the names and values of its rows, for engine batch `batch`.

    They come one kind after the other: RocksDB inserts ascending keys faster.
    """
    log_names, records, meta_names, metas, item_names, rows = [], [], [], [], [], []
    for index, timeline in enumerate(timelines):
        value, key, version = values[index], timeline.key, _version_bytes(timeline.chosen + 1)
        written, kinds, items, contents = value.written, value.kinds, value.keys, value.values
        assert len(kinds) == len(items) == len(contents), "The layout of rows"
        record = Record(ballot, value.origin, written, value.request_ids, kinds, items, vote, value.jump)
        encoded = encode_record(record)
        log_names.append(LOG + key + version)
        records.append(encoded)
        size = len(encoded)
        for at in range(len(kinds)):
            if kinds[at] != WIPE and kinds[at] != ERASE:
                item_names.append(b"".join((ITEM, key, items[at], version)))
                rows.append(row_head(written, kinds[at]) + contents[at])
                size += len(contents[at])
        if not timeline.chosen:  # every timeline with any state has a meta row, which peers use to find it
            meta = timeline.meta()
            meta_names.append(meta_key(key))
            metas.append(_NEW_ROW if meta == _NEW else meta.encode())
        timeline.accepted, timeline.record, timeline.learned = ballot, record, not vote
        timeline.open_bytes, timeline.last_write_batch = size, batch
    return log_names + meta_names + item_names, records + metas + rows


def accepted_at(
    timelines: Sequence[Timeline | None], entries: list[int], ballot: Ballot
) -> tuple[dict[bytes, Timeline], list[int]]:
    """Return, by key, the timelines that have accepted a common entry at a ballot; and the indices of the others."""
    usual, others = {}, []
    for index, timeline in enumerate(timelines):
        if (
            timeline is not None
            and timeline.has_accepted(entries[index], ballot)
            and (record := timeline.record) is not None  # else the object has left the memory
            and _is_common(timeline.key, record.kinds, record.jump)
            and timeline.noted < 0  # which the single path asserts of a proposer
        ):
            usual[timeline.key] = timeline
        else:
            others.append(index)
    return usual, others


def apply_all(timelines: list[Timeline], ballot: Ballot, window: int) -> tuple[list[Record], int]:
    """Apply the open entry of each timeline. Return their records, and how many more request ids are in memory."""
    records, more = [], 0
    for timeline in timelines:
        records.append(record := timeline.apply(ballot))
        if timeline.ids is not None:
            more += timeline.remember(timeline.chosen, record.request_ids, window)
    return records, more


def finish_all(
    timelines: list[Timeline],
    records: list[Record],
    settings: ReplicaSettings,
    drop: Callable[[Timeline, Waiter, int, int], object],
    end_proposal: Callable[[Timeline], object],
    on_error: Callable[[bytes, Exception], object],
) -> list[int]:
    """Answer the request of each entry that was just applied, and end its proposal, if nothing else waits.

    Return the indices of the timelines that have more to do: something else in progress, or a log to trim.
    """
    keep_entries, keep_bytes = settings.log_keep_entries, settings.log_keep_bytes
    others = []
    for index, timeline in enumerate(timelines):
        if len(timeline.waiting) == 1 and timeline.proposal is not None and not timeline.settles:
            waiter = timeline.waiting.get(records[index].request_ids[0]) if records[index].request_ids else None
            if waiter is not None and timeline.proposal.entry == timeline.chosen:
                try:
                    drop(timeline, waiter, OK, timeline.chosen)
                    end_proposal(timeline)
                except Exception as error:
                    on_error(timeline.key, error)
                    continue
        if timeline.is_occupied or timeline.has_long_tail(keep_entries, keep_bytes):
            others.append(index)
    return others


def find(timelines: dict[bytes, Timeline], keys: list[bytes]) -> list[Timeline | None]:
    """Return the timeline of each key, None if it is not in memory."""
    return list(map(timelines.get, keys))


def chosen_of(timelines: list[Timeline | None]) -> list[int]:
    """Return the last chosen entry of each timeline, -1 for None."""
    return [-1 if timeline is None else timeline.chosen for timeline in timelines]


def begin(keys: list[bytes], digests: list[bytes]) -> list[Timeline]:
    """Return timelines without entries."""
    return [Timeline(key, _EMPTY, digest) for key, digest in zip(keys, digests, strict=True)]


def from_meta_rows(keys: list[bytes], digests: list[bytes], rows: list[bytes]) -> list[Timeline | None]:
    """Return timelines as their meta rows record them; None unless `is_plain_meta`."""
    return [
        Timeline(key, TimelineMeta.decode(row), digest) if is_plain_meta(row) else None
        for key, digest, row in zip(keys, digests, rows, strict=True)
    ]


def meta_rows(timelines: list[Timeline]) -> tuple[list[bytes], list[bytes]]:
    """Return the names and the values of the rows that record how far timelines are chosen."""
    return [meta_key(timeline.key) for timeline in timelines], [timeline.meta().encode() for timeline in timelines]


def changes(
    changed: list[Timeline], durable: int, waiting: list[Timeline], served: Set[int] | None = None
) -> tuple[bytes, bytes, bytes]:
    """Return what the version cache has to record of timelines that have changed: see `VersionTracker`.

    Returned are the digests of those that became dirty, of those that became clean, and the versions of the latter
    (int64 column). Those that are chosen, but not completely durable, are added to `waiting`.
    """
    dirty: list[bytes] = []
    clean: list[bytes] = []
    versions: list[int] = []
    for timeline in changed:
        if timeline.accepted != NO_BALLOT:
            chosen = DIRTY  # it becomes clean again when the open entry is chosen
        elif served is not None and (not timeline.chosen or int.from_bytes(timeline.key[:4], "big") not in served):
            chosen = DIRTY  # another group serves it, or soon may: `forget` can't name empty timelines
        elif timeline.last_write_batch > durable:
            waiting.append(timeline)
            chosen = DIRTY
        else:
            chosen = timeline.chosen
        if timeline.noted == chosen:
            continue
        timeline.noted = chosen
        if chosen == DIRTY:
            dirty.append(timeline.digest)
        else:
            clean.append(timeline.digest)
            versions.append(chosen)
    return b"".join(dirty), b"".join(clean), pack_i64(versions)


def is_newest(key: bytes, version: int, as_of: int, found: bytes) -> bool:
    """Return whether a row is the newest of its item as of a version. Rows of later versions may not be chosen yet.

    Rows come newest first. `found`: the item of the last one that was the newest, b"" for none.
    """
    return version <= as_of and key != found


def newest_rows(
    rows: list[tuple[bytes, bytes]], key_at: int, as_of: int
) -> tuple[list[tuple[bytes, bytes]], list[tuple[bytes, bytes]]]:
    """Return the newest row of each item as of a version, and the rows of later versions. Rows come and go in order.

    `key_at`: where the item key begins in a row's name.
    """
    newest, later, found = [], [], b""
    for row in reversed(rows):
        name = row[0]
        key, version = name[key_at:-VERSION_BYTES], int.from_bytes(name[-VERSION_BYTES:])
        if is_newest(key, version, as_of, found):
            newest.append(row)
            found = key
        elif version > as_of:
            later.append(row)
    return newest[::-1], later[::-1]


ANSWER_ROW_BYTES = 32  # of a row in an answer to a reader, without its key and value


def _version_in(name: bytes) -> int:
    """Like `rows.version_of`. Compiled, such a loop costs a fraction of a call of `struct`."""
    version = 0
    for at in range(len(name) - VERSION_BYTES, len(name)):
        version = version * 256 + name[at]
    return version


def _written_in(row: bytes) -> int:
    """Like `rows.written_of`."""
    written = (row[7] ^ 128) - 128  # the byte with the sign
    for at in range(6, -1, -1):
        written = written * 256 + row[at]
    return written


def plain_rows(
    rows: Iterable[tuple[bytes, bytes]],
    key_at: int,
    cleared: int,
    chosen: int,
    limit: int,
    room: int,
    keys: list[bytes],
    values: list[bytes],
    versions: list[int],
    times: list[int],
) -> tuple[bytes | None, int]:
    """Append a timeline's rows, newest first, to four columns for as long as each is a live item of its own.

    `key_at`: where the item key begins in a row's name. It stops after `limit` rows or `room` bytes, but takes at least
    one. Return the last key if more rows follow, b"" if none do, None at a row of another kind; and the bytes taken.
    """
    size, last, head, overhead = 0, b"", ROW_HEAD_BYTES, ANSWER_ROW_BYTES - ROW_HEAD_BYTES
    for name, row in rows:
        key, version, kind = name[key_at:-VERSION_BYTES], _version_in(name), row[head - 1]
        if not is_newest(key, version, chosen, last) or version <= cleared or kind == DELETE:
            return None, size
        if not limit or (last and size >= room):
            return last, size
        keys.append(last := key)
        values.append(row[head:])
        versions.append(version)
        times.append(_written_in(row))
        size += len(key) + len(row) + overhead
        limit -= 1
    return b"", size


def framed_rows(names: list[bytes], rows: list[bytes], key_at: int) -> bytes:
    """Return rows as the input of a digest: each name from `key_at` on, then its row, both after their lengths."""
    keys = [name[key_at:] for name in names] if key_at else names
    parts = [b""] * (4 * len(rows))
    parts[0::4] = list(map(frame_head, map(len, keys)))
    parts[1::4] = keys
    parts[2::4] = list(map(frame_head, map(len, rows)))
    parts[3::4] = rows
    return b"".join(parts)
