"""Watches: a watcher that applies their changes must have the model's items at each version."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from timetier.cluster.access.requests.changes import Change
from timetier.cluster.api.client.changes import BaseWatch

from .bad_values import BadValues, stored
from .cluster import Shape
from .horizons import Horizons
from .model import GREATEST, Key, Owner, raw

_QUIET_S = 0.3  # without a change: then there is none, unless replicas were away
_PATIENT_S = 30.0


@dataclass
class _Copy:
    """What a watcher has of a timeline. `version`: of the last complete change. `told`: keys put since then."""

    items: dict[Key, bytes]
    version: int
    told: set[Key] = field(default_factory=set)
    is_anew: bool = False


@dataclass
class _Watcher:
    """`horizon`: the table's, when the watch began. `later`: for each sink since then, the versions and the horizon.

    `silent`: the owners and versions by which a horizon was lowered.
    """

    table: str
    watch: BaseWatch
    copies: dict[bytes, _Copy]
    horizon: int
    later: list[tuple[dict[bytes, int], int]] = field(default_factory=list)
    silent: set[tuple[bytes, int]] = field(default_factory=set)


class Watches(BadValues, Horizons):
    def __init__(self, shape: Shape) -> None:
        self.watcher: _Watcher | None = None
        self.left_off: tuple[str, Mapping[Owner, int | str], dict[bytes, _Copy]] | None = None
        super().__init__(shape)

    def watch(self, table: str, owners: Any, after: Any = None) -> None:
        """Begin a watch, in place of the one before."""
        copies = {}
        for owner in map(raw, owners if isinstance(owners, list) else [owners]):
            start = {raw(name): at for name, at in after.items()}.get(owner, 0) if isinstance(after, dict) else after
            version = self.model.timeline(table, owner).version if start is None else start
            if version not in self.model.timeline(table, owner).states:
                copies[owner] = _Copy({(GREATEST, b"lost"): b"must go with a restart"}, version)
            else:
                items = self.model.items(table, owner, version)
                copies[owner] = _Copy({key: row.value for key, row in items.items()}, version)
        self._watch(table, owners, after, copies)
        self.follow()

    def resume(self) -> None:
        """Go on from the marks of the last watch, as a program does after its restart, or after a restore."""
        if self.left_off is not None:
            table, marks, copies = self.left_off
            self._watch(table, list(marks), marks, copies)
            self.follow()

    def follow(self) -> None:
        """Take all changes that the watch has."""
        watcher = self.watcher
        if watcher is None:
            return
        self.loop.run(self._follow(watcher))
        for owner in watcher.copies:
            assert self._is_current(watcher, owner), f"a watch has missed changes of {owner!r}"
        self.left_off = watcher.table, watcher.watch.versions, watcher.copies

    def mark(self) -> None:
        """Take all changes, and keep marks that name the cluster in place of plain versions."""
        self.follow()
        watcher = self.watcher
        if watcher is not None:
            table = self.store.table(watcher.table)
            marks = {owner: table.mark(version) for owner, version in watcher.watch.versions.items()}
            self.left_off = watcher.table, marks, watcher.copies

    def _note_sink(self, table: str) -> None:
        super()._note_sink(table)
        watcher = self.watcher
        if watcher is not None and watcher.table == table:
            versions = {owner: self.model.timeline(table, owner).version for owner in watcher.copies}
            watcher.later.append((versions, self.model.horizons[table]))

    def _note_lowering(self, table: str, owners: list[bytes], horizon: int) -> None:
        """Copies keep what has expired, so the check forgets it."""
        old, watcher = self.model.horizons[table], self.watcher
        before = {(owner, self.model.timeline(table, owner).version) for owner in owners}
        super()._note_lowering(table, owners, horizon)
        copies = [*self.left_off[2].values()] if self.left_off is not None and self.left_off[0] == table else []
        if watcher is not None and watcher.table == table:
            copies += watcher.copies.values()
            watcher.horizon, watcher.later = min(watcher.horizon, horizon), []
            watcher.silent |= {(owner, self.model.timeline(table, owner).version) for owner in owners} - before
        for copy in copies:
            copy.items = {key: value for key, value in copy.items.items() if key[0] >= old}

    def _watch(self, table: str, owners: Any, after: Any, copies: dict[bytes, _Copy]) -> None:
        self._close_watch()
        watch = self._reader(table).asynchronous.watch(owners, after=after)
        self.watcher = _Watcher(table, watch, copies, self.model.horizons[table])
        self.loop.run(watch.begin())

    def _close_watch(self) -> None:
        if self.watcher is not None:
            self.loop.run(self.watcher.watch.aclose())
            self.watcher = None

    def _disconnect(self) -> None:
        self._close_watch()
        super()._disconnect()

    async def _follow(self, watcher: _Watcher) -> None:
        wait_s = _QUIET_S
        while True:
            try:
                async with asyncio.timeout(wait_s):
                    change = await anext(watcher.watch)
            except TimeoutError:
                if wait_s == _PATIENT_S or all(self._is_current(watcher, owner) for owner in watcher.copies):
                    return
                wait_s = _PATIENT_S
            else:
                self._apply(watcher, change)
                wait_s = _QUIET_S

    def _is_current(self, watcher: _Watcher, owner: bytes) -> bool:
        copy = watcher.copies[owner]
        return not copy.told and not copy.is_anew and self._has(watcher.table, owner, copy, -1)

    def _has(self, table: str, owner: bytes, copy: _Copy, version: int) -> bool:
        """Return whether a copy has the items of a version. A watch reports no expiry."""
        live = {key: value for key, value in copy.items.items() if key[0] >= self.model.horizons[table]}
        return live == {key: row.value for key, row in self.model.items(table, owner, version).items()}

    def _items_suffice(self, table: str, owner: bytes, after: int, last: int) -> bool:
        """Return whether the versions after one have only added items, which are all there.

        The store can't be sure of that after a loss of history, nor where an item lands among those of a batch.
        """
        timeline, has_batch = self.model.timeline(table, owner), False
        if self.model.base or timeline.deleted_at or after >= last:
            return False
        for version in range(after + 1, timeline.version + 1):
            before = timeline.states[version - 1]
            added = {key: row for key, row in timeline.states[version].items() if row.version == version}
            if not (added and added.items() <= self.model.items(table, owner).items()):
                return False
            if has_batch and min(added)[0] <= max(before)[0]:
                return False
            has_batch |= len(added) > 1
        return True

    def _apply(self, watcher: _Watcher, change: Change) -> None:
        table, owner, key = watcher.table, raw(change.owner), (change.timestamp, change.id)
        copy = watcher.copies[owner]
        assert change.version <= self.model.timeline(table, owner).version
        if change.kind == "restart":
            assert not self._items_suffice(table, owner, copy.version, change.version), "a watch restarts needlessly"
            copy.items, copy.told, copy.is_anew = {}, set(), True
        assert copy.is_anew or change.version > copy.version, f"{change} comes twice, or late"
        assert copy.is_anew or (owner, change.version) not in watcher.silent, f"{change} tells of expired items"
        if change.kind == "put":
            horizons = [horizon for versions, horizon in watcher.later if versions[owner] < change.version]
            assert change.timestamp >= max([watcher.horizon, *horizons]), "a watch reports an expired item"
            assert copy.is_anew or key not in copy.told, f"{change} comes twice"
            copy.items[key] = stored(change)
            copy.told.add(key)
        elif change.kind == "delete":
            copy.items.pop(key, None)
        elif change.kind == "clear":
            copy.items = {}
        elif change.kind == "clear_range":
            end = change.end or (GREATEST + 1, b"")
            copy.items = {other: value for other, value in copy.items.items() if not key <= other < end}
        if change.is_last:
            assert self._has(table, owner, copy, change.version), f"a watcher has other items after {change}"
            known = () if copy.is_anew else self.model.timeline(table, owner).states
            for skipped in [version for version in known if copy.version < version < change.version]:
                rows = self.model.items(table, owner, skipped).values()
                assert all(row.version != skipped for row in rows), f"a watch leaves out version {skipped}"
            copy.version, copy.told, copy.is_anew = change.version, set(), False
