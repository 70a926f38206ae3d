"""The list of safety rules is true, a broken rule costs one timeline, and all paths agree on the right to round 0."""

from __future__ import annotations

import ast
import re
from functools import cache
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest
from fakes.memory_engine import MemoryEngine
from groups.replica_group import BUCKETS, ReplicaGroup, key_of, write_message
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.model.keys import priority
from timetier.cluster.model.messages import NO_BALLOT, NO_BOOT_ID, OK, QUARANTINED, Value
from timetier.cluster.model.timelines.id_kinds import stamp_at
from timetier.cluster.nodes.replica.paxos.round_zero import may_propose, must_offer
from timetier.cluster.nodes.replica.replica import Replica
from timetier.cluster.nodes.replica.state import loops
from timetier.cluster.nodes.replica.state.quarantine import Quarantine
from timetier.cluster.nodes.replica.state.rows import TimelineMeta
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.timeline import Timeline

TESTS = Path(__file__).parent
ROOT = TESTS.parents[3]
CODE = ROOT / "cluster" / "nodes" / "replica"
PAGE = ROOT / "docs" / "internals" / "safety-rules.md"
NAME = re.compile(r"`([\w/]+\.py):([\w.]+)`")


def path_of(file: str, within: Path) -> Path:
    """Return a file of the replica by its name alone, and any other by the end of its path."""
    (path,) = (within.parents[1] if "/" in file else within).rglob(file)
    return path


def functions_in(path: Path) -> set[str]:
    """Return the functions that a file defines; methods as `Class.method`."""
    found = set()
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.FunctionDef):
            found.add(node.name)
        elif isinstance(node, ast.ClassDef):
            found |= {f"{node.name}.{one.name}" for one in node.body if isinstance(one, ast.FunctionDef)}
    return found


def rules() -> dict[str, dict[str, str]]:
    """Return the lists of the page by the rule's title, and by their label."""
    found = {}
    for section in PAGE.read_text().split("\n## ")[1:]:
        text, *lists = section.split("\n- ")
        found[text.partition("\n")[0].replace('"', "")] = dict(listed.split(": ", 1) for listed in lists)
    return found


def test_every_rule_names_functions_and_tests_that_exist() -> None:
    assert len(rules()) >= 24
    functions = cache(functions_in)
    for title, lists in rules().items():
        assert [label for label in lists if label != "Called by"] == ["Decided by", "Asserted in", "Tests"], title
        for label, listed in lists.items():
            names = NAME.findall(listed)
            assert len(names) == listed.count("`") // 2 >= 1, title
            for file, name in names:
                path = path_of(file, TESTS if label == "Tests" else CODE)
                assert name in functions(path), f"{PAGE.name} names {name}, which {file} does not define"


def nodes_of(file: str, name: str) -> list[ast.AST]:
    function: Any = ast.parse(path_of(file, CODE).read_text())
    for part in name.split("."):
        function = next(node for node in function.body if getattr(node, "name", "") == part)
    return list(ast.walk(function))


def test_every_caller_uses_a_function_that_decides_its_rule() -> None:
    for title, lists in rules().items():
        deciding = {name.rpartition(".")[2] for _, name in NAME.findall(lists["Decided by"])}
        for file, name in NAME.findall(lists.get("Called by", "")):
            assert deciding & {getattr(node, "attr", getattr(node, "id", "")) for node in nodes_of(file, name)}, title


def test_every_rule_is_asserted_where_the_page_says() -> None:
    for title, lists in rules().items():
        for file, name in NAME.findall(lists["Asserted in"]):
            asserts = [node for node in nodes_of(file, name) if isinstance(node, ast.Assert)]
            assert title in [node.msg.value for node in asserts if isinstance(node.msg, ast.Constant)], name


ALICE, BOB = key_of("alice"), key_of("bob")


def sole_replica(quarantine: Quarantine) -> Replica:
    place = {"replica": 0, "replicas": 1, "boot_id": (0, 1, 1), "buckets": BUCKETS, "owned": range(BUCKETS)}
    node = {"engine": MemoryEngine(), "rng": Random(1), "wall_us": lambda: 1, "counters": Counters()}
    return Replica(**place, **node, settings=ReplicaSettings(), quarantine=quarantine)  # type: ignore[arg-type]


def put(replica: Replica, key: bytes, wall_s: int, *, flushes: bool = True) -> int | None:
    """Return the outcome of a write whose id has this stamp, None if it has no answer yet."""
    replica.write(0.0, 1, write_message(key, stamp_at(wall_s).ljust(16, b"x"), [(wall_s, b"", b"value")]))
    if flushes:
        replica.durable(0.0, replica.core.engine.commit())
    return next((answer.outcomes[0] for _, answer in replica.take(0.0).replies), None)  # type: ignore[attr-defined]


def test_a_broken_rule_puts_its_timeline_into_quarantine_and_is_named() -> None:
    replica = sole_replica(quarantine := Quarantine())
    assert put(replica, ALICE, 100) == put(replica, BOB, 100) == OK
    timeline = replica.core.timelines.of(ALICE)
    replica.core.ids.forget(timeline)
    timeline.stamp = 50  # then a retry of the first write would be taken for a new request
    assert put(replica, ALICE, 40) == QUARANTINED
    (alarm,) = quarantine.alarms()
    assert "alice" in alarm and "A timeline's stamp covers its log" in alarm
    assert put(replica, BOB, 101) == OK


def test_a_rule_that_is_broken_amid_columns_ends_the_boot_and_the_next_has_the_quarantine() -> None:
    replica = sole_replica(quarantine := Quarantine())
    assert put(replica, ALICE, 100, flushes=False) is None
    timeline = replica.core.timelines.of(ALICE)
    timeline.accepted, timeline.proposal, timeline.waiting = NO_BALLOT, None, {}  # as if round 0 were unused
    with pytest.raises(AssertionError, match="The right to round 0"):
        put(replica, ALICE, 101)
    replica = sole_replica(quarantine)
    assert (put(replica, ALICE, 102), put(replica, BOB, 102)) == (QUARANTINED, OK)


@pytest.mark.parametrize("incarnation", [1, 2])
def test_all_paths_open_round_zero_to_the_same_boots(incarnation: int) -> None:
    replica = ReplicaGroup(1).replica(0)
    core = replica.core
    boot_id = core.boot_id = (0, incarnation, 5)
    ballot = 0, boot_id
    keys = [key_of(f"owner-{number}") for number in range(20)]
    assert {priority(key, 3)[0] for key in keys} == {0, 1, 2}
    origins = [boot_id, (0, incarnation, 4), (0, incarnation + 1, 5), (1, incarnation, 5)]
    for key, chosen, origin in product(keys, [0, 7], origins):
        expected = origin in origins[:2] if chosen else priority(key, 3)[0] == 0
        has_right = origin == boot_id if chosen else (priority(key, 3)[0], incarnation) == (0, 1)
        meta_row = TimelineMeta(chosen, origin=origin if chosen else NO_BOOT_ID)
        assert may_propose(boot_id, [Timeline(key, meta_row)], 3, with_offers=False) == [has_right]
        assert (expected and not must_offer(boot_id, Timeline(key, meta_row))) == has_right
        rights = may_propose(boot_id, [Timeline(key, meta_row)], 3, with_offers=True)
        assert replica.proposer._has_right(Timeline(key, meta_row)) == expected
        assert replica.acceptor.claim_holds(Timeline(key, meta_row), ballot, boot_id) == expected
        message = write_message(key, bytes(16), [(1, b"", b"value")])
        requests = loops.Requests(message, [chosen], [-1], [0, 1], message.kinds, message.keys)
        timeline = Timeline(key, meta_row)
        timeline.ids = {}
        claimed, _ = loops.claim_all([timeline], rights, requests, ballot, 8)
        value = Value(boot_id, 1, message.request_ids, message.kinds, message.keys, message.values)
        admitted, _, _ = loops.admit_all([Timeline(key, meta_row)], rights, [chosen + 1], [value], ballot)
        assert bool(claimed) == bool(admitted) == expected
