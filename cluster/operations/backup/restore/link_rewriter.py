"""Rewrites the cold links of a restored cluster whose cold groups differ from those of the backup.

Each bucket's blocks are copied, byte for byte, into files of the cold group that owns the bucket in this cluster, and
the links name them there. The same backup yields the same files in the same cluster, so an interrupted restore finds
the files that it had written. In another cluster they have other names, since backups of both may share a folder.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import google_crc32c
import msgspec

from ....errors import InvalidRequest
from ....model.blocks.block import FileBuilder, checksum
from ....model.blocks.link import FORMAT, Link, encode_link
from ....model.messages import PUT, TimelineState
from ....model.placement.routing import Routing
from ....nodes.replica.state.rows import encode_row, written_of
from ..archive.cold_files import ColdTier, RateLimiter
from ..archive.format import ColdFile, Manifest
from ..archive.reader import ColdSource, link_in

FILE_BYTES = 64 << 20
_PIECE_BYTES = 2 << 20
_RUN_BYTES = 40  # maximum length of a run's name


@dataclass
class LinkRewriter:
    """Copies blocks into files of the cluster's own cold groups. `files`: number of files written.

    `_name`: of the restore and its subtask, from which the names of the files follow.
    """

    _routing: Routing
    _manifest: Manifest
    _name: str
    _source: ColdSource
    _cold: ColdTier
    _limiter: RateLimiter
    _file_bytes: int

    def __post_init__(self) -> None:
        self.files = 0
        self.nbytes = 0
        self._open: dict[tuple[bytes, int], FileBuilder] = {}
        self._begun = 0
        place = f"{self._name} {self._routing.topology.cluster_id}"
        self._prefix = f"restored-{google_crc32c.value(place.encode()):08x}"

    async def rewrite(self, state: TimelineState) -> TimelineState:
        """Return the state of a bucket's own timeline, with links to the new places of its blocks. Raises Corrupt."""
        rows = [await self._rewrite_row(name, row) for name, row in zip(state.row_keys, state.rows, strict=True)]
        return msgspec.structs.replace(state, rows=rows)

    async def finish(self) -> None:
        """Write the files that are still open."""
        for place in sorted(self._open):
            await self._write(place)

    async def _rewrite_row(self, name: bytes, row: bytes) -> bytes:
        if (link := link_in(name, row)) is None:
            return row
        if link.format != FORMAT:
            raise InvalidRequest(
                f"the backup has cold blocks of format {link.format}, and files of this version have format {FORMAT}: "
                "restore it to a cluster with as many cold groups as the backup was taken from"
            )
        return encode_row(written_of(row), PUT, encode_link(await self._rewrite_link(link)))

    async def _rewrite_link(self, link: Link) -> Link:
        place = link.table, self._routing.cold_group_of(link.bucket)
        builder = self._open.get(place)
        if builder is None:
            builder = self._open[place] = self._begin(*place)
        blocks = []
        for block in link.blocks:
            data = await asyncio.to_thread(self._source.checked_block, block)
            blocks.append(
                builder.add_encoded(
                    data,
                    block,
                    bucket=link.bucket,
                    window_start=link.window_start,
                    window_end=link.window_end,
                    generation=link.generation,
                )
            )
            await self._limiter(len(data))
        if builder.size >= self._file_bytes:
            await self._write(place)
        elif sum(builder.size for builder in self._open.values()) >= 4 * self._file_bytes:
            await self._write(max(sorted(self._open), key=lambda at: self._open[at].size))
        return msgspec.structs.replace(link, blocks=blocks, cold_group=place[1])

    def _begin(self, table: bytes, group: int) -> FileBuilder:
        self._begun += 1
        policy = self._manifest.tables.get(table.decode(), self._manifest.default_table)
        return FileBuilder(
            f"{self._prefix}-{self._begun:06d}.arrow",
            table=table,
            per_second=policy.per_second if policy is not None else 1,
            cold_group=group,
            run=self._prefix[:_RUN_BYTES],
        )

    async def _write(self, place: tuple[bytes, int]) -> None:
        builder = self._open.pop(place)
        if not builder.entries:
            return
        data = await asyncio.to_thread(builder.finish)
        file = ColdFile(builder.file, len(data), checksum(data), place[1])
        await self._cold.put(file, lambda: (data[at : at + _PIECE_BYTES] for at in range(0, len(data), _PIECE_BYTES)))
        self.files += 1
        self.nbytes += len(data)
