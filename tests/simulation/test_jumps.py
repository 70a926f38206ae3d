"""All checks hold while versions jump again and again amid faults, and the replicas learn of each base one by one.

The jumps are short here, so that the checks can still count from one version to another.
"""

from __future__ import annotations

import msgspec
import pytest
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.timelines.version_bases import ALL_TABLES
from timetier.cluster.nodes.replica.paxos import entry_values
from timetier.cluster.nodes.replica.state import jumps

from . import runner
from .biased_plans import PLANS
from .checks.truth import History
from .histories.linearizability import check_history
from .plan import BUCKETS, TABLE
from .world import World

STEP, RAISES, EVERY_S = 300, 25, 0.15
NO_VERSION = 10**6


def renumbered(part, places):
    """Return an operation with the place of each version in its timeline's history, as the specification counts."""
    if type(part) is tuple:
        return tuple(renumbered(one, places) for one in part)
    if not isinstance(part, msgspec.Struct):
        return part
    fields = {name: renumbered(value, places) for name, value in msgspec.structs.asdict(part).items()}
    for name in ("version", "if_version"):
        if isinstance(version := fields.get(name), int) and version > 0:
            fields[name] = places.get(version, NO_VERSION + version)
    return type(part)(**fields)


def run_with_jumps(plans, seed, monkeypatch):
    start_all, histories = World.start_all, dict[str, History]()

    def raise_base(world, left):
        highest = max(max(history.entries, default=0) for history in histories.values())
        world._tell(version_bases={ALL_TABLES: max([highest, *world.topology.version_bases.values()]) + STEP})
        if left:
            world.later(EVERY_S, lambda: raise_base(world, left - 1))

    def start(world):
        start_all(world)
        for owner in world.plan.shape.owners:
            histories[owner] = world.checks.truth.of(timeline_key(TABLE.encode(), owner.encode(), BUCKETS))
        world.later(0.0, lambda: raise_base(world, RAISES))

    def check(operations, **options):
        places = {owner: {at: place for place, at in enumerate(one.states)} for owner, one in histories.items()}
        return check_history([renumbered(one, places.get(one.timeline, {})) for one in operations], **options)

    monkeypatch.setattr(World, "start_all", start)
    monkeypatch.setattr(runner, "check_history", check)
    for module in (jumps, entry_values):
        monkeypatch.setattr(module, "LEAST_BASE", STEP)
    assert not runner.run_plan(PLANS[plans](seed)).violations
    assert any(entry.jumped_from for history in histories.values() for entry in history.entries.values())


@pytest.mark.medium
@pytest.mark.parametrize("plans", ["duels", "watchers"])
def test_few_seeds(plans, monkeypatch):
    run_with_jumps(plans, 1, monkeypatch)


@pytest.mark.full
@pytest.mark.parametrize(
    "plans",
    ["everything", "appends", "conditions", "transfers", "keys", "consumers", "erasures", "power cuts", "moves"],
)
def test_more_kinds_of_plans(plans, monkeypatch):
    run_with_jumps(plans, 2, monkeypatch)
