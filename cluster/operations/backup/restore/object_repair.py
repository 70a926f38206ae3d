"""Puts lost and damaged files of an object store back from a folder of backups.

A file never changes, so any backup's copy will do, if it has the very blocks that the links name. Only files that links
name are put back: erasure gives what is left of a file a new name, so nothing erased returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial

from ....errors import Corrupt, InvalidRequest, TimeTierError
from ....infra.scripting.drive import drive
from ....infra.scripting.effects import Script
from ....infra.scripting.view import View
from ....infra.transports.base import Transport
from ....model.messages import DamageNews
from ...admin.stored_files import ReadLinks, check_stored_files, known_damage, tell_nodes
from ...sink.ownership import claim_prefix
from ...sink.settings import SinkSettings
from ...sink.storage_calls import strong_links
from ..archive.cold_files import CheckedFile, ColdTier, check_cold_file, rate_limiter
from ..archive.format import COLD_FOLDER, ColdFile
from ..archive.spool import Spool, spool_file
from ..archive.target import Target

_BUCKETS_AT_ONCE = 256

_Blocks = set[tuple[int, int]]  # offset and checksum of each


@dataclass(slots=True)
class ObjectRepair:
    """`repaired`: the files that were put back, or would be. `failed`: why not, by file. `problem`: of the search."""

    repaired: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    problem: str = ""

    @property
    def ok(self) -> bool:
        return not (self.failed or self.problem)


async def repair_objects(view: View, transport: Transport, backups: Target, *, dry_run: bool = False) -> ObjectRepair:
    """Put back the linked files that are missing, and those that a cold node knows to be damaged.

    Raises InvalidRequest without an object store, NotOwner, Unavailable.
    """
    if not any(placement.prefix for placement in view.routing.topology.placements):
        raise InvalidRequest("this cluster has no object store: cold nodes with disks repair files from their peers")
    settings = SinkSettings()
    read_links = partial(strong_links, view, settings=settings, owners=False)
    cold = ColdTier(view, transport, settings, rate_limiter(0.0, view.now))
    report = ObjectRepair(problem=(await drive(check_stored_files(view, read_links), transport)).problem)
    for group, witnesses in (await drive(known_damage(view), transport)).items():
        if not dry_run:  # before the links are read: a sink that starts later takes the right to write away
            cold.tokens[group] = await drive(claim_prefix(view, settings, group), transport)
        repaired = []
        for name, blocks in sorted((await drive(_linked_blocks(view, read_links, witnesses), transport)).items()):
            try:
                with spool_file() as spool:
                    copy = await asyncio.to_thread(_fetch, backups, name, blocks, spool)
                    if not dry_run:
                        file = ColdFile(name, copy.size, copy.crc, group)
                        await cold.replace_object(witnesses[name], file, spool.pieces())
                repaired.append(name)
            except TimeTierError as error:
                report.failed[name] = error.message
        if repaired and not dry_run:
            # A drop or a running sink may have unlinked a file meanwhile, and taken it for removed.
            for name in repaired - (await drive(_linked_blocks(view, read_links, witnesses), transport)).keys():
                await cold.remove_object(witnesses[name], group, name)
            await drive(tell_nodes(view, group, DamageNews(settled=repaired)), transport)
        report.repaired += repaired
    return report


def _linked_blocks(view: View, read_links: ReadLinks, files: Collection[str]) -> Script[dict[str, _Blocks]]:
    """Return the blocks that links name in these files."""
    found: dict[str, _Blocks] = {}
    buckets = range(view.routing.topology.buckets)
    for start in buckets[::_BUCKETS_AT_ONCE]:
        for links in (yield from read_links(buckets[start : start + _BUCKETS_AT_ONCE])).values():
            for block in (block for link in links for block in link.blocks if block.file in files):
                found.setdefault(block.file, set()).add((block.offset, block.crc))
    return found


def _fetch(backups: Target, name: str, blocks: _Blocks, spool: Spool) -> CheckedFile:
    """Copy a file of the backups to `spool`, and check it. Blocks. Raises Corrupt, Unavailable."""
    spool.append(backups.raw_pieces(f"{COLD_FOLDER}/{name}"))
    copy = check_cold_file(spool, f"the backup's copy of {name}")
    if not blocks <= copy.blocks:
        raise Corrupt(f"the backup's copy of {name} has other blocks than the links name")
    return copy
