"""Looks into the data folders of Ray's machines, for the decisions of `cluster/infra/folders/homes.py`.

All calls block.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.system_entries import SYSTEM_ENTRIES
from ...cluster.infra.folders.folder_identity import IDENTITY_FILE
from ...cluster.infra.folders.homes import MARKS, Disk, Folders, Home, Traces
from .environments import pinned_python
from .ray_nodes import Machine, live_machines, own_machine

ANSWER_S = 60.0  # by then Ray has given up a machine that is gone
AGAIN_S = 20.0  # between two looks at the same machines, while a folder is missing or left over

Marks = Mapping[str, tuple[str | None, str]]
"""By node: the identity that was seen on a machine, and the mark to write if it is still the same."""
Labels = Mapping[str, str]

logger = logging.getLogger(__name__)


def _visitor() -> Callable[[str, Marks], dict[str, tuple[Any, ...]]]:
    """Return the function that runs on each machine.

    Nested functions are pickled by value, and these use only the standard library: a machine of the user's Ray may
    have another release of TimeTier, or none.
    """
    absent = FileNotFoundError, NotADirectoryError, PermissionError

    def listed(folder: Path) -> list[str] | None:
        try:
            return [path.name for path in folder.iterdir() if not path.name.startswith(SYSTEM_ENTRIES)]
        except absent:
            return None

    def read(path: Path) -> tuple[str | None, float]:
        try:
            return path.read_text(errors="replace"), path.stat().st_mtime
        except absent:
            return None, 0.0

    def traces(data: Path, name: str) -> tuple[Any, ...]:
        try:
            (identity, opened_at), (mark, marked_at) = read(data / name / IDENTITY_FILE), read(data / MARKS / name)
            is_chosen = listed(data / name) == [] and (data / name).stat().st_mtime > marked_at
        except OSError:
            return ("",)  # counts as a damaged folder
        return identity, int(opened_at), mark or "", is_chosen

    def visit(data_dir: str, marks: Marks) -> dict[str, tuple[Any, ...]]:
        data = Path(data_dir)
        for node, (identity, text) in marks.items():
            with contextlib.suppress(OSError):  # then no node can store data here either
                if traces(data, node)[0] == identity:
                    data.mkdir(0o700, parents=True, exist_ok=True)
                    (data / MARKS).mkdir(0o700, exist_ok=True)
                    (data / MARKS / node).touch(0o600)
                    with (data / MARKS / node).open("w") as file:
                        print(text, file=file, flush=True)
                        os.fsync(file.fileno())
        if os.access(data, os.F_OK):
            next(data.iterdir(), None)  # raises: a folder that can't be read is not an empty one
        names = {*(listed(data) or ()), *(listed(data / MARKS) or ())}
        return {name: traces(data, name) for name in names if name.startswith(("storage-", "cold-", "router"))}

    return visit


_visit = _visitor()
_visit_there: Any = ray.remote(num_cpus=0, max_retries=0)(_visitor())


def own_disk(data_dir: Path | str) -> Disk:
    """Return the traces on this machine; those of the Router are only names. Raises OSError."""
    return _disk(_visit(str(data_dir), {}))


def is_blank(machine: str, data_dir: str) -> bool:
    """Return whether another machine has nothing of a cluster, without a time limit. Raises RayError."""
    return not ray.get(_start_visit(machine, data_dir, {}))


def _start_visit(machine: str, data_dir: str, marks: Marks) -> Any:
    options: dict[str, Any] = {"scheduling_strategy": NodeAffinitySchedulingStrategy(machine, soft=False)}
    if pinned_python():  # Ray's own environment is the only one that every machine has
        options["runtime_env"] = {"py_executable": ""}
    return _visit_there.options(**options).remote(data_dir, marks)


def _disk(found: Mapping[str, tuple[Any, ...]]) -> Disk:
    return {name: Traces(*fields) for name, fields in found.items()}


class FolderSearch:
    """Remembers what it has seen, since each look takes a worker, and keeps Ray's autoscaler from ending the machine.

    `max_wait_s`: how long a machine is waited for, once. A later answer is used when it has come.
    """

    def __init__(self, data_dir: Path | str, max_wait_s: float = ANSWER_S) -> None:
        self.machines: dict[str, Machine] = live_machines()
        self.disks: dict[str, Disk] = {}
        self._data_dir, self._max_wait_s = str(data_dir), max_wait_s
        self._own = own_machine()
        self._asked: set[str] = set()
        self._tried: Mapping[str, Marks] = {}  # so that a disk that takes no marks is left alone
        self._renewed_at = time.monotonic()
        # With their deadlines. None is cancelled: Ray 2.61 aborts the caller's process if the task ends just then.
        self._tasks: dict[str, tuple[Any, float]] = {}

    def allowed(self, labels: Labels) -> list[str]:
        """Return the machines with these labels: this actor's first, then the head."""
        found = [name for name, machine in self.machines.items() if labels.items() <= machine.labels.items()]
        return sorted(found, key=lambda name: (name != self._own, not self.machines[name].is_head, name))

    def home(self, node: str, cluster_id: str, labels: Labels) -> Home:
        """Return where a node may run. `labels`: of its place; none without zones."""
        allowed = self.allowed(labels)
        self.look(allowed)
        addresses = {name: machine.address for name, machine in self.machines.items()}
        return Folders(node, cluster_id, self.disks).home(allowed, self._spares(labels), addresses)

    def bystanders(self, labels: Labels) -> set[str]:
        """Return the machines that had nothing of the cluster, and that a node with these labels would not take."""
        return {name for name, disk in self.disks.items() if not disk}.difference(self._spares(labels))

    def _spares(self, labels: Labels) -> list[str]:
        return [name for name in self.allowed(labels) if labels or self.machines[name].is_head]

    def look(self, machines: Iterable[str], marks: Mapping[str, Marks] | None = None) -> None:
        """Put these machines into `disks`, as far as they answer. `marks`: to write first, by machine."""
        wanted, marks = list(machines), marks or {}
        for machine in wanted:
            if machine not in self._tasks and (machine in marks or machine not in self._asked):
                self._ask(machine, marks.get(machine, {}))
        for machine in self._tasks.keys() & wanted:
            task, deadline = self._tasks[machine]
            if ray.wait([task], timeout=max(0.0, deadline - time.monotonic()))[0]:
                del self._tasks[machine]
                with self._reading(machine):
                    self.disks[machine] = _disk(ray.get(task))

    def renew(self, nodes: Iterable[str], cluster_id: str, spared: Iterable[str] = ()) -> None:
        """List the machines again, and have the next `look` repeat what may have changed for these nodes.

        `spared`: machines that are not looked at again for a missing folder.
        """
        before, self.machines = self.machines, live_machines()
        self.disks = {name: disk for name, disk in self.disks.items() if name in self.machines}
        self._tasks = {name: task for name, task in self._tasks.items() if name in self.machines}
        has_changed = before.keys() != self.machines.keys()
        if has_changed or time.monotonic() > self._renewed_at + AGAIN_S:
            self._renewed_at = time.monotonic()
            self._asked &= self.disks.keys()
            folders = [Folders(node, cluster_id, self.disks) for node in nodes]
            if not all(one.newest(list(self.disks)) for one in folders):
                self._asked &= set(spared)
            elif has_changed or any(one.outdated() for one in folders):
                self._asked -= set(self._with_folders(list(self.disks)))

    def mark(self, nodes: Mapping[str, Labels], cluster_id: str) -> None:
        """Mark the machines that could be taken for the home of these nodes, but are not."""
        self.look({machine for labels in nodes.values() for machine in self.allowed(labels)})
        marks: dict[str, dict[str, tuple[str | None, str]]] = {}
        for node, labels in nodes.items():
            # A home that has stopped answering may be lost, and its replacement must get no mark.
            rivals = [name for name in self.allowed(labels) if name in self.disks and name not in self._tasks]
            if not labels:  # other machines are never taken, and get no files
                rivals = [name for name in rivals if self.machines[name].is_head or node in self.disks[name]]
            for machine, text in Folders(node, cluster_id, self.disks).missing_marks(rivals).items():
                marks.setdefault(machine, {})[node] = self.disks[machine].get(node, Traces()).identity, text
        self.look([machine for machine in marks if marks[machine] != self._tried.get(machine)], marks)
        self._tried = marks

    def _with_folders(self, machines: Sequence[str]) -> list[str]:
        return [name for name in machines if any(one.identity is not None for one in self.disks[name].values())]

    def _ask(self, machine: str, marks: Marks) -> None:
        self._asked.add(machine)
        if machine == self._own:
            with self._reading(machine):
                is_there = Path(self._data_dir).is_dir()  # a mark must not bring back a folder that was removed
                self.disks[machine] = _disk(_visit(self._data_dir, marks if is_there else {}))
        else:
            self._tasks[machine] = _start_visit(machine, self._data_dir, marks), time.monotonic() + self._max_wait_s

    @contextlib.contextmanager
    def _reading(self, machine: str) -> Iterator[None]:
        try:
            yield
        except (ray.exceptions.RayError, OSError) as error:
            self.disks.pop(machine, None)
            logger.info("can't look for folders on %s: %s", self.machines[machine].address, root_cause(error))
