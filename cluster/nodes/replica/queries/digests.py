"""Digests of timelines, by which replicas compare their contents while in operation (*pure*).

The digest of a timeline as of version v covers what a reader sees at v in the storage tier: the newest row of each
item, and tombstones where a block may hold their item. It leaves out what may legitimately differ between replicas:
superseded rows, the log, promises, rows that a cold link allows to be evicted, and rows that have expired. Its end
covers the request ids of the last W entries, as far as the log has them; see `digest_parts.py`.
The version of the bucket's system timeline determines which links and horizons apply: digests are comparable at equal
(version, system version).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from itertools import islice, pairwise
from typing import NamedTuple

from ....errors import InvalidRequest
from ....model.keys import (
    MIN_TIMESTAMP,
    bucket_of,
    bucket_prefix,
    is_system,
    parts_table,
    split_item_key,
    split_timeline,
    system_timeline,
    timeline_hash,
)
from ....model.messages import DELETE, AskDigests, Digests, pack_i64, unpack_i64
from ....model.timelines.digest_parts import COUNT_BYTES, DIGEST_BYTES, IDS_BYTES, NO_WIPED, ROWS_BYTES
from ..state.copy_record import donor_of
from ..state.core import Core
from ..state.engine import NAME, Row
from ..state.held_tails import QUERY
from ..state.link_index import NO_LINKS, LinkIndex
from ..state.needs import Need, Part
from ..state.row_kinds import ITEM, LOG, META, end_of
from ..state.rows import (
    VERSION_BYTES,
    decode_record,
    kind_of,
    log_entry,
    log_key,
    prefix_end,
    row_head_of,
    rows_prefix,
    version_of,
)
from .bulk_reads import BulkAnswer, ShortTimelines, State, last_batch, states_of
from .slices import PinnedTimeline, Slices, read_pinned
from .visible_rows import NewestRows

TIMELINES_PER_ANSWER = 400  # about 10 ms of work
TIMELINES_PER_SLICE = 50
LOOKS_PER_ANSWER = 500  # for timelines of one table, about 10 us each
LOOKS_PER_SLICE = 50
BYTES_PER_ANSWER = 1 << 20  # of rows read for one answer; a timeline is never split
_LEAST_BYTES = 64  # that a timeline counts for
_NONE = bytes(DIGEST_BYTES)


class DigestIndex:
    """Digests of one replica's timelines."""

    def __init__(self, core: Core, links: LinkIndex) -> None:
        self.core = core
        self.links = links

    def slices(self, message: AskDigests, owned: Set[int]) -> Slices[tuple[Digests, int]]:
        """Return the answer, and the engine batch that must be durable before it is sent. Sliced, as rows are many."""
        asked, rest = yield from self._asked(message, owned)
        page, keys = _Page(self, message, asked), [key for key, _ in asked]
        yield from page.read(keys, (ITEM, LOG))
        rest, found = keys[page.done] if page.done < len(keys) else rest, page.found
        versions = pack_i64([-1 if one.digest is None else one.version for one in found])
        systems, digests = pack_i64([one.system_version for one in found]), [one.digest or _NONE for one in found]
        columns = keys[: page.done], versions, systems, b"".join(digests)
        answer = Digests(*columns, bucket_of(rest) if rest else -1, rest, self.core.boot_id, donor_of(self.core))
        answer.wiped = pack_i64([one.wiped for one in found])
        self.core.counters.add("digests", len(found))
        return answer, max([self.core.copied_batch, *(one.last_write_batch for one in found)])

    def _asked(self, message: AskDigests, owned: Set[int]) -> Slices[tuple[list[tuple[bytes, int]], bytes]]:
        """Return the timelines, each with its version (-1: the current one), and where to continue, b"" at the end."""
        if message.timelines:
            at = unpack_i64(message.at)
            if len(at) != len(message.timelines):
                raise InvalidRequest(f"malformed AskDigests: {len(at)} versions for {len(message.timelines)} timelines")
            return list(zip(message.timelines, at, strict=True)), b""
        self.core.meta_rows.save_all()
        start = message.cursor or bucket_prefix(max(message.bucket, 0))
        yield from self.core.upcoming.announce([Need(start, Part.NAMES)])
        if message.table:
            found, rest = yield from self._of_table(message.table, start, owned)
        else:
            names = (name for name in self._names(start, b"") if bucket_of(name) in owned)
            found = list(islice(names, TIMELINES_PER_ANSWER + 1))
            rest = found.pop() if len(found) > TIMELINES_PER_ANSWER else b""
        return [(key, -1) for key in found], rest

    def _names(self, low: bytes, high: bytes) -> Iterator[bytes]:
        """Yield the timelines with low <= key < high; b"" for no upper bound."""
        return (name[1:] for name, _ in self.core.engine.scan(META + low, META + high if high else end_of(META)))

    def _of_table(self, table: bytes, start: bytes, owned: Set[int]) -> Slices[tuple[list[bytes], bytes]]:
        """Return the timelines of one table and of its parts, and where to continue, b"" at the end.

        A table's timelines are contiguous within each bucket, so those of other tables are skipped by seeking.
        """
        found: list[bytes] = []
        for look in range(1, LOOKS_PER_ANSWER + 1):
            first = next(self._names(start, b""), None)
            if first is None:
                return found, b""
            bucket = bucket_of(first)
            for name in (table, parts_table(table)):
                low = bucket_prefix(bucket) + bytes((len(name),)) + name
                if bucket in owned and first < prefix_end(low):
                    room = TIMELINES_PER_ANSWER + 1 - len(found)
                    found += islice(self._names(max(low, first), prefix_end(low)), room)
                    if len(found) > TIMELINES_PER_ANSWER:
                        return found, found.pop()
            start = bucket_prefix(bucket + 1)
            if look % LOOKS_PER_SLICE == 0:
                yield
        return found, start

    def read(self, key: bytes, at: int, wiped: int = NO_WIPED) -> Slices[_Found]:
        """Return the digest as of a version, -1 for the current one."""
        found = yield from read_pinned(_Digest(self, key, at, wiped).read)
        self.core.tails.release(key, QUERY, found.version)
        return found


class _Found(NamedTuple):
    """Digest of a timeline as of `version`, and as of `system_version` of its bucket's links.

    `digest`: None if it cannot be computed; `last_write_batch`: engine batch that must be durable first; `nbytes`: size
    of the rows that were read.
    """

    version: int
    system_version: int
    digest: bytes | None
    last_write_batch: int
    nbytes: int
    wiped: int = 0


class _Page(BulkAnswer):
    """The digests of one answer. Timelines that are asked for by name are read one by one: few are current."""

    def __init__(self, index: DigestIndex, message: AskDigests, asked: list[tuple[bytes, int]]) -> None:
        super().__init__(index.core)
        self.found: list[_Found] = []
        self._index = index
        self._asked = asked
        self._is_by_name = bool(message.timelines)
        self._wiped = dict(zip(message.timelines, unpack_i64(message.wiped), strict=False))
        self._size = 0

    @property
    def is_full(self) -> bool:
        return not self._is_by_name and self._size >= BYTES_PER_ANSWER

    def add_short(self, keys: Sequence[bytes]) -> bool:
        if self._is_by_name:
            return True
        core, keys = self.core, keys[:TIMELINES_PER_SLICE]
        logs = ShortTimelines(core, keys, LOG)
        logs.take(keys)
        logs.close()
        items = ShortTimelines(core, keys)
        has_all = items.take(logs.keys)
        states = states_of(core, items.keys)
        row_keys, rows, starts = items.visible(states)
        places = zip(items.keys, states, pairwise(starts), pairwise([0, *logs.ends]), strict=False)
        for key, state, (start, end), (first, last) in places:
            visible = zip(row_keys[start:end], rows[start:end], strict=True)
            self._add(key, -1, _Digest(self._index, key, -1).of_rows(state, visible, logs.stored[first:last]))
            self.done += 1
        return logs.is_stuck if has_all else items.is_stuck

    def add_one(self, key: bytes) -> Slices[bool]:
        if self.core.quarantine.has_lost(key):  # the others can still be compared
            self.found.append(_Found(-1, -1, None, 0, 0))
            return False
        self.core.isolation.set_subject(key)
        _, at = self._asked[self.done]
        found = yield from self._index.read(key, at, self._wiped.get(key, NO_WIPED))
        self._add(key, at, found)
        return self._is_by_name

    def _add(self, key: bytes, at: int, found: _Found) -> None:
        """Also hold a timeline from a request for a version that is gone, until one for a certain version succeeds."""
        held, is_found = self.core.held_versions, found.digest is not None
        if is_found and at >= 0:
            held.release(key)
        elif key in held or (not is_found and at < self.core.timelines.read_only(key).chosen):
            held.hold(self.core.timelines.read_only(key))
        self.found.append(found)
        self._size += found.nbytes


class _Digest:
    """Computation of one timeline's digest as of a version, -1 for the current one."""

    def __init__(self, index: DigestIndex, key: bytes, at: int, wiped: int = NO_WIPED) -> None:
        """`wiped`: see `AskDigests`."""
        self._dropped_to = 0 if wiped == NO_WIPED else wiped + 1  # a tombstone hides only earlier versions
        self._core = index.core
        self._links = index.links
        self._key = key
        self._at = at

    def read(self, whole: bool) -> Slices[_Found | None]:
        """Return the digest; None if rows of the version may have been removed during the read."""
        timeline = self._core.timelines.of(self._key)
        at = timeline.chosen if self._at < 0 else self._at
        system = self._core.timelines.of(system_timeline(bucket_of(self._key)))
        pinned = PinnedTimeline(self._core, timeline, system, at)
        is_cleared = 0 < at <= timeline.cleared
        if is_cleared and (held := self._core.held_versions.deletions_at(timeline, at)):
            pinned.wiped, pinned.deleted_spans = held.wiped, held.deleted_spans
        elif is_cleared or not timeline.floor <= at <= timeline.chosen:
            return _Found(at, pinned.system_version, None, pinned.last_write_batch, 0)
        ids = self._of_ids(timeline, at, self._core.engine.scan)
        is_linked = self._rule_of_links()
        digest = hashlib.blake2b(digest_size=ROWS_BYTES)
        nbytes = _LEAST_BYTES
        newest = NewestRows(rows_prefix(self._key), pinned, at)
        prefix = rows_prefix(self._key)
        for part in pinned.rows(prefix, prefix_end(prefix), whole=whole):
            if part is None:
                return None
            nbytes += _add_rows(digest, newest.of(part), is_linked)
            if pinned.has_more and not whole:
                self._core.tails.hold(self._core.timelines.read_only(self._key), QUERY, at)
                yield
        nbytes += _add_rows(digest, newest.last(), is_linked)
        return _Found(at, pinned.system_version, digest.digest() + ids, pinned.last_write_batch, nbytes, pinned.wiped)

    def of_rows(self, state: State, visible: Iterable[Row], log: list[Row]) -> _Found:
        """Return the digest of the current version, given its visible rows and the whole log."""
        ids = self._of_ids(state, state.chosen, lambda low, high: [row for row in log if low <= row[NAME] < high])
        digest = hashlib.blake2b(digest_size=ROWS_BYTES)
        nbytes = _LEAST_BYTES + _add_rows(digest, visible, self._rule_of_links())
        system, batch = self._core.timelines.of(system_timeline(bucket_of(self._key))), last_batch([state])
        return _Found(state.chosen, system.chosen, digest.digest() + ids, batch, nbytes, state.wiped)

    def _of_ids(self, state: State, at: int, scan: Callable[[bytes, bytes], Iterable[Row]]) -> bytes:
        """Return the end of a digest."""
        low, ids = max(at - self._core.settings.request_id_entries + 1, state.log_low), bytearray()
        for name, encoded in scan(log_key(self._key, low), log_key(self._key, at + 1)):
            for request_id in decode_record(encoded).request_ids:
                ids += log_entry(name).to_bytes(8, "big") + request_id
        count = ((at + 1 - low) % (1 << 8 * COUNT_BYTES)).to_bytes(COUNT_BYTES, "big")
        return count + hashlib.blake2b(ids, digest_size=IDS_BYTES).digest()

    def _rule_of_links(self) -> Callable[[bytes, bytes], bool]:
        """Return a predicate: does a link allow a row to be evicted, or a horizon hide it, or does it hide nothing?

        It does not depend on whether this replica has already deleted the row.
        """
        if is_system(self._key):
            return _is_tombstone
        bucket, table, owner = split_timeline(self._key)
        links = self._links.of_bucket(bucket).tables.get(table, NO_LINKS)
        if not links.links and links.horizon == MIN_TIMESTAMP:
            return _is_tombstone
        owner_hash = timeline_hash(table, owner)
        untouched_from = max(links.horizon, links.sunk_before())

        def is_linked(name: bytes, row: bytes) -> bool:
            timestamp = split_item_key(name[:-VERSION_BYTES])[0]
            if timestamp >= untouched_from:  # as most rows are
                return _is_tombstone(name, row)
            if timestamp < links.horizon:
                return True
            written, kind = row_head_of(row)
            if kind == DELETE and version_of(name) <= self._dropped_to:
                return True
            linked = links.overlapping(timestamp, timestamp)
            rules = [rule for link in linked for rule in link.rules_of(owner_hash) if timestamp < rule.event_before]
            if kind == DELETE and not (rules and any(link.blocks_of(owner) for link in linked)):
                return True
            return any(rule.covers(version_of(name), written) for rule in rules)

        return is_linked


def _add_rows(digest: hashlib.blake2b, rows: Iterable[Row], is_linked: Callable[[bytes, bytes], bool]) -> int:
    """Hash the rows that count, and return their bytes."""
    nbytes = 0
    for name, row in rows:
        if not is_linked(name, row):
            digest.update(len(name).to_bytes(4, "big") + name + len(row).to_bytes(4, "big") + row)
            nbytes += len(name) + len(row)
    return nbytes


def _is_tombstone(name: bytes, row: bytes) -> bool:
    return kind_of(row) == DELETE
