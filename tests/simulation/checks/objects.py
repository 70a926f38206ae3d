"""Checks of cold groups in an object store: who changes objects, what is left there, and what an outage may cost.

That each linked block exists, and that files outlive their readers, is checked as for disks (`run_checks.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from timetier.cluster.errors import TimeTierError
from timetier.cluster.infra.object_stores.store import group_folder
from timetier.cluster.model.messages import FileRemove, FileWrite, Message

from ..environment.loop import Boot
from ..environment.object_store import Request, StoreConditions, Stored
from ..histories.history import Get, Operation, Refused, Write
from ..plan import RECENT_US

if TYPE_CHECKING:
    from ..world import World

ORIGINAL = "the original"
ONE_OWNER = "only the owner writes and removes"

# Requests of one kind that a node may send during an outage: those before it notices, and then a few probes.
OUTAGE_REQUESTS = 30
OUTAGE_REQUESTS_PER_S = 4

_SUFFIX = ".arrow"


class ObjectChecks:
    """The checks of one run.

    `is_contested`: another cluster may get the prefix. `adopted_s`: when one has adopted it.
    """

    def __init__(self, world: World, report: Callable[[str, str], None]) -> None:
        self.is_contested = False
        self.adopted_s = math.inf
        self._world = world
        self._report = report
        self._only_outages = {fault.kind for fault in world.plan.faults} == {"sink", "store outage"}
        self._first_ordered: dict[tuple[str, str], float] = {}  # by kind of request and file
        self._due_s: dict[str, float] = {}  # by file: the sink expects the store to show it by then, or never
        self._winner = ""
        self._in_outage: dict[tuple[Boot, str], tuple[StoreConditions, float, int]] = {}
        world.objects.on_request, world.objects.on_change = self._requested, self._changed

    def sends(self, message: Message) -> None:
        """Observe a message of the original cluster."""
        now = self._world.loop.now
        if isinstance(message, FileWrite) and message.last:
            self._first_ordered.setdefault(("put", message.file), now)
            self._due_s[message.file] = now + self._world.checks.sinks.grace_s
        elif isinstance(message, FileRemove):
            for file in message.files:
                self._first_ordered.setdefault(("remove", file), now)

    # ------------------------------------------------------------ requests

    def _requested(self, request: Request) -> None:
        if request.kind in ("put", "remove"):
            self._check_owner(request)
        conditions, now = self._world.objects.conditions, self._world.loop.now
        if conditions.refused < 1:
            return
        outage, since_s, count = self._in_outage.get((request.boot, request.kind), (None, now, 0))
        if outage is not conditions:
            since_s, count = now, 0
        self._in_outage[request.boot, request.kind] = conditions, since_s, count + 1
        if count >= OUTAGE_REQUESTS + OUTAGE_REQUESTS_PER_S * (now - since_s):
            told = f"{request.boot.name} sends {count + 1} requests to {request.kind} in {now - since_s:.3f} s"
            self._report("requests are bounded in an outage", told)

    def _check_owner(self, request: Request) -> None:
        what, file = f"{request.cluster} sends {request.kind} {request.path}", _name(request.path)
        if not self.is_contested:
            if request.cluster != ORIGINAL:
                self._report(ONE_OWNER, what)
        elif file.endswith(_SUFFIX):  # both may try to write the markers
            if self._world.plan.shape.contest == "clone":
                self._winner = self._winner or request.cluster
                if request.cluster != self._winner:
                    self._report(ONE_OWNER, f"{what}, after {self._winner} has changed objects")
            elif request.cluster == ORIGINAL and self._first_ordered[request.kind, file] > self.adopted_s:
                self._report(ONE_OWNER, f"{what}, ordered after another cluster has adopted the prefix")

    def _changed(self, request: Request) -> None:
        world, (folder, _, file) = self._world, request.path.rpartition("/")
        if not file.endswith(_SUFFIX) or self.is_contested:
            return
        if request.kind == "remove":
            if folder in self._folders():  # else a file of that name can't be linked
                world.checks.cold_file_removed(request.cluster, Path(file))
        elif not self.is_overdue(request.path):
            world.checks.sinks.erasure.check_file(folder, file, world.objects.objects[request.path].data)

    # ------------------------------------------------------------ what is left

    def files(self, *, in_use: bool) -> Iterator[tuple[str, Stored]]:
        """Yield the files of the cluster's groups with their URLs, or else those of groups that it has left."""
        folders = self._folders()
        for path, stored in sorted(self._world.objects.objects.items()):
            if path.endswith(_SUFFIX) and (path.rpartition("/")[0] in folders) == in_use:
                yield path, stored

    def is_overdue(self, path: str) -> bool:
        """Return whether the store has shown a file later than `orphan_grace` after it was sent.

        Erasure and moves need not wait for it, but the scheduled comparison must find it, and then all rules hold.
        """
        unseen_s = self._world.objects.objects[path].unseen_s
        return unseen_s > self._due_s.get(_name(path), math.inf)

    def all_are_due(self) -> None:
        """Excuse no file of the cluster's groups any more: it has been compared with the links."""
        for path, _ in self.files(in_use=True):
            self._due_s.pop(_name(path), None)

    def left_groups_are_empty(self) -> None:
        """Check that a move has left nothing in an object store."""
        for path, _ in self.files(in_use=False):
            if not self.is_overdue(path):
                self._report("removed groups are empty", f"{path} is left")

    def _folders(self) -> set[str]:
        placements = self._world.topology.placements
        return {f"{one.prefix.url}/{group_folder(group)}" for one in placements if one.prefix for group in one.numbers}

    # ------------------------------------------------------------ clients during an outage

    def call_failed(self, operation: Operation, error: TimeTierError) -> None:
        """Check the error of a call, if the object store is all that fails."""
        if self._only_outages and "object store" not in error.message:
            self._report("errors say what happened", f"{operation.kind} fails for the object store, with: {error}")

    def ended(self, operations: Iterable[Operation]) -> None:
        """Check the operations after all clients are done."""
        for one in operations if self._only_outages else ():
            asked = one.arguments
            needs_no_block = isinstance(asked, Write) or (isinstance(asked, Get) and asked.key[0] >= RECENT_US)
            if needs_no_block and (one.is_unknown or isinstance(one.result, Refused)):
                self._report("recent items are served in an outage", f"{one} fails")


def _name(path: str) -> str:
    return path.rpartition("/")[2]
