"""A replica's part in a restore: it installs the states of a backup as if they were its first decisions (*pure*).

Why that is safe: a state is installed at version V only where nothing
was ever promised, accepted or chosen for any entry. Until all replicas of the group have the same state durably, no
client is answered, and so nothing is proposed. From then on they are like replicas that have decided entries 1 to V
together and trimmed them all. No boot is the origin of entry V, so none has the right to round 0 of entry V+1: the
first write of a timeline runs Prepare.

Most timelines of the store's own tables are in no part of a backup (`backed_up.py`), and a cluster keeps those that it
has: they describe this cluster's runs of the sink, not data.

Receipts are written before the version of their timeline, so a replica that has the one has the others. They are not
compared, since they expire meanwhile.

A replica that holds anything other than the backup's state refuses it. So a restore can be repeated at any time: what
is there is compared, what is missing is installed.

Most states are whole, and of timelines that the replica has never heard of: `bulk_install.py` takes those.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Container, Iterator, Sequence, Set
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

import msgspec
import xxhash

from ....errors import InvalidRequest, Unavailable
from ....model.keys import (
    bucket_of,
    bucket_prefix,
    have_right_buckets,
    is_system,
    main_table,
    owner_text,
    split_timeline,
)
from ....model.messages import (
    AskRestored,
    Restore,
    RestoredBuckets,
    TimelineState,
    incarnation_of,
    pack_i64,
)
from ....model.timelines.backed_up import is_backed_up
from ....model.timelines.deleted_spans import DeletedSpans, encode_spans
from ..paxos.catch_up import CatchUp
from ..paxos.incoming import add_rows
from ..queries.slices import Slices
from ..state import loops
from ..state.core import Core
from ..state.engine import NAME, Row
from ..state.loops import frame_head
from ..state.row_kinds import META, end_of
from ..state.rows import (
    RESTORE_KEY,
    VERSION_BYTES,
    TimelineMeta,
    decode_record,
    log_entry,
    log_key,
    prefix_end,
    rows_prefix,
)
from ..state.saved_receipts import put_saved
from ..state.timeline import IncomingState, Timeline
from .bulk_install import BulkInstall, first_state, is_whole_and_of_items

DIGEST_BYTES = 16
BUCKETS_PER_ANSWER = 1_000
ROWS_PER_ANSWER = 200_000
ROWS_PER_SLICE = 2_000  # no other request is served during a slice, but peers need regular heartbeats
_LOGS_PER_SLICE = 16  # timelines whose request ids are read
_ROW_BYTES = 4_096  # a larger row counts as several
_HEAD = struct.Struct("<qqI")

Ids = Sequence[tuple[int, list[bytes]]]


class _Installments(NamedTuple):
    """What has arrived of a state: its `rows` (see `TimelineState.after`), and the `cursor` after them."""

    state: IncomingState
    rows: int = 0
    cursor: bytes = b""


class RestoreMarker(msgspec.Struct, array_like=True):
    """Which restore a replica takes part in, and the epoch of the topology that announced it.

    A topology whose epoch is no later may not show yet that the cluster was closed for the restore.
    """

    restore: str = ""
    epoch: int = -1


class BucketDigest:
    """Digest of a bucket, timeline by timeline in key order; computed by replicas and by the holder of the backup."""

    def __init__(self) -> None:
        self.timelines = self.rows = self.nbytes = 0
        self._digest = xxhash.xxh3_128()

    def begin(self, timeline: bytes, version: int, wiped: int, deleted_spans: DeletedSpans, request_ids: Ids) -> None:
        """Start a timeline; its rows follow."""
        self.timelines += 1
        update = self._digest.update
        update(frame_head(len(timeline)) + timeline + _HEAD.pack(version, wiped, len(request_ids)))
        if deleted_spans:
            update(encode_spans(deleted_spans))
        for entry, ids in request_ids:
            update(_HEAD.pack(entry, len(ids), 0) + b"".join(ids))

    def add(self, names: list[bytes], rows: list[bytes], key_at: int = 0) -> None:
        """Add rows of the timeline: item key and version, from `key_at` on in each name, and the engine's value."""
        joined = loops.framed_rows(names, rows, key_at)
        self._digest.update(joined)
        self.rows += len(rows)
        self.nbytes += len(joined)

    @property
    def work(self) -> int:
        """The cost of reading what the digest covers, counted in small rows."""
        return self.rows + self.timelines + self.nbytes // _ROW_BYTES

    def digest(self) -> bytes:
        return self._digest.digest()


class Restores:
    """The state of a restore on one replica. `watched`: the timelines that watches wait for."""

    def __init__(self, core: Core, catch_up: CatchUp, watched: Container[bytes]) -> None:
        self._core = core
        self._catch_up = catch_up
        self._bulk = BulkInstall(core, watched)
        self._installments: dict[bytes, _Installments] = {}  # timelines that are received in installments
        row = core.engine.get(RESTORE_KEY)
        self.marker = _markers.decode(row) if row is not None else RestoreMarker()
        self._marker_batch = 0  # engine batch that holds the marker

    # ---- start

    def is_empty(self) -> bool:
        """Return whether no timeline but the store's own is in memory or has a meta row."""
        on_disk = (name[1:] for name, _ in self._core.engine.scan(META, end_of(META)))
        return not (any(map(is_backed_up, on_disk)) or any(map(is_backed_up, self._core.timelines.occupied())))

    def begin(self, restore: str, epoch: int, *, first: bool) -> int:
        """Record that this replica takes part. Return the engine batch that must be durable before that is confirmed.

        `first`: nothing was installed anywhere yet, so every replica must be empty. Later, a replica without a marker
        may have lost its data since, and have copied from its peers what they had by then; its content is compared
        state by state. Raises InvalidRequest for a replica that holds anything else.
        """
        if first or self.marker.restore != restore:
            lost = not first and incarnation_of(self._core.boot_id) > 1
            if not (lost or self.is_empty()):
                raise InvalidRequest(
                    f"storage replica {self._core.replica} is not empty: restore the backup to a cluster that has "
                    "never held any data"
                )
            self.marker = RestoreMarker(restore, epoch)
            self._core.engine.put(RESTORE_KEY, _encoder.encode(self.marker))
            self._marker_batch = self._core.engine.sequence
        return self._marker_batch

    # ---- states

    def take(self, message: Restore) -> int:
        """Install states, or verify existing ones. Return the engine batch that must be durable before the response.

        Raises InvalidRequest where this replica has something else, Unavailable when installments are missing.
        """
        if message.restore != self.marker.restore:
            raise Unavailable(f"storage replica {self._core.replica} has not joined restore {message.restore} yet")
        core = self._core
        keys = [state.timeline for state in message.states]
        for key, has_right_bucket in zip(keys, have_right_buckets(keys, core.buckets), strict=True):
            if not has_right_bucket or bucket_of(key) not in core.owned:
                raise InvalidRequest(f"timeline {key!r} belongs to another group")
        # The file may have these very states.
        self._bulk.ingest_or_discard_from(min(keys, default=b"") if message.may_buffer else b"")
        batch: list[TimelineState] = []
        after = 0
        for state, is_known in zip(message.states, self._bulk.are_known(keys), strict=True):
            if is_known or not is_whole_and_of_items(state):
                after = max(after, self._take_singly(state))
            elif not (message.may_buffer and self._bulk.try_buffer(state)):
                batch.append(state)
        return self._bulk.put(batch) if batch else after

    def _take_singly(self, state: TimelineState) -> int:
        """Install or verify a state, or an installment of one. Return the engine batch of the timeline's last write."""
        self._bulk.make_way()
        timeline = self._core.timelines.of(state.timeline)
        if not self._came_before(timeline, state):
            self._take_installment(timeline, state)
        return timeline.last_write_batch

    def _came_before(self, timeline: Timeline, installment: TimelineState) -> bool:
        """Return whether an installment is a duplicate (never the first): a caller without a response resends it."""
        if not installment.before:
            return False
        known = self._installments.get(timeline.key)
        if known is None:
            return timeline.chosen == installment.version
        return installment.more and (known.state.version, known.rows) == (installment.version, installment.after)

    def _take_installment(self, timeline: Timeline, installment: TimelineState) -> None:
        """Write the rows of an installment, or compare them: a timeline may not fit in memory."""
        known = self._installments.pop(timeline.key, None)
        if not installment.before:
            known = _Installments(first_state(installment))
        elif known is None or (known.state.version, known.rows) != (installment.version, installment.before):
            raise Unavailable(
                f"storage replica {self._core.replica} has lost the first pieces of a timeline: send them again"
            )
        rows = list(zip(installment.row_keys, installment.rows, strict=True))
        if timeline.chosen:
            self._compare(timeline, known, rows, is_last=not installment.more)
        else:
            self._write(timeline, known.state, rows, installment.receipts, is_last=not installment.more)
        if installment.more:
            cursor = prefix_end(rows[-1][NAME][:-VERSION_BYTES]) if rows else known.cursor
            self._installments[timeline.key] = _Installments(known.state, installment.after, cursor)

    def _write(
        self, timeline: Timeline, state: IncomingState, rows: list[Row], receipts: bytes | None, *, is_last: bool
    ) -> None:
        """Put rows straight in their places: they are hidden until the last installment sets the version."""
        _require_unused(timeline)
        if receipts is None:
            self._core.receipts.restore(timeline.key, state.request_ids, rows)
        else:
            put_saved(self._core, timeline.key, receipts)
        add_rows(timeline.key, state, rows)
        if is_last:
            assert state.version > 0, "a state has a version"
            self._catch_up.install_first(timeline, state)
            return
        for name, row in state.rows:
            self._core.engine.put(rows_prefix(timeline.key) + name, row)
        state.rows, state.is_in_place = [], True
        self._core.meta_rows.save(timeline)  # this replica is no longer empty
        self._core.touch(timeline)

    def _compare(self, timeline: Timeline, known: _Installments, rows: list[Row], *, is_last: bool) -> None:
        state = known.state
        same = (timeline.chosen, timeline.wiped, timeline.deleted_spans) == (
            state.version,
            state.wiped,
            state.deleted_spans,
        )
        prefix = rows_prefix(timeline.key)
        held = islice(self._core.engine.scan(prefix + known.cursor, prefix_end(prefix)), len(rows) + is_last)
        if not same or [(name.removeprefix(prefix), row) for name, row in held] != rows:
            raise self._differs(timeline, state.version)

    def _differs(self, timeline: Timeline, version: int) -> InvalidRequest:
        return InvalidRequest(
            f"{_name(timeline.key)} is at version {timeline.chosen} on storage replica {self._core.replica}, and "
            f"not what the backup has at version {version}"
        )

    # ---- digests of what is stored

    def slices(self, message: AskRestored, owned: Set[int]) -> Slices[tuple[RestoredBuckets, int]]:
        """Return what this replica's buckets hold, from one on, and the engine batch that must be durable first."""
        core = self._core
        self._bulk.ingest_or_discard()
        core.meta_rows.save_all()
        answer = RestoredBuckets([], b"", b"", b"", -1)
        timelines: list[int] = []
        rows: list[int] = []
        seen = 0
        at = META + bucket_prefix(max(message.bucket, 0))
        while (found := next(iter(core.engine.scan(at, end_of(META))), None)) is not None:
            bucket = bucket_of(found[NAME][1:])
            if len(timelines) >= BUCKETS_PER_ANSWER or seen >= ROWS_PER_ANSWER:
                answer.next_bucket = bucket
                break
            at = META + prefix_end(bucket_prefix(bucket))
            if bucket not in owned:
                continue
            digest = BucketDigest()
            yield from self._add_bucket(bucket, digest)
            seen += digest.work
            if digest.timelines:
                answer.buckets.append(bucket)
                timelines.append(digest.timelines)
                rows.append(digest.rows)
                answer.digests += digest.digest()
        answer.timelines, answer.rows = pack_i64(timelines), pack_i64(rows)
        return answer, core.engine.commit()

    def _add_bucket(self, bucket: int, digest: BucketDigest) -> Slices[None]:
        """Add all rows of the bucket's timelines. None is hidden: nothing was written but the backup's states."""
        core = self._core
        rows = _BucketRows(core, bucket)
        for meta_rows in _slices_of(core, META + bucket_prefix(bucket)):
            for name, meta_row in meta_rows:
                key = name[1:]
                core.isolation.set_subject(key)
                meta = TimelineMeta.decode(meta_row)
                if not meta.chosen or not is_backed_up(key):
                    continue
                has_ids = meta.log_low <= meta.chosen
                digest.begin(
                    key, meta.chosen, meta.wiped, meta.deleted_spans, _all_ids(core, key, meta) if has_ids else ()
                )
                while rows.add_next(key, digest):
                    yield
                if has_ids and digest.timelines % _LOGS_PER_SLICE == 0:
                    yield
            core.isolation.subject = b""
            yield


class _BucketRows:
    """The rows of a bucket's timelines, read by range and handed out by timeline."""

    def __init__(self, core: Core, bucket: int) -> None:
        self._slices = _slices_of(core, rows_prefix(bucket_prefix(bucket)))
        self._names: list[bytes] = []
        self._rows: list[bytes] = []

    def add_next(self, key: bytes, digest: BucketDigest) -> bool:
        """Add the timeline's rows in the present slice. Return True if it has read another slice, which may have more.

        Timelines must come in ascending order.
        """
        prefix = rows_prefix(key)
        start = bisect_left(self._names, prefix)
        end = bisect_left(self._names, prefix_end(prefix), start)
        digest.add(self._names[start:end], self._rows[start:end], len(prefix))
        if end < len(self._names):
            return False
        following = next(self._slices, [])
        self._names = [name for name, _ in following]
        self._rows = [row for _, row in following]
        return bool(following)


def _slices_of(core: Core, prefix: bytes) -> Iterator[list[Row]]:
    """Yield the rows under a prefix. Each slice has a scan of its own, so that a pause holds on to no file."""
    settings = replace(core.settings, slice_rows=ROWS_PER_SLICE)
    low = prefix
    while rows := core.engine.slice_once(low, prefix_end(prefix), settings):
        yield rows
        low = rows[-1][NAME] + b"\x00"


def _require_unused(timeline: Timeline) -> None:
    if not timeline.is_unused() or timeline.proposal or timeline.waiting:
        raise InvalidRequest(f"{_name(timeline.key)} is being written: restore the backup to an empty cluster")


def _all_ids(core: Core, key: bytes, meta: TimelineMeta) -> list[tuple[int, list[bytes]]]:
    """Return the request ids that the log holds, by entry."""
    rows = core.engine.scan(log_key(key, meta.log_low), log_key(key, meta.chosen + 1))
    return [(log_entry(name), decode_record(row).request_ids) for name, row in rows]


def _name(key: bytes) -> str:
    if is_system(key):
        return f"the links of bucket {bucket_of(key)}"
    _, table, owner = split_timeline(key)
    return f"timeline {owner_text(owner)} of table {main_table(table).decode()!r}"


_encoder = msgspec.msgpack.Encoder()
_markers = msgspec.msgpack.Decoder(RestoreMarker)
