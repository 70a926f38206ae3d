"""Consumers: a group that applies its work must have the model's items at each version, whatever came between.

It must also get every single change since it began, unless that is too old, of an erased owner, or before a restore.
"""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from copy import deepcopy
from itertools import pairwise
from typing import Any

import pytest
from support.copies import Copy, apply_change, is_removed_by
from timetier.cluster.access.consumers.groups import Group
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.infra.scripting.drive import drive

from .cluster import Shape
from .model import Owner, parts_of, raw
from .writes import Writes

_STUCK_S = 30.0
_KEPT_DAYS = 3  # whole ones, of the half of a week for which changes wait


class Consumers(Writes):
    """`_done`: by table and owner, the version up to which the table's group is done.

    `_copies`: what applying all of its changes has left, with the version of each item. Nothing expires in them.
    `_began`: by table with a group, the version of each owner after which its changes wait.
    """

    def _begin(self, shape: Shape) -> None:
        super()._begin(shape)
        self._done: dict[tuple[str, bytes], int] = {}
        self._began: dict[str, Counter[bytes]] = {}
        self._copies: dict[tuple[str, bytes], Copy] = {}

    def _note_lowering(self, table: str, owners: list[bytes], horizon: int) -> None:
        """Copies keep what has expired, so the check forgets it. Whatever is written there later counts again."""
        for (name, _), copy in self._copies.items():
            for key in [key for key in copy if name == table and key[0] < self.model.horizons[table]]:
                del copy[key]
        super()._note_lowering(table, owners, horizon)

    def erase_owner(self, owner: Owner, tables: list[str] | None = None) -> None:
        """The name is not given to a group that is created later, so it can't clear the copy of a dropped table."""
        super().erase_owner(owner, tables)
        for place in [place for place in self._copies if place[1] == raw(owner) and place not in self._done]:
            if tables is None or place[0] in tables:
                del self._copies[place]

    def backup(self) -> None:
        super().backup()
        self._groups_at_backup = list(self._began)
        self._done_at_backup, self._copies_at_backup = dict(self._done), deepcopy(self._copies)

    def restore(self, **changes: Any) -> None:
        super().restore(**changes)
        for table in self._groups_at_backup:  # after a gap, the write that jumps belongs to it
            owners = [owner for name, owner in self.model.timelines if name == table]
            self._began[table] = Counter(dict.fromkeys(owners, self.model.base + 1))
        self._done, self._copies = dict(self._done_at_backup), deepcopy(self._copies_at_backup)

    def consume(self, table: str) -> None:
        """Join the table's group, do all its work, and leave."""
        self._note_group(table)
        way = sum(self._done.values()) % 3
        with self.store.table(table).consume("g", concurrency=3, drain=True, timeout_s=_STUCK_S) as consumer:
            while works := consumer.take_many():
                for work in works:
                    self._check_work(table, work)
                    if way == 1:
                        with work:
                            for change in work.changes[:-1][:1] + work.changes[-1:]:
                                work.done(through=change)
                    elif way == 2:
                        work.done()
                if way == 0:
                    consumer.done_many(works)
                if way == 2 and not self._is_behind(table):
                    consumer.stop()
        assert not self._is_behind(table), f"the group of {table} lacks changes or keeps deleted items"
        self.wait()  # or late messages would count towards the cost of the next call

    def retry_group(self, table: str) -> None:
        """Fail at some work, and end its pauses as `timetier consumers retry` does. All of it must come again."""

        def run(script: Any) -> Any:
            return self.loop.run(drive(script, self.client.transport))

        self._note_group(table)
        with pytest.raises(InvalidRequest, match="has no group"):
            run(Group(self.client.view, table, "unknown").retry())
        with self.store.table(table).consume("g", concurrency=3, drain=True, timeout_s=_STUCK_S) as consumer:
            works = consumer.take_many()
            for work in works[::2]:
                with pytest.raises(InvalidRequest, match="first change") if work.changes else nullcontext(), work:
                    for _ in (change for change in work.changes):
                        break  # so the work has failed
                    else:
                        work.retry()
            for work in works[1::2]:
                work.retry()
        group = Group(self.client.view, table, "g")
        assert run(group.retry()) == len(works)
        pending = run(group.positions.all_pending(run(group.read()).membership.generation))
        failed = {one.owner: (one.failures, one.pause_s) for one in pending if one.failures}
        assert failed == {raw(work.owner): (work.failures + 1, 0) for work in works}
        self.consume(table)

    def _note_group(self, table: str) -> None:
        versions = {owner: one.version for (name, owner), one in self.model.timelines.items() if name == table}
        self._began.setdefault(table, Counter(versions))

    def _waiting(self, table: str, owner: bytes) -> list[tuple[int, int]]:
        """Return the versions that the group has to get one by one, each after the one before it."""
        timeline = self.model.timeline(table, owner)
        after = max(self._began[table][owner], self._done.get((table, owner), 0), timeline.erased_at)
        later = [pair for pair in pairwise(timeline.states) if pair[1] > after]
        return [(before, at) for before, at in later if self.model.day - timeline.days[at] <= _KEPT_DAYS]

    def _waiting_parts(self, table: str, owner: bytes) -> int:
        timeline = self.model.timeline(table, owner)
        young = [at for at, day in timeline.days.items() if self.model.day - day <= _KEPT_DAYS]
        later = [at for at in young if at > max(self._done.get((table, owner), 0), timeline.erased_at)]
        values = [row.value for at in later for row in timeline.states[at].values() if row.version == at]
        return parts_of(values) if table in self._began else 0

    def _lacking(self, table: str, owner: bytes, changes: list[Any], last: int) -> int:
        """Return a waiting version up to `last` that some changes don't make of the one before, 0 if there is none."""
        for before, at in self._waiting(table, owner):
            if at <= last:
                copy = {key: row.value for key, row in self.model.items(table, owner, before).items()}
                its = [change for change in changes if change.version == at]
                for change in its:
                    apply_change(copy, change)
                rows, put = self.model.items(table, owner, at), {(one.timestamp, one.id) for one in its}
                if copy != {key: row.value for key, row in rows.items()}:
                    return at
                if any(row.version == at and key not in put for key, row in rows.items()):
                    return at
        return 0

    def _is_behind(self, table: str) -> bool:
        """Return whether there is an item that the group has not had, or a deleted one that it keeps."""
        for (name, owner), copy in self._copies.items():
            kept = copy.keys() - self.model.timeline(name, owner).rows.keys()
            if name == table and any(key[0] >= self.model.horizons[table] for key in kept):
                return True
        owners = [owner for name, owner in self.model.timelines if name == table]
        if any(self._lacking(table, owner, [], self.model.timeline(table, owner).version) for owner in owners):
            return True
        newest = {o: max((row.version for row in self.model.items(table, o).values()), default=0) for o in owners}
        return any(version > self._done.get((table, owner), 0) for owner, version in newest.items())

    def _check_work(self, table: str, work: Any) -> None:
        owner = raw(work.owner)
        done, version = self._done.get((table, owner), 0), work._delivery.batch.version
        timeline, copy = self.model.timeline(table, owner), self._copies.setdefault((table, owner), {})
        singles = [] if work.missed_deletions else list(work.changes)
        assert not (lacking := self._lacking(table, owner, singles, version)), f"version {lacking} does not come"
        if work.missed_deletions:
            self._check_sweep(table, owner, work)
        for change in work.changes:
            apply_change(copy, change._replace(value=change.version))
        if work.missed_deletions and version == work._delivery.batch.position:
            return
        assert done < version <= timeline.version
        versions = [change.version for change in work.changes]
        assert versions == sorted(versions) and all(done < one <= version for one in versions)
        puts = {((one.timestamp, one.id), one.version): one.value for one in work.changes if one.kind == "put"}
        assert len(puts) == sum(change.kind == "put" for change in work.changes), "an item comes twice"
        for key, row in self.model.items(table, owner).items():
            assert not done < row.version <= version or puts.pop((key, row.version), None) == row.value, f"{key} lacks"
        assert not (puts and work._delivery.batch.sweep), "beyond the log come only items that exist"
        assert all(key[0] >= self.model.horizons[table] for key, _ in puts), "an expired item is handed out"
        self._done[table, owner] = version

    def _check_sweep(self, table: str, owner: bytes, work: Any) -> None:
        """Check the work that stands for deletions which have left the log."""
        timeline, done = self.model.timeline(table, owner), work._delivery.batch.position
        assert timeline.deleted_at > done, "nothing was deleted"
        assert all(change.kind in ("clear", "clear_range") for change in work.changes)
        for key, version in self._copies[table, owner].items():
            row = timeline.rows.get(key)  # also one that has expired
            stays = row is not None and row.version == version <= done
            assert not (stays and any(is_removed_by(change, key) for change in work.changes)), f"{key} was not deleted"

    def _forget_groups(self, table: str) -> None:
        self._began.pop(table, None)
        self._done = {place: version for place, version in self._done.items() if place[0] != table}
