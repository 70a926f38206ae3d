"""The list of safety rules names only what exists, and the copies of the right to round 0 agree."""

from __future__ import annotations

import ast
import re
from itertools import product
from pathlib import Path

import pytest
from groups.replica_group import ReplicaGroup, key_of
from timetier.cluster.keys import item_key, priority
from timetier.cluster.messages import NO_LIFE, PUT
from timetier.cluster.replica.paxos.round_zero import may_propose, must_offer
from timetier.cluster.replica.state import loops, native
from timetier.cluster.replica.state.rows import TimelineMeta
from timetier.cluster.replica.state.timeline import Timeline

TESTS = Path(__file__).parent
ROOT = TESTS.parents[2]
PAGE = ROOT / "docs" / "internals" / "safety-rules.md"
NAME = re.compile(r"`(\w+\.(?:py|c)):([\w.]+)`")


def functions_in(path: Path) -> set[str]:
    """Return the functions that a file defines; methods as `Class.method`."""
    if path.suffix == ".c":
        return set(re.findall(r"^\w[\w *]*?(\w+)\(", path.read_text(), re.MULTILINE))
    found = set()
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.FunctionDef):
            found.add(node.name)
        elif isinstance(node, ast.ClassDef):
            found |= {f"{node.name}.{one.name}" for one in node.body if isinstance(one, ast.FunctionDef)}
    return found


def test_every_rule_names_copies_and_tests_that_exist() -> None:
    sections = PAGE.read_text().split("\n## ")[1:]
    assert len(sections) >= 10
    functions: dict[Path, set[str]] = {}
    for section in sections:
        rule, copies, tests = re.split(r"\n- (?:Copies|Tests): ", section)
        for listed, folder, least in ((copies, ROOT / "cluster" / "replica", 2), (tests, TESTS, 1)):
            names = NAME.findall(listed)
            assert len(names) == listed.count("`") // 2 >= least, rule
            for file, name in names:
                (path,) = folder.rglob(file)
                if path not in functions:
                    functions[path] = functions_in(path)
                assert name in functions[path], f"{PAGE.name} names {name}, which {file} does not define"


@pytest.mark.parametrize("incarnation", [1, 2])
def test_all_copies_open_round_zero_to_the_same_lives(incarnation: int) -> None:
    replica = ReplicaGroup(1).replica(0)
    core = replica.core
    life = core.life = (0, incarnation, 5)
    ballot = 0, life
    keys = [key_of(f"owner-{number}") for number in range(20)]
    assert {priority(key, 3)[0] for key in keys} == {0, 1, 2}
    origins = [life, (0, incarnation, 4), (0, incarnation + 1, 5), (1, incarnation, 5)]
    for key, chosen, origin in product(keys, [0, 7], origins):
        expected = origin in origins[:2] if chosen else priority(key, 3)[0] == 0
        has_right = origin == life if chosen else (priority(key, 3)[0], incarnation) == (0, 1)
        meta_row = TimelineMeta(chosen, origin=origin if chosen else NO_LIFE)
        assert may_propose(life, [Timeline(key, meta_row)], 3, with_offers=False) == [has_right]
        assert (expected and not must_offer(life, Timeline(key, meta_row))) == has_right
        rights = may_propose(life, [Timeline(key, meta_row)], 3, with_offers=True)
        assert replica.proposer._has_right(Timeline(key, meta_row)) == expected
        assert replica.acceptor.claim_holds(Timeline(key, meta_row), ballot, life) == expected
        entry = [1], bytes((PUT,)), [item_key(1)], rights, ballot
        for twin in (loops, native.loops):
            timeline = Timeline(key, meta_row)
            timeline.ids = {}
            claimed, _ = twin.claim_all([timeline], *entry, [bytes(16)], [chosen], [-1], 8)
            admitted, _ = twin.admit_all([Timeline(key, meta_row)], *entry, [chosen + 1], [1])
            assert bool(claimed) == bool(admitted) == expected
