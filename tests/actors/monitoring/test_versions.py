"""What `timetier status` and the dashboard say about releases, at each step of an upgrade."""

from __future__ import annotations

from typing import Any

import pytest
from support.statuses import actor_status
from timetier.actors.monitoring.status import assess
from timetier.actors.monitoring.versions import versions_of
from timetier.cluster.base.status.nodes import NodeStatus
from timetier.cluster.operations.dashboard import pages
from timetier.cluster.operations.dashboard.rendering import Renderer
from timetier.cluster.version import CLUSTER_VERSION
from timetier.jobs.commands.status import status_text

OLD, PATCH, NEW = "0.9.0", "0.9.1", "0.10.0"
OWN, NEXT = CLUSTER_VERSION, CLUSTER_VERSION + 1


def actor(name: str, release: str, in_force: int = OWN, **more: Any) -> Any:
    facts = {"version": release, "newest_cluster_version": NEXT if release == NEW else OWN, "cluster_version": in_force}
    return {"node": name, "state": "serving", "reason": "", "pid": 7, **facts, **more}


@pytest.mark.parametrize(
    ("router", "former", "node", "in_force", "command"),
    [
        pytest.param(OLD, None, OLD, OWN, None, id="before"),
        pytest.param(NEW, OLD, OLD, OWN, "timetier upgrade", id="interrupted"),
        pytest.param(OLD, None, NEW, OWN, "timetier upgrade", id="the head's Pod goes last"),
        pytest.param(NEW, OLD, NEW, OWN, "timetier upgrade --finish", id="rolled"),
        pytest.param(NEW, None, NEW, OWN, "timetier upgrade --finish", id="the record is lost"),
        pytest.param(PATCH, OLD, PATCH, OWN, "timetier upgrade --finish", id="the same formats"),
        pytest.param(OLD, OLD, NEW, OWN, "timetier upgrade --undo", id="on the way back"),
        pytest.param(OLD, OLD, OLD, OWN, None, id="undone"),
        pytest.param(NEW, None, NEW, NEXT, None, id="finished"),
    ],
)
def test_each_step_names_the_next_command(router, former, node, in_force, command):
    found = versions_of(actor("router", router, in_force, former_version=former), [actor("cold-0-0", node)])
    assert found["cluster_version"] == in_force
    assert (found["upgrade"] and found["upgrade"]["next"]) == command
    assert found["upgrade"] is None or f"`{command}`" in found["upgrade"]["text"]


def test_a_running_upgrade_is_told_while_the_router_is_replaced() -> None:
    absent, nodes = actor_status("router", "absent"), [actor("cold-0-0", NEW), actor("cold-0-1", OLD)]
    upgrade = versions_of(absent, nodes, is_changing=True)["upgrade"]
    assert upgrade is not None and upgrade["state"] == "running"
    assert versions_of(absent, []) == {"releases": {}, "cluster_version": None, "upgrade": None}


def test_text_and_page_show_versions_and_bear_what_only_a_neighbour_reports() -> None:
    router = actor("router", NEW, former_version=OLD, motto={"new": []})
    nodes: list[NodeStatus] = [
        actor("storage-0-0", NEW, state="dozing", figures={"naps": 1}),
        actor("storage-0-1", OLD),
        {"node": "storage-0-2", "state": "unreachable", "reason": "no response"},
    ]
    found = assess(router, nodes, None, None)
    found["versions"] = versions_of(router, nodes)
    text = status_text(found, figures=True)
    page = Renderer().render("nodes.html", {**found, **pages.nodes(found, {}, {}, {})})
    for shown in (text, page):
        assert f"timetier {OLD} and {NEW}, cluster version {OWN}" in shown
        assert f"The upgrade to timetier {NEW} is incomplete: 2 of 3 actors run it." in shown
    assert ["storage-0-0", "dozing", "7", NEW] in [line.split() for line in text.splitlines()]
    assert f"version {OLD}, pid 7" in page and "<code>timetier upgrade</code>" in page
