"""The files of one cold group in an object store: reads, listings, and writes that are verified."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import google_crc32c

from ...base.support.task_runner import TaskRunner
from ...errors import Corrupt, InvalidRequest, Unavailable
from ...infra.object_stores.store import (
    LIST_PAGE,
    TRANSIENT,
    NoSuchKey,
    ObjectPart,
    ObjectStore,
    file_key,
    group_folder,
    store_error,
)
from .file_layout import FileLayout
from .file_store import FileEntry, check_name, check_range, is_name, missing
from .repair import layout_of

JOINED_BYTES = 8 << 20  # neighbouring blocks are read together up to this size
_READ_BACK_BYTES = 16 << 20

_Span = tuple[int, int]  # offset, length


class ObjectFiles:
    """Raises as `FileStore` does, and Unavailable as `ObjectStore` does. `wall_s`: seconds since 1970."""

    def __init__(self, store: ObjectStore, group: int, wall_s: Callable[[], float]) -> None:
        self._store = store
        self._group = group
        self.puts_in_doubt = 0  # failed, and may still take effect
        self._wall_s = wall_s
        self._gathering: dict[str, list[_Span]] = {}  # by file: wanted, and not yet requested
        self._reading: dict[tuple[str, _Span], asyncio.Future[bytes]] = {}
        self._tasks = TaskRunner(f"cold group {group}")

    async def stop(self) -> None:
        """End all reads."""
        await self._tasks.stop()
        for answer in self._reading.values():
            answer.cancel()

    async def read(self, file: str, offset: int, length: int) -> ObjectPart:
        """Return up to `length` bytes, unchecked, by one GET."""
        check_range(offset, length)
        try:
            return await self._store.get(self._key(file), offset, length)
        except NoSuchKey:
            raise missing(file, "in the object store") from None

    async def read_joined(self, file: str, offset: int, length: int, gather_s: float) -> bytes:
        """Like `read`, but by one GET with equal reads under way, and with its neighbours that come in `gather_s`."""
        check_range(offset, length)
        span = offset, length
        answer = self._reading.get((file, span))
        if answer is None:
            answer = self._reading[file, span] = asyncio.get_running_loop().create_future()
            if file not in self._gathering:
                self._tasks.spawn("object-read", self._read_gathered(file, gather_s))
            self._gathering.setdefault(file, []).append(span)
        return await asyncio.shield(answer)

    async def _read_gathered(self, file: str, gather_s: float) -> None:
        if gather_s:
            await asyncio.sleep(gather_s)
        runs: list[list[_Span]] = []
        for offset, length in sorted(self._gathering.pop(file)):
            if not runs or offset != sum(runs[-1][-1]) or offset + length - runs[-1][0][0] > JOINED_BYTES:
                runs.append([])
            runs[-1].append((offset, length))
        await asyncio.gather(*(self._read_run(file, run) for run in runs))

    async def _read_run(self, file: str, run: list[_Span]) -> None:
        start = run[0][0]
        try:
            data = (await self.read(file, start, sum(run[-1]) - start)).data
        except Exception as error:
            for span in run:
                answer = self._reading.pop((file, span))
                answer.set_exception(error)
                answer.exception()  # its callers may have left, and asyncio would log it
        else:
            for offset, length in run:
                self._reading.pop((file, (offset, length))).set_result(data[offset - start : offset - start + length])

    async def layout(self, file: str) -> FileLayout:
        """Return the checked structure of a file."""
        return await layout_of(_Object(self, file), file)

    async def list_files(self, cursor: str) -> tuple[list[FileEntry], bool]:
        """Return files whose names come after `cursor`, by name, and whether there may be more."""
        while True:
            page = await self._store.list(group_folder(self._group), cursor, LIST_PAGE)
            now, more = self._wall_s(), len(page) >= LIST_PAGE
            # Objects that others have put there are no files of the group.
            files = [FileEntry(name, size, max(0, int(now - at))) for name, size, at in page if is_name(name)]
            if files or not more:
                return files, more
            cursor = page[-1].name

    async def write(
        self, file: str, data: memoryview, crc: int, allowed: Callable[[], Awaitable[None]], *, is_damaged: bool = False
    ) -> None:
        """Store a file by one PUT, and return when it has been read back. The same content under its name is success.

        `allowed`: awaited before a PUT; raises to forbid it. `is_damaged`: other content under its name is replaced.
        """
        if (is_same := await self._has(file, len(data), crc)) is not None:
            if not is_same and not is_damaged:
                raise InvalidRequest(f"{file} exists with other content: choose another name")
            if is_same:
                return
        for _ in range(2):
            failure = store_error("failed", f"the object store does not return what was written to {file}")
            await allowed()
            try:
                await self._store.put(self._key(file), data)
            except Unavailable as error:
                if error.fields.get("trouble") not in TRANSIENT:
                    raise
                failure = error  # perhaps only the answer was lost
                self.puts_in_doubt += 1
            if await self._has(file, len(data), crc):
                return
        raise failure

    async def remove(self, file: str) -> None:
        """Remove a file, if it exists."""
        await self._store.remove(self._key(file))

    async def _has(self, file: str, size: int, crc: int) -> bool | None:
        """Return whether a file has this size and CRC32C, as read; None if it is missing."""
        found = offset = 0
        with suppress(Corrupt):
            while True:
                part = await self.read(file, offset, max(1, min(size - offset, _READ_BACK_BYTES)))
                found, offset = int(google_crc32c.extend(found, part.data)), offset + len(part.data)
                if part.size != size or offset >= size or not part.data:
                    return (part.size, offset, found) == (size, size, crc)
        return None

    def _key(self, file: str) -> str:
        return file_key(self._group, check_name(file))


class _Object:
    """A file as a source for `layout_of`."""

    name = "the object store"

    def __init__(self, files: ObjectFiles, file: str) -> None:
        self._files, self._file = files, file

    async def read(self, offset: int, length: int) -> bytes:
        return (await self._files.read(self._file, offset, length)).data

    async def size(self) -> int:
        return (await self._files.read(self._file, 0, 1)).size
