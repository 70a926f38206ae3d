"""Reads cold blocks, each from any replica with an undamaged copy (*pure*, scripts of `effects.py`).

A reader needs the rows of one owner, which are a small part of most blocks. So it requests only these: the cold node
reads and verifies the whole block, and returns a part (`OwnerRows`). That saves traffic, and decoding in the reader's
event loop. A response with a smaller block, or with the whole one, is valid too.

Reads that wait for a dead cold group would take all of a node's jobs. So after a few seconds of silence they are
refused at once, while probes go on asking (`scripting/health/outages.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import TypeGuard

import google_crc32c
import msgspec

from ....base.node_names import group_of
from ....base.support.counters import Counters
from ....errors import Corrupt, Unavailable
from ....infra.object_stores.store import STORE_REASON
from ....infra.scripting.effects import Call, CallFailed, Script, Sleep
from ....infra.scripting.health.outages import Outages
from ....infra.scripting.health.suspicion import Suspicion
from ....model.blocks.block import DecodedBlock, OwnerRows, decode_block
from ....model.blocks.block_cache import BlockCache
from ....model.messages import (
    AskNewestRows,
    BlockBytes,
    BlockRead,
    Failure,
    LinkRef,
    Message,
    NewestRows,
    RowColumns,
)
from ....model.messages.cold import DISK_REASON
from ....model.placement.routing import Routing
from .merged_range import StartOver
from .read_timeouts import ReadTimeouts
from .requests import ColdGroupSilent

NOT_SENT = "timed out in this node's queue of block reads"
"""Reason of a failed call for which no other node is to blame (see `shared_block_reads.py`)."""

MAX_PARALLEL_BLOCKS = 16
_AHEAD_BYTES = 4 << 20  # encoded, of the blocks that are read at once, unless they are surely needed
_LARGE_BYTES = 256 << 10  # a block of this size is slow to decode
REFUSED_AFTER_S = 4.0  # of a group's silence: longer than a stop that no call may notice
FORGOTTEN_AFTER_S = 60.0  # without any read of a silent group
_PROBE_S, _PROBE_PAUSE_S = 4.0, 0.25  # how long one probe may take, and the pause between two
_HASTY_PROBE_S = 0.5  # for a node that does not even answer pings: the probe may be lost, and must not hide its return
_MISSING = "missing"  # `reason` of a cold node's Corrupt: the file does not exist there
_KNOWN_ORDERS = 1_024  # of windows: each block of a batch is looked up several times
_UNBATCHED_S = 2.0  # for which a node is asked block by block, after it has met a slow disk or has failed
_rows_decoder = msgspec.msgpack.Decoder(list[RowColumns | None])


@dataclass(slots=True)
class _Attempt:
    """The search for one good copy. `dead`, `away`, `missing`: counts of copies tried without success.

    `ahead`: a read-ahead: the block is not needed yet, so only one copy is tried, and a failure is ignored.
    `away`: the disk is out of service or being refilled; its node may not have the file either. Or the
    object store fails: `trouble` is then what the node has said about it.
    """

    ref: LinkRef
    owner: bytes
    order: list[str]
    tried: int = 0
    dead: int = 0
    away: int = 0
    missing: int = 0
    block: DecodedBlock | None = None
    ahead: bool = False
    trouble: str = ""
    began: float = 0.0

    @property
    def node(self) -> str:
        return self.order[self.tried]

    def query(self, left_s: float) -> BlockRead:
        ref = self.ref
        left_ms = max(1, int(left_s * 1_000))
        return BlockRead(ref.file, ref.offset, ref.length, ref.crc, self.owner, ref.format, left_ms, ref.has_parts)


@dataclass(slots=True)
class _Silence:
    """What a silent group is wanted for. `attempt`: the last read that has failed or was refused, at `asked_at`.

    `file`: the only one that has failed, "" if several have. One file is no outage, so only its reads are refused.
    `why`: the last reason.
    """

    file: str
    attempt: _Attempt
    asked_at: float
    why: str


class BlockReader:
    """Reads and decodes one owner's rows of blocks, from memory or from the cold tier."""

    def __init__(
        self,
        routing: Routing,
        blocks: BlockCache[DecodedBlock],
        suspicion: Suspicion,
        counters: Counters,
        timeouts: ReadTimeouts,
        *,
        clock: Callable[[], float],
        back_off_s: float,
    ) -> None:
        self.routing = routing
        self._blocks = blocks
        self._suspicion = suspicion
        self._counters = counters
        self._clock = clock
        self._timeouts = timeouts
        self._back_off_s = back_off_s
        self._unwatched: set[int] = set()  # doubted groups whose `probes` have yet to start
        self._outages = Outages(clock)
        self._outages.on_doubt = self._unwatched.add
        self._silences: dict[int, _Silence] = {}  # by cold group; valid while it is doubted
        self._unbatched_until: dict[str, float] = {}  # by cold node

    @property
    def routing(self) -> Routing:
        """The current routing."""
        return self._routing

    @routing.setter
    def routing(self, routing: Routing) -> None:
        self._routing = routing
        self._cold_order = lru_cache(_KNOWN_ORDERS)(routing.cold_order)

    def kept(self, ref: LinkRef, owner: bytes) -> DecodedBlock | None:
        """Return a block with the owner's rows if it is in memory; it may include rows of others."""
        block = self._blocks.get(ref.file, ref.offset, owner)
        return block if block is not None else self._blocks.get(ref.file, ref.offset)

    def first_call(self, ref: LinkRef, owner: bytes, left_s: float) -> Call | None:
        """Return the call with which a `read` of a block would begin, None if the block is in memory."""
        attempt = self._attempt(ref, owner)
        if attempt.block is not None or left_s <= 0 or self._group_of(ref) in self._outages.doubted:
            return None
        return self._timeouts.call(attempt.node, attempt.query(left_s), left_s)

    def keep(self, query: BlockRead, answer: BlockBytes) -> bool:
        """Put a prefetched block into the block cache. Return False if it is damaged or there is no room."""
        try:
            block = self._decode(query, query.owner, answer)
        except Corrupt:
            return False
        if block is None:
            return False
        self._counters.add("cold_reads")
        owner = query.owner if answer.part else b""
        self._blocks.put(query.file, query.offset, block, owner, has_parts=query.has_parts)
        return self._blocks.get(query.file, query.offset, owner) is not None

    def read(
        self,
        refs: Sequence[LinkRef],
        owner: bytes,
        deadline: float,
        wanted: Callable[[], bool] = lambda: True,
        *,
        ahead: Sequence[LinkRef] = (),
        on_delay: Callable[[str], None] = lambda why: None,
    ) -> Script[list[tuple[LinkRef, DecodedBlock]]]:
        """Read the blocks of `refs`, with the rows of `owner` at least, at most MAX_PARALLEL_BLOCKS at a time.

        `wanted`: whether a caller still waits for them. `ahead`: blocks that may be needed next: as many as there is
        room for are requested once, in parallel, and returned if that succeeds. `on_delay`: gets the reason
        whenever a block has to be requested again. Raises StartOver if a file is missing on all replicas, Corrupt if
        every copy is damaged, Unavailable at the deadline (monotonic seconds), or if no caller waits any more;
        ColdGroupSilent without waiting for the deadline.
        """
        blocks = []
        for first in range(0, len(refs), MAX_PARALLEL_BLOCKS):
            part = refs[first : first + MAX_PARALLEL_BLOCKS]
            attempts = [self._attempt(ref, owner, ahead=ref not in part) for ref in read_together(part, ahead)]
            yield from self._read_some(attempts, deadline, wanted, on_delay)
            blocks += [(attempt.ref, attempt.block) for attempt in attempts if attempt.block is not None]
        return blocks

    def node_for_batch(self, ref: LinkRef, owner: bytes) -> str:
        """Return the node to ask for a block by `newest_rows`; "" if the block is better `read`.

        Where a block takes long, as in an object store, it pays to prefetch it, and no other must wait for it.
        """
        topology = self._routing.topology
        if ref.has_parts or ref.length > _LARGE_BYTES:
            return ""
        group = self._group_of(ref)
        if topology.prefix_of(group) or group in self._outages.doubted or self.kept(ref, owner) is not None:
            return ""
        node = self._suspicion.last(self._cold_order(ref.bucket, ref.window_start, ref.cold_group))[0]
        if self._unbatched_until.get(node, 0.0) > self._clock() or (self._suspicion and node in self._suspicion):
            return ""
        return node

    def newest_rows(
        self, node: str, query: AskNewestRows, first: LinkRef, left_s: float
    ) -> Script[list[RowColumns | None]]:
        """Ask a node once for the newest rows of some blocks, from `first` on. None for those not returned."""
        began = self._clock()
        (reply,) = yield [self._timeouts.call(node, query, left_s)]
        found = self._rows_in(reply, len(query.blocks)) if isinstance(reply, NewestRows) else None
        if found is None or (isinstance(reply, NewestRows) and reply.has_slow_disk):
            self._unbatched_until[node] = self._clock() + _UNBATCHED_S
        if found is None:
            if isinstance(reply, CallFailed) and (left_s >= self._timeouts.usual_s or not reply.sent):
                self._suspicion.blame(node, reply)
            if self._clock() >= began + left_s:  # no time is left for a `read`, which would note it
                self._note_silence(_Attempt(first, query.blocks[0].owner, [node], began=began))
            return [None] * len(query.blocks)
        if count := len(found) - found.count(None):
            self._suspicion.trust(node)
            self._counters.add("cold_reads", count)
            self._outages.answered(group_of(node)[1])
        return found

    def _rows_in(self, reply: NewestRows, blocks: int) -> list[RowColumns | None] | None:
        """Return the rows of a response, None if it is damaged."""
        with suppress(msgspec.MsgspecError):
            found = _rows_decoder.decode(reply.data) if google_crc32c.value(reply.data) == reply.crc else []
            if len(found) == blocks and all(map(_is_rectangular, filter(None, found))):
                return found
        self._counters.add("crc_failures")
        return None

    def _read_some(
        self, attempts: list[_Attempt], deadline: float, wanted: Callable[[], bool], on_delay: Callable[[str], None]
    ) -> Script[None]:
        rounds, pause_s = 0, self._back_off_s  # in each round all replicas are tried
        while True:
            open_attempts = [a for a in attempts if a.block is None and not (a.ahead and a.tried)]
            if all(attempt.ahead for attempt in open_attempts):
                return
            for attempt in open_attempts if self._outages.doubted else ():
                if not attempt.ahead:
                    self._require_group(attempt)
            left_s = deadline - self._clock()
            if left_s <= 0:
                raise Unavailable(self._why_late(next(attempt for attempt in open_attempts if not attempt.ahead)))
            if not wanted():
                self._counters.add("abandoned_block_reads", len(open_attempts))
                raise Unavailable("no caller waits for these blocks any more")
            replies = yield [self._timeouts.call(a.node, a.query(left_s), left_s, rounds) for a in open_attempts]
            needs_pause = False
            for attempt, reply in zip(open_attempts, replies, strict=True):
                try:
                    self._record_reply(attempt, reply, left_s)
                except Corrupt:
                    if not attempt.ahead:
                        raise
                if attempt.block is not None and attempt.block.nbytes > _LARGE_BYTES:
                    yield Sleep(0.0)  # decoding was slow: let other tasks run before the next step
                if attempt.block is None and not attempt.ahead:
                    on_delay(self._why_late(attempt))
                    if attempt.tried == len(attempt.order) or self._clock() >= deadline:
                        self._note_silence(attempt)
                    if attempt.tried == len(attempt.order):
                        self._restart_or_raise(attempt)
                        needs_pause = True
            if needs_pause:
                yield Sleep(pause_s)
                rounds, pause_s = rounds + 1, pause_s * 2

    def _note_silence(self, attempt: _Attempt) -> None:
        """Count a failed read against its cold group, unless the group has answered any read since this one began."""
        group, file = self._group_of(attempt.ref), attempt.ref.file
        if group in self._outages.doubted and self._silences[group].file != file:
            file = ""
        self._silences[group] = _Silence(file, attempt, self._clock(), self._why_late(attempt))
        self._outages.doubt(group, attempt.began)

    def _require_group(self, attempt: _Attempt) -> None:
        """Raise ColdGroupSilent if a read is not to be sent."""
        group = self._group_of(attempt.ref)
        silent_s = self._outages.silent_s(group)
        if silent_s >= REFUSED_AFTER_S and (silence := self._silences[group]).file in ("", attempt.ref.file):
            silence.attempt, silence.asked_at = attempt, self._clock()
            raise ColdGroupSilent(silence.why, cold_group=group, silent_s=silent_s)

    def probes(self) -> list[Script[None]]:
        """Return the probes of newly doubted groups, to be run after each read. No node's waits for another node."""
        watches = [
            self._outages.watch(group, partial(self._probe, node), _PROBE_PAUSE_S)
            for group in sorted(self._unwatched)
            for node in self._silences[group].attempt.order
        ]
        self._unwatched.clear()
        return watches

    def _probe(self, node: str, group: int) -> Script[bool]:
        """Ask for the block that was wanted last. Return whether the node serves, or nobody wants the group."""
        silence = self._silences[group]
        if self._clock() >= silence.asked_at + FORGOTTEN_AFTER_S or group not in self._routing.topology.all_cold_groups:
            return True
        timeout_s = _PROBE_S if self._timeouts.silent_s(node) < 2 * _HASTY_PROBE_S else _HASTY_PROBE_S
        (reply,) = yield [Call(node, silence.attempt.query(timeout_s), timeout_s, _PROBE_PAUSE_S, timeout_s)]
        if is_back := _shows_service(reply):
            self._suspicion.trust(node)
        elif _blames_store(reply):  # reads are refused, so none would notice another cause
            silence.why = self._why_late(replace(silence.attempt, trouble=reply.message))
        return is_back

    def _why_late(self, attempt: _Attempt) -> str:
        ref = attempt.ref
        if attempt.trouble:
            return f"the block of {ref.file} at offset {ref.offset} can't be read: {attempt.trouble}"
        group = self._group_of(ref)
        return f"no node of cold group {group} returned the block of {ref.file} at offset {ref.offset} in time"

    def _group_of(self, ref: LinkRef) -> int:
        return self._routing.cold_group_with(ref.bucket, ref.cold_group)

    def _attempt(self, ref: LinkRef, owner: bytes, *, ahead: bool = False) -> _Attempt:
        order = self._suspicion.last(self._cold_order(ref.bucket, ref.window_start, ref.cold_group))
        return _Attempt(ref, owner, order, block=self.kept(ref, owner), ahead=ahead, began=self._clock())

    def _record_reply(self, attempt: _Attempt, reply: Message | CallFailed, left_s: float) -> None:
        """Process the response of one replica. Without a good block, the next one will be tried.

        `left_s`: the time-out that the replica had.
        """
        node, ref = attempt.node, attempt.ref
        self._counters.add("cold_reads")
        attempt.tried += 1
        if _shows_service(reply):
            self._outages.answered(self._group_of(ref))
        if isinstance(reply, BlockBytes):
            self._suspicion.trust(node)
            kept = self.kept(ref, attempt.owner)  # decoded by another script that shared the same read
            block = kept if kept is not None else self._decode(ref, attempt.owner, reply)
            if block is not None:
                attempt.block = block
                owner = attempt.owner if reply.part else b""
                self._blocks.put(ref.file, ref.offset, block, owner, has_parts=ref.has_parts)
        elif isinstance(reply, Failure) and reply.kind == Corrupt.__name__:
            self._suspicion.trust(node)
            if reply.fields.get("reason") == _MISSING:
                attempt.missing += 1
            else:
                self._counters.add("crc_failures")
        elif isinstance(reply, Failure) and reply.fields.get("reason") == DISK_REASON:
            self._suspicion.trust(node)  # its other disks work
            attempt.away += 1
        elif _blames_store(reply):
            self._suspicion.trust(node)
            attempt.away, attempt.trouble = attempt.away + 1, reply.message
        else:
            attempt.dead += 1
            is_late = isinstance(reply, CallFailed) and reply.sent and left_s < self._timeouts.usual_s
            if not is_late and not (isinstance(reply, CallFailed) and reply.reason == NOT_SENT):
                self._suspicion.blame(node, reply)

    def _decode(self, ref: LinkRef | BlockRead, owner: bytes, answer: BlockBytes) -> DecodedBlock | None:
        """Return the block, or None if length or checksum don't match the link, or for a part the response."""
        length, crc = (len(answer.data), answer.crc) if answer.part else (ref.length, ref.crc)
        if len(answer.data) != length or google_crc32c.value(answer.data) != crc:
            self._counters.add("crc_failures")
            return None
        try:
            return OwnerRows(answer.data, owner) if answer.part else decode_block(answer.data, ref.format)
        except Corrupt as error:  # the checksum is right, so every replica has the same bytes
            raise Corrupt(
                f"the block of {ref.file} at offset {ref.offset} can't be decoded: {error.message}",
                file=ref.file,
                offset=ref.offset,
            ) from None

    @staticmethod
    def _restart_or_raise(attempt: _Attempt) -> None:
        """After all replicas were tried: raise an error if none of them can help, else try all of them again."""
        ref = attempt.ref
        if not attempt.dead:
            if attempt.missing and attempt.away:
                # Most likely a later generation has replaced it. If not, it is on the disk that is out of service.
                raise StartOver(f"{attempt.ref.file} is on no readable disk of the cold tier, but a link refers to it")
            if attempt.missing:
                # A later generation has replaced it.
                reason = f"the block of {ref.file} at offset {ref.offset} is on no cold node, but a link refers to it"
                raise StartOver(reason, file=ref.file, offset=ref.offset)
            if not attempt.away:
                raise Corrupt(
                    f"the block of {ref.file} at offset {ref.offset} ({ref.length} bytes) is damaged on every replica",
                    file=ref.file,
                    offset=ref.offset,
                )
        attempt.tried = attempt.dead = attempt.away = attempt.missing = 0


def _is_rectangular(rows: RowColumns) -> bool:
    return len(rows[0]) == len(rows[1]) == len(rows[2]) == len(rows[3])


def _blames_store(reply: Message | CallFailed) -> TypeGuard[Failure]:
    return isinstance(reply, Failure) and reply.fields.get("reason") == STORE_REASON


def _shows_service(reply: Message | CallFailed) -> bool:
    """Return whether a reply has the block, or a reason that concerns only its file or its disk."""
    if isinstance(reply, Failure):
        return reply.kind == Corrupt.__name__ or reply.fields.get("reason") == DISK_REASON
    return isinstance(reply, BlockBytes)


def read_together(needed: Sequence[LinkRef], ahead: Sequence[LinkRef]) -> list[LinkRef]:
    """Return the blocks to read side by side: those that are needed, then the likely ones for which there is room."""
    found = list(needed[:MAX_PARALLEL_BLOCKS])
    size = sum(ref.length for ref in found)
    for ref in (ref for ref in ahead if ref not in needed):
        size += ref.length
        if len(found) == MAX_PARALLEL_BLOCKS or size > _AHEAD_BYTES:
            break
        found.append(ref)
    return found
