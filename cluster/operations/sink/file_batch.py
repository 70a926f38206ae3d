"""Which blocks share a cold file. *Pure*.

A file never changes, so erasure copies each one that has a deleted value, and the next backup copies it again. How
often that happens depends on the number of its owners, and not on its size. So a file is *full* at `file_bytes`, or
once it has an owner for each `owner_bytes` of that: 128 by default. But every file costs requests and memory, so none
is full below a 128th of `file_bytes`.

A window that would fill several files is cut between owners. A piece that fills half a file gets one of its own, which
is all dead when the piece is replaced. Smaller ones share a file.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby

import msgspec

from ...model.blocks.block import PARTIAL, EncodedBlock, FileBuilder, PartialWindow
from ...model.blocks.link import Block, Link
from .merge import owner_groups
from .settings import SinkSettings

_LEAST_SHARE = 128
_LEAST_BYTES = 32 << 10  # head and footer take 2 KiB


@dataclass(slots=True)
class NewFile:
    """`owners`: about how many, counted in each window."""

    builder: FileBuilder
    owners: float = 0.0


class FileBatch:
    """Files of one table and one cold group that are filled, and then written, together.

    `size`: of all files so far.
    """

    def __init__(self, settings: SinkSettings, new_builder: Callable[[], FileBuilder]) -> None:
        self.files: dict[str, NewFile] = {}
        self.size = 0
        self._settings = settings
        self._new_builder = new_builder
        self._shared: NewFile | None = None

    def fullness(self, file: NewFile) -> float:
        """Return how full a file is: 1 for full."""
        return self._fullness(file.builder.size, file.owners)

    def _fullness(self, size: int, owners: float) -> float:
        settings = self._settings
        by_size = size / settings.file_bytes
        by_owners = owners * settings.owner_bytes / settings.file_bytes
        least = max(_LEAST_BYTES, settings.file_bytes // _LEAST_SHARE)
        return max(by_size, min(by_owners, size / least))

    def place(self, link: Link, data: Sequence[bytes | None], merged: Sequence[Link] = ()) -> Link:
        """Put the blocks of a link into files, and return the link that names them there.

        `data`: the bytes of each block; None if it stays where it is. `merged`: the links that it is merged from.
        """
        new = [EncodedBlock(block, one) for block, one in zip(link.blocks, data, strict=True) if one is not None]
        owners_a_block = len(link.owners) / 8 / max(1, len(link.blocks))
        pieces = self._pieces(new, owners_a_block)
        is_whole = len(pieces) == 1 and len(new) == len(data) and not merged
        generation = link.generation if is_whole else PARTIAL
        window = {"bucket": link.bucket, "window_start": link.window_start, "window_end": link.window_end}
        placed: list[Block] = []
        for piece in pieces:
            file = self._file_for(sum(block.length for block, _ in piece), len(piece) * owners_a_block)
            size = file.builder.size
            placed += [file.builder.add_encoded(one, block, **window, generation=generation) for block, one in piece]
            file.owners += len(piece) * owners_a_block
            self.size += file.builder.size - size
        moved = iter(placed)
        blocks = [block if one is None else next(moved) for block, one in zip(link.blocks, data, strict=True)]
        link = msgspec.structs.replace(link, blocks=blocks)
        if not is_whole:
            self._describe(link, merged, list(dict.fromkeys(block.file for block in placed)))
        return link

    def _describe(self, link: Link, merged: Sequence[Link], new_files: Sequence[str]) -> None:
        """Record in the new files of a window what it replaces. The first is enough: a later generation says it anew.

        A merge names the generation of each part: if it is never linked, the parts go on, and their later ones count.
        """
        window = PartialWindow(link.bucket, link.window_start, link.window_end, link.generation)
        parts = [(one.window_start, one.window_end, one.generation) for one in merged]
        replaces = tuple(parts or [(link.window_start, link.window_end, link.generation - 1)])
        files = tuple(dict.fromkeys(block.file for block in link.blocks))
        with_replaced = msgspec.structs.replace(window, files=files, replaces=replaces)
        for name in new_files:
            self.files[name].builder.partial_windows.append(with_replaced if name == new_files[0] else window)

    def _pieces(self, blocks: list[EncodedBlock], owners_a_block: float) -> list[list[EncodedBlock]]:
        """Cut blocks into pieces of about one file each. The blocks of an owner stay together."""
        size = sum(block.length for block, _ in blocks)
        count = max(1, round(self._fullness(size, len(blocks) * owners_a_block)))
        numbers: list[int] = []
        before = 0
        for span in owner_groups([block for block, _ in blocks]):
            more = sum(block.length for block, _ in blocks[span])
            numbers += [(before + more // 2) * count // size] * (span.stop - span.start)
            before += more
        pieces = groupby(zip(numbers, blocks, strict=True), key=lambda pair: pair[0])
        return [[block for _, block in piece] for _, piece in pieces]

    def _file_for(self, size: int, owners: float) -> NewFile:
        if self._fullness(size, owners) >= 0.5:
            return self._new_file()
        if self._shared is None or self.fullness(self._shared) >= 1:
            self._shared = self._new_file()
        return self._shared

    def _new_file(self) -> NewFile:
        file = NewFile(self._new_builder())
        self.files[file.builder.file] = file
        self.size += file.builder.size
        return file

    def block_bytes(self) -> dict[str, int]:
        """Return the size of the blocks of each file."""
        return {name: file.builder.block_bytes for name, file in self.files.items()}
