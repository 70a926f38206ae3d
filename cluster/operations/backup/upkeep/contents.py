"""Tells which backups a folder has, and which tables are in them. All functions block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

from ....errors import Corrupt, InvalidRequest
from ....model.keys import is_internal, is_parts_table
from ..archive.format import COPIED, MANIFEST, Manifest, SavedTimeline, read_timelines, saved_timelines
from ..archive.reader import ColdSource, backup_folders, complete_backups, read_manifest, require_all
from ..archive.table_items import TableItems
from ..archive.target import Target
from ..salvage.salvage import describe_losses

WHOLE, INCOMPLETE, DAMAGED, SALVAGED = "whole", "incomplete", "damaged", "salvaged"


@dataclass(slots=True)
class ListedBackup:
    """A folder that is, or was meant to be, a backup.

    `state`: `WHOLE` if all its files are there, by name and size, but `SALVAGED` if it is from survivors. `problem`:
    why it is not whole. `tables`: those that have items, or have lost them other than by `delete_timeline` or a drop.
    `bytes`: with the cold files that it shares.
    """

    name: str
    state: str
    problem: str = ""
    cluster_id: str = ""
    began_us: int | None = None
    bytes: int = 0
    has_cold_files: bool = False
    tables: list[str] = field(default_factory=list)


def list_backups(target: Target) -> list[ListedBackup]:
    """Return the backups in a folder, the oldest first. Raises Unavailable."""
    names = backup_folders(target)
    return sorted((_listed(target, name) for name in names), key=lambda one: (one.began_us or 0, one.name))


def _listed(target: Target, name: str) -> ListedBackup:
    if not target.is_unreadable(name) and target.size(f"{name}/{MANIFEST}") is None:
        return ListedBackup(name, INCOMPLETE, "it has no manifest: it is being written, or has failed")
    listed = ListedBackup(name, WHOLE)
    try:
        manifest = read_manifest(target, name)
        listed.cluster_id, listed.began_us = manifest.cluster_id, manifest.began_us
        listed.bytes, listed.has_cold_files = manifest.storage_bytes + manifest.cold_bytes, manifest.cold == COPIED
        if manifest.is_from_survivors:
            listed.state, listed.problem = SALVAGED, "; ".join(describe_losses(manifest))
        require_all(target, manifest)
        listed.tables = sorted(table for table, has_items in tables_in(target, manifest).items() if has_items)
        if listed.has_cold_files:
            ColdSource(target, manifest, None).require_all()
    except (Corrupt, InvalidRequest) as error:
        listed.state, listed.problem = DAMAGED, error.message
    return listed


def tables_in(target: Target, manifest: Manifest) -> dict[str, bool]:
    """Return the tables with timelines in a backup, and whether each may have items. Raises Corrupt, Unavailable."""
    tables: dict[str, bool] = {}
    for part in manifest.parts:  # by columns, since no subtask of a restore does this
        found = read_timelines(target.read(part.timelines), part.timelines.name)
        version, wiped, items = (found[name].to_numpy() for name in ("version", "wiped", "items"))
        with_items = set(found["table"].filter(_may_have_items(version, wiped, items)).unique().to_pylist())
        for table in filter(is_of_users, found["table"].unique().to_pylist()):
            tables[table] = table in with_items or tables.get(table, False)
    return tables


def latest_with_items(target: Target, like: Manifest, table: str, owner: bytes | None) -> Manifest | None:
    """Return the latest other backup of the same cluster with items of a table or a timeline. Raises Unavailable."""
    for manifest in complete_backups(target, leave_out_damaged=True):
        if manifest.cluster_id == like.cluster_id and manifest.name != like.name:
            try:
                if _has_items(target, manifest, table, owner):
                    return manifest
            except Corrupt:
                continue
    return None


def _has_items(target: Target, manifest: Manifest, table: str, owner: bytes | None) -> bool:
    chosen = (one for one in timelines_of_users(target, manifest) if one.table == table and owner in (None, one.owner))
    if not any(_may_have_items(one.version, one.wiped, one.items) for one in chosen):
        return False
    if manifest.cold != COPIED:  # its blocks can't be read from here
        return True
    source = ColdSource(target, manifest, None)
    with closing(source), closing(TableItems(target, manifest, source, [table.encode()], owner)) as items:
        while timelines := items.next_timelines():
            if any(next(items.items(timeline), None) for timeline in timelines):
                return True
    return False


def timelines_of_users(target: Target, manifest: Manifest) -> Iterator[SavedTimeline]:
    """Yield the timelines of applications in a backup."""
    return (one for one in saved_timelines(target, manifest.parts) if is_of_users(one.table))


def is_of_users(table: str) -> bool:
    """Return whether the `table` of a timeline in a backup is one that applications can name."""
    return bool(table) and not is_internal(table.encode()) and not is_parts_table(table.encode())


def _may_have_items(version: Any, wiped: Any, items: Any) -> Any:
    """Without rows a timeline's items may have sunk, unless its last version has deleted them. For arrays too."""
    return (items > 0) | (wiped <= 0) | (wiped < version - 1)
