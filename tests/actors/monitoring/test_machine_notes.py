"""Which machines count as ones that may end. `tests/machines.py` sees each note in the output of the commands."""

from __future__ import annotations

import json
from dataclasses import asdict

from ray.autoscaler._private.autoscaler import AutoscalerSummary
from ray.autoscaler._private.util import format_readonly_node_type
from support.statuses import actor_status
from timetier.actors.monitoring.machine_notes import notes_on_data, passing_machines
from timetier.actors.monitoring.status import assess
from timetier.actors.runtime import ray_internals
from timetier.actors.runtime.ray_nodes import Machine


def test_machines_of_either_autoscaler_and_spot_instances_may_end_unless_their_disks_last() -> None:
    group = {"ray.io/node-group": "gpu"}
    labels = {"head": group, "v2": group, "v1": {}, "manual": {}, "spot": {"ray.io/market-type": "spot"}}
    labels["kept"] = {**group, "timetier-disk": "lasting"}
    machines = {name: Machine(name, found, name == "head") for name, found in labels.items()}
    groups = {"v1": "cpu", "manual": format_readonly_node_type("a" * 56)}
    report = json.dumps({"autoscaler_report": asdict(AutoscalerSummary({}, {}, [], {}, [], node_type_mapping=groups))})
    with ray_internals._STORED_VALUE.replaced(lambda key: report):
        found = passing_machines(machines)
    assert found == {"v2": "worker group gpu", "v1": "worker group cpu", "spot": "a spot instance"}


def test_only_nodes_that_have_data_on_a_machine_count() -> None:
    machines = {name: Machine(name, {}, False) for name in "ab"}
    nodes = [actor_status(name, ray_node="a") for name in ("cache-0-0", "cold-0-0", "cold-0-1", "storage-0-0")]
    nodes[-1]["state"] = "away"
    found = assess(actor_status("router"), nodes, None, None)
    notes = list(notes_on_data(found, machines, {"a": "why"}))
    assert [note["kind"] for note in notes] == ["machine may end", "shared machine"]
    assert "a (why: cold-0-0, cold-0-1)" in notes[0]["text"]
    assert not list(notes_on_data(found, {"a": machines["a"]}, {})), "on a single machine that goes without saying"
    found["object_stores"] = [{"group": 0, "url": "s3://b"}]
    assert not list(notes_on_data(found, machines, {"a": "why"}))
