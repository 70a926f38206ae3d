"""Copies cold files out of a cluster, for a backup, and into one, for a restore: in pieces, checked on the way."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeVar

import google_crc32c

from ....base.support.backoff import pause_before_s
from ....errors import Corrupt, ProtocolError, TimeTierError, Unavailable
from ....infra.object_stores.markers import OWNER_REASON
from ....infra.scripting.drive import drive
from ....infra.scripting.rate_limits import TokenBucket
from ....infra.scripting.view import View
from ....infra.transports.base import CallError, Transport
from ....model.blocks.block import checksum, read_index
from ....model.messages import (
    FileDetails,
    FileInfo,
    FileList,
    FilePiece,
    FileRead,
    FileRemove,
    Files,
    FileWrite,
    FileWritten,
    Message,
    raise_failure,
    unpack_i64,
    unpack_u32,
)
from ...sink.cold_calls import choose_disk
from ...sink.settings import SinkSettings
from .format import ColdFile
from .spool import Spool

_PIECE_BYTES = 2 << 20
_OBJECT_PIECE_BYTES = 8 << 20  # each is a request that costs money
SMALL_FILE_BYTES = 8 << 20  # the copy of such a file takes mostly round trips and flushes
_FILES_AT_ONCE = 8
_ATTEMPTS = 3
_PAUSE_S = 0.5
_SILENT_S = 25.0  # of a group, after which no further attempt begins: a backup says within a minute that it lacks one
_LAST_PIECE_TIMEOUT_FACTOR = 6  # answered only after an fsync and reading the whole file again

F = TypeVar("F")
M = TypeVar("M", bound=Message)

RateLimiter = Callable[[int], Awaitable[None]]
"""Called with the number of bytes transferred; returns when more may follow."""


def rate_limiter(
    bytes_per_s: float, now: Callable[[], float], fraction: Callable[[], float] = lambda: 1.0
) -> RateLimiter:
    """Return a function that limits the rate to the present `fraction` of `bytes_per_s`, 0 for no limit."""
    tokens = TokenBucket(0.0, now())

    async def limiter(nbytes: int) -> None:
        tokens.set_rate(bytes_per_s * fraction(), now())
        tokens.take(nbytes, now())
        if wait_s := tokens.wait_s(now()):
            await asyncio.sleep(wait_s)

    return limiter


async def copy_each(files: Sequence[F], copy: Callable[[F], Awaitable[None]], is_small: Callable[[F], bool]) -> None:
    """Copy large files one after the other, then small ones side by side.

    The first error is raised when the copies under way have ended: their threads can't be stopped.
    """
    for file in files:
        if not is_small(file):
            await copy(file)
    waiting = [file for file in reversed(files) if is_small(file)]
    errors: list[Exception] = []

    async def work() -> None:
        while waiting and not errors:
            try:
                await copy(waiting.pop())
            except Exception as error:
                errors.append(error)

    await asyncio.gather(*[work() for _ in range(min(len(waiting), _FILES_AT_ONCE))])
    if errors:
        raise errors[0]


class CheckedFile(NamedTuple):
    """Size and checksum of an intact cold file. `blocks`: offset and CRC32C of each."""

    size: int
    crc: int
    blocks: set[tuple[int, int]]


def check_cold_file(spool: Spool, name: str) -> CheckedFile:
    """Check every block of a cold file against the file's own index. Raises Corrupt."""
    try:
        entries = read_index(spool.reader()).blocks
    except (Corrupt, OSError) as error:
        raise Corrupt(f"{name} is damaged: {error}") from None
    crc = size = 0
    for entry in entries:
        if checksum(spool.read(entry.offset, entry.length)) != entry.crc:
            raise Corrupt(f"{name} is damaged: its block at {entry.offset} has a wrong checksum")
    for piece in spool.pieces():
        crc = int(google_crc32c.extend(crc, piece))
        size += len(piece)
    return CheckedFile(size, crc, {(entry.offset, entry.crc) for entry in entries})


class ColdTier:
    """The cold nodes of a running cluster, as used by a backup or a restore.

    `max_wait_s`: how long a node that a file is written to may be unavailable. Of a group in an object store, any one
    node answers for all. `tokens`: by group, those that let it write there (`sink/ownership.py`). `absent`: nodes that
    are known to be lost, and are not asked. `preferred`: the node that files are fetched from, while it is well.
    `restore`: see `FileWrite`. `before_piece`: may raise, to end a write.
    """

    def __init__(
        self, view: View, transport: Transport, settings: SinkSettings, limiter: RateLimiter, *, max_wait_s: float = 0.0
    ) -> None:
        self.tokens: dict[int, list[str]] = {}
        self.absent: frozenset[str] = frozenset()
        self.preferred = self.restore = ""
        self.before_piece: Callable[[], None] = lambda: None
        self._view = view
        self._transport = transport
        self._settings = settings
        self._limiter = limiter
        self._max_wait_s = max_wait_s
        self._listed: dict[str, dict[str, int]] = {}  # size by file, for each node that was asked
        self._listing = asyncio.Lock()
        self._silent_since: dict[int, float] = {}  # by group: when it was first asked for a piece, after its last one

    def nodes(self, group: int) -> list[str]:
        """Return the names of the nodes of a cold group."""
        return [node for node in self._view.routing.topology.cold_nodes(group) if node not in self.absent]

    def _has_objects(self, group: int) -> bool:
        return self._view.routing.topology.prefix_of(group) is not None

    # ------------------------------------------------------------ out

    async def fetch(self, file: str, group: int, spool: Spool) -> ColdFile | None:
        """Copy a file from any node that has it intact to a local file. Return None if all report it missing.

        Raises Unavailable, Corrupt.
        """
        reason: TimeTierError = Unavailable(f"cold group {group} has no nodes")
        for attempt in range(_ATTEMPTS):
            if attempt:
                if self._view.now() > self._silent_since.get(group, math.inf) + _SILENT_S:
                    break
                await asyncio.sleep(pause_before_s(attempt, _PAUSE_S))
            if group not in self._view.routing.topology.all_cold_groups:
                return None  # its blocks have moved
            missing, has_objects = 0, self._has_objects(group)
            for node in sorted(self.nodes(group), key=lambda one: (self._view.is_suspect(one), one != self.preferred)):
                try:
                    piece_bytes = _OBJECT_PIECE_BYTES if has_objects else _PIECE_BYTES
                    await self._fetch_from(node, group, file, spool, piece_bytes)
                    checked = await asyncio.to_thread(check_cold_file, spool, file)
                    return ColdFile(file, checked.size, checked.crc, group)
                except TimeTierError as error:
                    reason = error
                    if isinstance(error, Corrupt):
                        self._silent_since.pop(group, None)
                    missing += _is_missing(error)
                    if has_objects and isinstance(error, Corrupt):  # the other nodes would read the same object
                        if missing:
                            return None
                        break
                    if has_objects:
                        self._view.suspect(node)
            if missing == len(self.nodes(group)):
                return None
        if isinstance(reason, Unavailable):
            name = f"cold group {group}"
            raise Unavailable(f"{name} does not give {file}: {reason.message}", **{**reason.fields, "group": name})
        raise reason

    async def _fetch_from(self, node: str, group: int, file: str, spool: Spool, piece_bytes: int) -> None:
        offset, size = 0, 1
        await asyncio.to_thread(spool.clear)
        while offset < size:
            self._silent_since.setdefault(group, self._view.now())
            piece = await self._call(node, FileRead(file, offset, piece_bytes))
            self._silent_since.pop(group, None)
            if not isinstance(piece, FilePiece) or checksum(piece.data) != piece.crc or not piece.data:
                raise Unavailable(f"{node}: malformed response to FileRead")
            await asyncio.to_thread(spool.append, [piece.data])
            size = piece.size
            offset += len(piece.data)
            await self._limiter(len(piece.data))

    async def sizes(self, group: int, files: Iterable[str]) -> dict[str, int]:
        """Return the sizes of those files that any responding node of a group has. Raises Unavailable if none does."""
        found: dict[str, int] = {}
        failed: list[TimeTierError] = []
        if group not in self._view.routing.topology.all_cold_groups:
            return found
        for node in self.nodes(group):
            try:
                found |= await self._list(node)
                if self._has_objects(group):  # a listing may lack the newest
                    return {file: found.get(file) or await self._size(node, file) for file in files}
            except Unavailable as error:
                failed.append(error)
        if len(failed) == len(self.nodes(group)):
            raise failed[-1]
        return found

    async def names(self, group: int) -> Iterable[str]:
        """Return the files that the responding nodes of a group list, if there are any."""
        names: set[str] = set()
        for node in self.nodes(group):
            with suppress(Unavailable):
                names.update(await self._list(node))
        return names

    async def buckets_of(self, file: str, group: int) -> list[int] | None:
        """Return the buckets that a file has blocks of; None if no node tells."""
        for node in sorted(self.nodes(group), key=self._view.is_suspect):
            with suppress(TimeTierError):
                return unpack_u32((await self._ask(node, FileInfo(file), FileDetails)).buckets)
        return None

    # ------------------------------------------------------------ in

    async def put(self, file: ColdFile, open_pieces: Callable[[], Iterator[bytes]]) -> bool:
        """Write a file to all nodes of its group, verified on their disks. Return whether any of them lacked it.

        `open_pieces`: returns the file's bytes from the beginning; may raise Corrupt. Raises the error with which a
        node rejects the file, Unavailable if a node is unavailable for too long.
        """
        ends_s = self._view.now() + self._max_wait_s
        while True:
            try:
                return await self._put(file, open_pieces)
            except Unavailable as error:
                if self._view.now() > ends_s or error.fields.get("reason") == OWNER_REASON:
                    raise Unavailable(f"{file.name} can't be written ({error.message})") from None
            await asyncio.sleep(_PAUSE_S)

    async def _put(self, file: ColdFile, open_pieces: Callable[[], Iterator[bytes]]) -> bool:
        nodes = self.nodes(file.group)
        if self._has_objects(file.group):
            return await self._put_object(file, open_pieces, min(nodes, key=self._view.is_suspect))
        lacking = [node for node in nodes if (await self._list(node)).get(file.name) != file.size]
        if not lacking:
            return False
        having = [node for node in nodes if node not in lacking]
        disk = await self._disk_of(file, nodes, having)
        for node in lacking:
            await self._send(node, file, disk, open_pieces())
            self._listed[node][file.name] = file.size
        return True

    async def _put_object(self, file: ColdFile, open_pieces: Callable[[], Iterator[bytes]], node: str) -> bool:
        nodes = self.nodes(file.group)
        try:
            # A listing may show what is gone. One that lacks the file only costs a second PUT of the same bytes.
            if file.name in await self._list(node) and await self._size(node, file.name) == file.size:
                return False
            await self._send(node, file, 0, open_pieces())
        except Unavailable:
            self._view.suspect(node)
            self._view.trust(nodes[(nodes.index(node) + 1) % len(nodes)])  # even if all have failed
            raise
        return True

    async def replace_object(self, node: str, file: ColdFile, pieces: Iterator[bytes]) -> None:
        """Write a file of an object store anew, through a node that knows it as lost or damaged. Raises as `put`."""
        await self._send(node, file, 0, pieces)

    async def remove_object(self, node: str, group: int, file: str) -> None:
        """Remove a file of an object store that no link names. Raises Unavailable."""
        await self._call(node, FileRemove([file], tokens=self.tokens[group]))

    async def _disk_of(self, file: ColdFile, nodes: list[str], having: list[str]) -> int:
        """Return the disk's ordinal, the same on all nodes; if a node already has the file, its disk decides."""
        if having:
            return (await self._ask(having[0], FileInfo(file.name), FileDetails)).disk
        return await drive(choose_disk(nodes, file.name, file.size, self._settings), self._transport)

    async def _send(self, node: str, file: ColdFile, disk: int, pieces: Iterator[bytes]) -> None:
        offset = 0
        while (piece := await asyncio.to_thread(next, pieces, None)) is not None:
            last = offset + len(piece) == file.size
            timeout_factor = _LAST_PIECE_TIMEOUT_FACTOR if last else 1
            tokens = self.tokens.get(file.group, [])
            message = FileWrite(file.name, disk, offset, piece, last, file.crc, tokens=tokens, restore=self.restore)
            self.before_piece()
            answer = await self._call(node, message, timeout_factor)
            if not isinstance(answer, FileWritten) or (last and (answer.size, answer.crc) != (file.size, file.crc)):
                raise Unavailable(f"{node}: unexpected response to FileWrite")
            offset += len(piece)
            await self._limiter(len(piece))

    # ------------------------------------------------------------ calls

    async def _list(self, node: str) -> dict[str, int]:
        """Return the size of each file that a node has; asks each node only once."""
        async with self._listing:
            if node in self._listed:
                return self._listed[node]
            found: dict[str, int] = {}
            cursor, more = "", True
            while more:
                answer = await self._ask(node, FileList(cursor), Files)
                found.update(zip(answer.names, unpack_i64(answer.sizes), strict=True))
                more = answer.more and bool(answer.names) and answer.names[-1] > cursor
                cursor = answer.names[-1] if answer.names else cursor
            self._listed[node] = found
            return found

    async def _size(self, node: str, file: str) -> int:
        """Return the size of a file by reading one byte of it; 0 if it is missing."""
        try:
            return (await self._ask(node, FileRead(file, 0, 1), FilePiece)).size
        except Corrupt as error:
            if _is_missing(error):
                return 0
            raise

    async def _ask(self, node: str, message: Message, want: type[M]) -> M:
        if not isinstance(answer := await self._call(node, message), want):
            raise ProtocolError(f"{node}: unexpected response to {type(message).__name__}")
        return answer

    async def _call(self, node: str, message: Message, timeout_factor: int = 1) -> Message:
        try:
            answer = await self._transport.call(node, message, self._settings.call_timeout_s * timeout_factor)
        except CallError as error:
            raise Unavailable(f"{node}: {error.message}") from None
        raise_failure(answer)
        return answer


def _is_missing(error: TimeTierError) -> bool:
    return isinstance(error, Corrupt) and error.fields.get("reason") == "missing"
