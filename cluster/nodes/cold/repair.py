"""Restores one damaged block, or one file that is damaged or lost.

First the node determines what the file should be: its *layout* (`file_layout.py`), from its own copy or from the first
replica whose tail is intact and names the file. With that, every piece can be checked alone, so each is taken from any
copy that has it intact: this node's own, or that of any peer. Copies that are damaged in different places still yield a
whole file. Differences are written in place; a file that is missing, has another size or is another file is assembled
in a temporary file and then renamed. A block that is intact in no copy does not keep the others from being restored: it
stays damaged, as every reader sees, and the repair fails.

A peer is asked for raw bytes, which has no side effects there: two nodes that both lack a file do not send each other
requests in circles.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeVar

import google_crc32c

from ...base.support.formatting import seconds
from ...errors import Corrupt, TimeTierError, Unavailable
from ...infra.transports.base import CallError, Transport
from ...model.blocks.block import checksum
from ...model.messages import FilePiece, FileRead, raise_failure
from .disk import IS_FILLING
from .disk_lanes import DiskLanes
from .file_layout import GUESSED_TAIL_BYTES, FileLayout, Piece, parse_end, parts_to_read
from .file_store import FileStore

MISSING = "missing"  # `reason` of the Corrupt error of a node that has no such file
_RUN_BYTES = 4 << 20  # requested at a time
_PEER_TIMEOUT_S = 10.0
_DISK_TIMEOUT_S = 60.0  # of one step: a disk that hangs delays only its own work
_SLOWEST_BYTES_PER_S = 2e6  # of a disk that is also busy with other work
T = TypeVar("T")

BLOCK, FILE, NOTHING = "blocks_repaired", "files_repaired", "repairs_needless"
"""Outcome of a repair, named like its counter."""


class Gone(Exception):
    """No peer has the file: it was removed, or can't be restored."""


class Repair(NamedTuple):
    """Bytes that are damaged here, and what they should be.

    `whole`: the file itself is missing, truncated or another one; then `offset`, `length` and `crc` are those of a
    block that it must have, or `length` is 0. `sure`: the file should be here; else that is only inferred from what the
    peers have, and it is not restored if one of them no longer has it.
    """

    file: str
    offset: int
    length: int
    crc: int
    whole: bool
    sure: bool = True

    @classmethod
    def of_file(cls, file: str, *, sure: bool = True) -> Repair:
        """Return the repair of a file of which only the name is known."""
        return cls(file, 0, 0, 0, True, sure)

    @property
    def place(self) -> tuple[str, int]:
        """The key of the repair: repairs with the same key are merged."""
        return self.file, -1 if self.whole else self.offset

    def is_met_by(self, layout: FileLayout) -> bool:
        """Return whether a file with this layout is the one to be restored."""
        known = [layout.head, *layout.blocks]
        return not self.length or any(p[:2] == self[1:3] and p.crc in (None, self.crc) for p in known)


class DiskWork:
    """Upkeep of the files of `store`, in separate threads for each disk."""

    def __init__(self, store: FileStore, lanes: DiskLanes) -> None:
        self.store = store
        self._lanes = lanes

    async def on(self, disk: int, work: Callable[[FileStore], T], nbytes: int = 0) -> T:
        """Return the result of `work` in a thread of this disk. Raises Unavailable if that takes too long.

        `nbytes`: number of bytes that it reads in one go, which extends the time-out.
        """
        timeout_s = _DISK_TIMEOUT_S + nbytes / _SLOWEST_BYTES_PER_S
        try:
            async with asyncio.timeout(timeout_s):  # not wait_for, which may swallow the cancellation of its caller
                return await self._lanes.run(lambda: work(self.store), disk=disk)
        except TimeoutError:
            error = Unavailable(f"disk {disk} did not respond in {seconds(timeout_s)}")
            if not self.store.disk(disk).readable:  # it was taken out: its thread may never return
                self._lanes.of(disk).release(error)
            raise error from None

    async def on_file(self, file: str, work: Callable[[FileStore], T]) -> T:
        """Run `work` as `on`, on the disk that has the file. Raises Corrupt with reason "missing", too."""
        return await self.on(self.store.find(file).disk, work)


class _Source(Protocol):
    """One copy of a file. All methods raise TimeTierError."""

    name: str

    async def read(self, offset: int, length: int) -> bytes:
        """Return its bytes, unchecked; fewer at its end."""

    async def size(self) -> int:
        """Return its size in bytes."""


class OwnCopy:
    """The copy of this node."""

    name = "this node"

    def __init__(self, work: DiskWork, file: str) -> None:
        self._work, self._file = work, file

    async def read(self, offset: int, length: int) -> bytes:
        return (await self._read(offset, length))[1]

    async def size(self) -> int:
        return (await self._read(0, 1))[0]

    async def write(self, offset: int, data: bytes) -> None:
        """Replace damaged bytes by correct ones."""
        await self._work.on_file(self._file, lambda store: store.restore(self._file, offset, data))

    async def _read(self, offset: int, length: int) -> tuple[int, bytes]:
        return await self._work.on_file(self._file, lambda store: store.read_from_disk(self._file, offset, length))


class _Peer:
    """The copy of another replica. `disk`: the ordinal of its disk, -1 until it has responded."""

    def __init__(self, transport: Transport, name: str, file: str, silent: set[str]) -> None:
        self.name = name
        self.disk = -1
        self._transport, self._file, self._silent = transport, file, silent

    async def read(self, offset: int, length: int) -> bytes:
        return (await self._piece(offset, length)).data

    async def size(self) -> int:
        return (await self._piece(0, 1)).size

    async def _piece(self, offset: int, length: int) -> FilePiece:
        """Return bytes of a peer's file, intact as sent."""
        try:
            answer = await self._transport.call(self.name, FileRead(self._file, offset, length), _PEER_TIMEOUT_S)
        except (CallError, TimeoutError) as error:
            self._silent.add(self.name)
            raise Unavailable(f"{self.name} does not answer: {error or 'timed out'}") from None
        self._silent.discard(self.name)
        raise_failure(answer)
        if not isinstance(answer, FilePiece) or checksum(answer.data) != answer.crc:
            raise CallError(f"{self.name} sent a malformed response to FileRead")
        self.disk = answer.disk
        return answer


@dataclass(slots=True)
class _Plan:
    """What the file should be, and where its pieces may be found.

    `disk`: where it goes if it is on no disk here. `own`: layout of this node's copy, None if its tail is not intact.
    `own_size`: its size, -1 if there is none.
    """

    layout: FileLayout
    sources: list[_Source]
    disk: int
    own: FileLayout | None
    own_size: int


class Repairer:
    """Restores what a `Repair` names. `peers`: names of the other replicas; those that failed recently come last."""

    def __init__(self, transport: Transport, *, peers: Callable[[], Sequence[str]]) -> None:
        self._transport = transport
        self._names = peers
        self._silent: set[str] = set()  # peers that did not respond to their last request

    def _peers(self, file: str) -> list[_Peer]:
        """Return the copies of the other replicas, in the order in which to ask for them."""
        names = sorted(self._names(), key=lambda name: name in self._silent)
        return [_Peer(self._transport, name, file, self._silent) for name in names]

    async def restore(self, work: DiskWork, repair: Repair, wanted: Callable[[], bool]) -> str:
        """Restore the bytes and return what was done. `wanted`: returns False once the file is to be removed.

        Raises Gone, Corrupt (some piece is intact in no copy, `offset` locates it), Unavailable.
        """
        own = OwnCopy(work, repair.file)
        layout, size = await self._own_layout(own, repair)
        if layout is not None and not repair.whole:
            return await _repair_piece(repair, own, self._peers(repair.file))
        plan = await self._plan(repair, own, layout, size)
        if plan.own is not None or plan.own_size == plan.layout.size:
            return await _repair_in_place(repair.file, own, plan)
        await _assemble(work, repair.file, plan, wanted)
        return FILE

    # ------------------------------------------------------------ what the file should be

    async def _own_layout(self, own: OwnCopy, repair: Repair) -> tuple[FileLayout | None, int]:
        """Return (layout of this node's copy if it can be trusted, its size); (None, -1) if there is none."""
        try:
            size = await own.size()
        except Corrupt:
            return None, -1
        try:
            layout = await layout_of(own, repair.file, size)
        except Corrupt as error:
            return None, -1 if error.fields.get("reason") == "name" else size
        return (layout if repair.is_met_by(layout) else None), size

    async def _plan(self, repair: Repair, own: OwnCopy, mine: FileLayout | None, own_size: int) -> _Plan:
        """Decide what the file should be and where its pieces may be. Raises Gone, Corrupt, Unavailable."""
        layout = mine
        peers = self._peers(repair.file)
        sources: list[_Source] = [*([own] if own_size >= 0 else []), *peers]
        errors: list[TimeTierError] = []
        for source in peers:
            try:
                its = await layout_of(source, repair.file)
            except TimeTierError as error:
                errors.append(error)
                if error.fields.get("reason") == "name":
                    sources.remove(source)
                continue
            if repair.is_met_by(its):
                layout = layout or its
                if repair.sure or own_size >= 0:
                    break  # the others need not be asked before their bytes are needed
        missing = sum(error.fields.get("reason") == MISSING for error in errors)
        if peers and (missing == len(peers) or (missing and own_size < 0 and not repair.sure)):
            raise Gone(f"other replicas have no {repair.file}")
        if not peers:
            raise Unavailable(f"{repair.file}: there is no other replica")
        disk = max(peer.disk for peer in peers)
        if layout is None:
            raise next((error for error in errors if not _lacks(error)), None) or Corrupt(
                f"no replica has a readable footer of {repair.file} ({'; '.join(map(str, errors))})",
                file=repair.file,
                offset=0,
            )
        return _Plan(layout, sources, disk, mine, own_size)


async def _repair_piece(repair: Repair, own: OwnCopy, peers: Sequence[_Source]) -> str:
    """Restore one block (or the head) in place."""
    piece = Piece(repair.offset, repair.length, repair.crc)
    if piece.fits(await own.read(piece.offset, piece.length)):
        return NOTHING
    lost: list[Piece] = []
    data = await _gather(peers, [piece], lost)
    _require_all(repair.file, lost)
    await own.write(piece.offset, data)
    return BLOCK


async def _repair_in_place(file: str, own: OwnCopy, plan: _Plan) -> str:
    """Restore the damaged parts of a file that has the right size."""
    layout, done = plan.layout, NOTHING
    others = [source for source in plan.sources if source is not own]
    lost: list[Piece] = []
    for run in parts_to_read(layout, _RUN_BYTES):
        start = run[0].offset
        data = memoryview(await own.read(start, run[-1].end - start))
        for piece in run:
            if not piece.fits(data[piece.offset - start : piece.end - start]):
                good = await _gather(others, [piece], lost)
                if piece not in lost:
                    await own.write(piece.offset, good)
                    done = FILE
    if await own.read(layout.tail_at, len(layout.tail)) != layout.tail:
        await own.write(layout.tail_at, layout.tail)
        done = FILE
    _require_all(file, lost)
    return done


async def _assemble(work: DiskWork, file: str, plan: _Plan, wanted: Callable[[], bool]) -> None:
    """Assemble the file in a temporary file, then rename it."""
    layout, crc = plan.layout, 0
    lost: list[Piece] = []
    ordinal = work.store.copies.disk(file, plan.disk).ordinal

    async def add(offset: int, data: bytes) -> None:
        nonlocal crc
        crc = int(google_crc32c.extend(crc, data))
        await work.on(ordinal, lambda store: store.copies.add(file, ordinal, offset, data))
        if not wanted():
            raise Gone(f"{file} was removed meanwhile")

    try:
        for run in parts_to_read(layout, _RUN_BYTES):
            await add(run[0].offset, await _gather(plan.sources, run, lost))
        await add(layout.tail_at, layout.tail)
        checked = await work.on(ordinal, lambda store: store.copies.check(file, ordinal), layout.size)
        if (checked.size, checked.crc) != (layout.size, crc):
            raise Unavailable(f"disk {ordinal} does not return what was written to a copy of {file}")
        if not wanted():
            raise Gone(f"{file} was removed meanwhile")
        await work.on(ordinal, lambda store: store.copies.keep(file, ordinal, _modified_s(store, file)))
    finally:
        await work.on(ordinal, lambda store: _drop(store, file, ordinal))
    if not wanted():  # the removal came between the last check and the renaming
        await work.on(ordinal, lambda store: store.remove(file))
        raise Gone(f"{file} was removed meanwhile")
    _require_all(file, lost)


def _modified_s(store: FileStore, file: str) -> float | None:
    """Return when the file to be replaced was written, None if it is not here: its age is that of its rows."""
    try:
        return store.find(file).modified
    except TimeTierError:
        return None


def _drop(store: FileStore, file: str, disk: int) -> None:
    try:
        store.copies.drop(file, disk)
    except TimeTierError:
        return  # the disk is out: the next start drops it


async def layout_of(source: _Source, file: str, size: int = -1) -> FileLayout:
    """Return the layout of a copy, after checking that it has the expected name."""
    if size < 0:
        size = await source.size()
    want = GUESSED_TAIL_BYTES
    while True:
        start = max(0, size - want)
        found = parse_end(size, await source.read(start, size - start) if size > start else b"")
        if isinstance(found, FileLayout):
            found.check_name(file)
            return found
        want = found


async def _gather(sources: Sequence[_Source], run: list[Piece], lost: list[Piece]) -> bytes:
    """Return the bytes of neighbouring pieces, each from the first source that has it intact. Raises Unavailable.

    Pieces that none of them has intact are zeros, and added to `lost`.
    """
    start = run[0].offset
    data = bytearray(run[-1].end - start)
    lacking = list(run)
    unreached: TimeTierError | None = None
    for source in sources:
        for part in list(_neighbours(lacking)):
            at = part[0].offset
            try:
                found = memoryview(await source.read(at, part[-1].end - at))
            except TimeTierError as error:
                if not _lacks(error):
                    unreached = error
                break
            for piece in part:
                bytes_of_piece = found[piece.offset - at : piece.end - at]
                if piece.fits(bytes_of_piece):
                    data[piece.offset - start : piece.end - start] = bytes_of_piece
                    lacking.remove(piece)
        if not lacking:
            return bytes(data)
    if unreached is not None:
        raise unreached
    lost += lacking
    return bytes(data)


def _lacks(error: TimeTierError) -> bool:
    """Return whether a copy has nothing to offer, now or later.

    Two disks that are being filled don't wait for each other.
    """
    return isinstance(error, Corrupt) or IS_FILLING in error.fields


def _require_all(file: str, lost: list[Piece]) -> None:
    """Raise Corrupt if some pieces are lost."""
    if lost:
        at = lost[0].offset
        reason = f"{file}: the bytes at {at} are damaged on every replica"
        raise Corrupt(reason, reason="checksum", file=file, offset=at)


def _neighbours(pieces: list[Piece]) -> Iterator[list[Piece]]:
    """Yield runs of pieces without a gap between them."""
    run: list[Piece] = []
    for piece in pieces:
        if run and run[-1].end != piece.offset:
            yield run
            run = []
        run.append(piece)
    if run:
        yield run
