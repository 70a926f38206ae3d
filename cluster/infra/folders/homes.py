"""Decides on which machine a node with data runs, its *home*, from what the machines' data folders hold (*pure*).

Nothing that Ray knows of a machine lasts as long as its disk: its id changes with each start, and a Pod comes back with
another name and address. So the disks are the record, and the home is the machine with the node's newest folder.

If no live machine has the data, either the home is away, or it was replaced. To tell the two apart, each machine that
is seen *beside* the home gets a *mark*, the file `DATA/elsewhere/NODE`. A marked machine is no replacement, unless an
operator chooses it by creating an empty folder for the node.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...base.node_names import tier_of

MARKS = "elsewhere"

Rank = tuple[int, ...]
"""Orders the folders of one node: the greatest is the one to use."""

_NO_FOLDER: Rank = ()
_NO_DATA: Rank = (0,)
_SOME_DATA: Rank = (1,)


class Traces(NamedTuple):
    """What one machine has of one node.

    `identity`: the text of its folder's identity file, and `opened_at` its time. `mark`: the text of its mark.
    `is_chosen`: it has an empty folder, which is newer than the mark.
    """

    identity: str | None = None
    opened_at: int = 0
    mark: str = ""
    is_chosen: bool = False


Disk = Mapping[str, Traces]
"""The traces in a machine's data folder, by node."""


class Home(NamedTuple):
    """Where a node may run. Without a `machine` it has to wait, and `why` says for what."""

    machine: str = ""
    has_data: bool = False
    why: str = ""
    is_unsure: bool = False  # a machine has yet to answer


class Folders:
    """The folders of one node. `disks`: by machine, for those that have answered."""

    def __init__(self, node: str, cluster_id: str, disks: Mapping[str, Disk]) -> None:
        self._node, self._cluster_id, self._disks = node, cluster_id, disks

    def newest(self, machines: Sequence[str]) -> str:
        """Return the first of these machines with the newest data; "" if they have none, or only outdated ones."""
        holders = [one for one in machines if self._rank(one) >= _SOME_DATA and not self.is_marked(one)]
        return max(holders, key=self._rank, default="")

    def home(self, allowed: Sequence[str], spares: Sequence[str], addresses: Mapping[str, str]) -> Home:
        """Choose among the `allowed` machines, the earlier of two equal ones.

        `spares`: those that may replace a lost machine without being chosen. `addresses`: of all live machines.
        """
        if newest := self.newest(allowed):
            return Home(newest, has_data=True)
        if chosen := [one for one in allowed if self._traces(one).is_chosen]:
            return Home(chosen[0])
        if outside := self.newest(list(addresses)):
            return Home(why=f"its data are on {addresses[outside]}, which lacks the labels of its zone")
        if silent := [one for one in allowed if one not in self._disks]:
            return Home(why=f"its data may be on {addresses[silent[0]]}, which does not respond", is_unsure=True)
        free = [one for one in allowed if not self.is_marked(one)]
        spare = [one for one in free if one in spares and (len(allowed) == 1 or not self._is_foreign(one))]
        begun = [one for one in free if self._rank(one) == _NO_DATA]
        if known := begun or [one for one in spare if self._has_other_nodes(one)]:
            return Home(known[0])
        return Home(spare[0]) if len(spare) == 1 else Home(why="the machine with its data has no live Ray node")

    def is_marked(self, machine: str) -> bool:
        """Return whether a newer folder than this machine's was seen elsewhere."""
        return self._rank(machine) < self._marked_rank(machine) and not self._traces(machine).is_chosen

    def missing_marks(self, machines: Sequence[str]) -> dict[str, str]:
        """Return the text of a mark for each of these machines that needs one."""
        best = self._rank(self.newest(machines))
        text = json.dumps({"cluster_id": self._cluster_id, "rank": best})
        behind = [one for one in machines if self._marked_rank(one) <= self._rank(one) < best]
        return {one: text for one in behind if not self._is_foreign(one)}

    def outdated(self) -> list[str]:
        """Return the machines with a folder of the node that a newer one has replaced."""
        return [one for one in self._disks if self._rank(one) != _NO_FOLDER and self.is_marked(one)]

    def _traces(self, machine: str) -> Traces:
        return self._disks.get(machine, {}).get(self._node, Traces())

    def _has_other_nodes(self, machine: str) -> bool:
        return any(Folders(node, self._cluster_id, self._disks).newest([machine]) for node in self._disks[machine])

    def _is_foreign(self, machine: str) -> bool:
        """Return whether the machine's data folder has nodes, all of another cluster."""
        nodes = [node for node, traces in self._disks[machine].items() if traces.identity is not None]
        return {Folders(node, self._cluster_id, self._disks)._rank(machine) for node in nodes} == {_NO_FOLDER}

    def _rank(self, machine: str) -> Rank:
        traces = self._traces(machine)
        if traces.identity is None:
            return _NO_FOLDER
        try:
            fields = json.loads(traces.identity)
            if fields["cluster_id"] != self._cluster_id:
                return _NO_FOLDER
            if tier_of(self._node) == "cold":  # it does not number its incarnations
                return _NO_DATA if fields["learning"] else (1, int(fields["formatted"]), traces.opened_at)
            rank = tuple(int(fields[name]) for name in ("incarnation", "formatted", "boot"))
        except (ValueError, LookupError, TypeError):
            return _SOME_DATA  # the node reports the damage
        return rank if rank >= _SOME_DATA else _NO_DATA

    def _marked_rank(self, machine: str) -> Rank:
        try:
            mark = json.loads(self._traces(machine).mark)
            return tuple(map(int, mark["rank"])) if mark["cluster_id"] == self._cluster_id else _NO_FOLDER
        except (ValueError, LookupError, TypeError):
            return _NO_FOLDER
