"""Which machine a node runs on, with a folder for each machine's disk. On real machines: `tests/machines.py`."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from timetier.actors.router.copy_files import CopyFiles
from timetier.actors.router.register import Promise
from timetier.actors.runtime.folder_search import _visit, own_disk
from timetier.cluster.infra.folders.folder_identity import IDENTITY_FILE, Refused, open_identity
from timetier.cluster.infra.folders.homes import MARKS, Folders, Home, Traces

AWAY = Home(why="the machine with its data has no live Ray node")


class Disks:
    """Machines are letters."""

    def __init__(self, root: Path, node: str) -> None:
        self.root, self.node = root, node
        self._starts = 0

    def start(self, machine: str, *, is_first: bool = False, copies: bool = False, cluster: str = "c") -> None:
        """Open the node's folder as a node does. `copies`: it gets the data from its peers."""
        folder = self.root / machine / self.node
        with closing(open_identity(folder, cluster, self.node, may_format=is_first, may_learn=True)) as identity:
            identity.mark_formatted()
            if copies:
                if self.node.startswith("storage"):
                    identity.begin_incarnation(2)
                identity.end_learning()
        self._starts += 1
        os.utime(folder / IDENTITY_FILE, (self._starts, self._starts))

    def folders(self, machines: str) -> Folders:
        return Folders(self.node, "c", {machine: own_disk(self.root / machine) for machine in machines})

    def home(self, zone: str, *, outside: str = "", silent: str = "") -> Home:
        addresses = {machine: machine.upper() for machine in zone + outside + silent}
        return self.folders(zone + outside).home(zone + silent, zone + silent, addresses)

    def mark(self, machines: str) -> None:
        for machine, text in self.folders(machines).missing_marks(machines).items():
            seen = own_disk(self.root / machine).get(self.node, Traces()).identity
            _visit(str(self.root / machine), {self.node: (seen, text)})
            os.utime(self.root / machine / MARKS / self.node, (1, 1))


@pytest.fixture(params=["storage-0-0", "cold-0-0"])
def disks(tmp_path: Path, request: pytest.FixtureRequest) -> Disks:
    """The data are on the machine a."""
    made = Disks(tmp_path, request.param)
    made.start("a", is_first=True)
    return made


def test_data_win_over_later_folders_that_are_empty_or_of_another_cluster(disks: Disks) -> None:
    for _ in range(3):
        disks.start("b")
        disks.start("c", is_first=True, cluster="other")
    (disks.root / "d" / disks.node).mkdir(parents=True)
    assert disks.home("edcba") == Home("a", has_data=True)
    assert set(disks.folders("abcde").missing_marks("abcde")) == set("bde"), "none in the other cluster's folder"


def test_a_replaced_machine_that_returns_is_outdated_even_while_its_successor_is_away(disks: Disks) -> None:
    disks.start("a")
    disks.start("b", copies=True)
    assert disks.home("ab") == Home("b", has_data=True)
    disks.mark("ab")
    assert disks.folders("ab").outdated() == ["a"]
    assert disks.home("a") == AWAY


def test_only_a_single_machine_that_was_never_beside_the_data_takes_over_unasked(disks: Disks) -> None:
    disks.mark("ab")
    assert disks.home("b") == disks.home("bcd") == AWAY
    assert disks.home("bc") == Home("c")
    (disks.root / "b" / disks.node).mkdir()
    assert disks.home("dcb") == Home("b")


def test_a_node_whose_folder_is_lost_or_damaged_stays_on_its_machine(disks: Disks) -> None:
    disks.mark("ab")
    (disks.root / "a" / disks.node / IDENTITY_FILE).write_bytes(b"\xff")
    assert disks.home("cba").machine == "a"
    shutil.rmtree(disks.root / "a" / disks.node)
    assert disks.home("ba") == Home("a")


def test_a_node_follows_its_folder_to_a_marked_machine(disks: Disks) -> None:
    disks.mark("ab")
    (disks.root / "a" / disks.node).rename(disks.root / "b" / disks.node)
    assert disks.home("ab") == Home("b", has_data=True)


def test_a_node_does_not_begin_anew_while_its_data_are_outside_its_zone_or_may_be_on_a_slow_machine(
    disks: Disks,
) -> None:
    assert disks.home("b", outside="a") == Home(why="its data are on A, which lacks the labels of its zone")
    assert disks.home("b", silent="a") == Home(why="its data may be on A, which does not respond", is_unsure=True)


def test_a_disk_that_two_machines_share_is_not_marked_for_a_start_between_two_looks(disks: Disks) -> None:
    first = own_disk(disks.root / "a")
    disks.start("a")
    marks = Folders(disks.node, "c", {"a": first, "b": own_disk(disks.root / "a")}).missing_marks("ab")
    _visit(str(disks.root / "a"), {disks.node: (first[disks.node].identity, marks["a"])})
    assert not (disks.root / "a" / MARKS).exists()


def test_a_marked_machine_keeps_no_copy_of_the_routers_state(disks: Disks) -> None:
    disks.mark("ab")
    with pytest.raises(Refused, match="its machine is away"):
        CopyFiles(str(disks.root / "b"), True).ask(disks.node, "c", Promise((1, 1)))
