"""What `status` says holds something up, by what real nodes and groups of them tell."""

from __future__ import annotations

import asyncio
import re
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from clusters.in_process import PREFIX, in_object_store
from clusters.storage_cluster import StorageCluster
from support import virtual_time
from support.statuses import actor_status, advice_on, alarm_about, said
from support.topologies import small_topology
from support.waiting import wait_for
from timetier.actors.monitoring.advice import actor_advice
from timetier.actors.monitoring.alarms import RULES, alarms_of, count_by_kind, state_of
from timetier.actors.monitoring.availability import COLD_ROOM_BYTES
from timetier.actors.monitoring.status import assess
from timetier.actors.runtime.environments import lost_environment
from timetier.cluster.access.consumers.groups import roster_timeline
from timetier.cluster.api.http.gateway.tokens import tokens_timeline
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.base.status.consumers import unmeasured
from timetier.cluster.base.status.router import RouterStatus
from timetier.cluster.base.status.summary import headline
from timetier.cluster.model.config.model import StorageConfig
from timetier.cluster.model.placement.cold_rebalancing import ColdRebalancing
from timetier.cluster.model.placement.rebalancing import Rebalancing
from timetier.cluster.model.placement.routing import Routing
from timetier.jobs.commands.status import status_text

ROUTER = actor_status("router")
MIB = 1 << 20


def disk(number: int = 0, free: int = COLD_ROOM_BYTES, state: str = "serving") -> dict[str, Any]:
    return {"disk": number, "state": state, "reason": "I/O error", "free_bytes": free, "files": 0, "bytes": 0}


def healthy() -> dict[str, Any]:
    """Two storage groups, a cache node each, a cold group with two disks a node."""
    names = [f"storage-{group}-{replica}" for group in range(2) for replica in range(3)]
    found: dict[str, dict[str, Any]] = {name: {"state": "voting", "takes_writes": True} for name in names}
    found |= {f"cache-{group}-0": {"state": "serving"} for group in range(2)}
    found |= {f"cold-0-{n}": {"state": "serving", "alarms": [], "disks": [disk(0), disk(1)]} for n in range(3)}
    return {name: {"node": name, "reason": "", **status} for name, status in found.items()}


def told(changes: dict[str, dict[str, Any]]) -> tuple[str, dict[str, str]]:
    """State of the cluster, and alarms by actor, when some nodes tell something else."""
    nodes = healthy()
    for name, change in changes.items():
        nodes[name] |= change
    listed = list(nodes.values())
    return state_of(ROUTER, listed), {one["actor"]: one["alarm"] for one in alarms_of(ROUTER, listed)}


FULL: dict[str, Any] = {"takes_writes": False, "reason": "less than 128 MiB of disk are free"}
AWAY = {"state": "unreachable", "reason": "no answer within 3 s"}
OPENS = {"state": "failed", "reason": "IO error: too many open files"}
LEARNS = {"state": "learning", "reason": "copying lost data from its peers"}


def test_a_healthy_cluster_raises_no_alarm() -> None:
    assert told({}) == ("serving", {})


@pytest.mark.parametrize(
    ("autoscaler", "alarms"),
    [
        (None, []),
        ({"state": "serving", "reason": "waits", "alarm": ""}, []),
        ({"state": "serving", "reason": "", "alarm": "no room"}, ["no room"]),
        ({"state": "absent", "reason": "the actor is not running"}, ["absent: the actor is not running"]),
    ],
)
def test_an_autoscaler_that_can_not_work_raises_an_alarm(autoscaler: dict[str, Any] | None, alarms: list[str]) -> None:
    status = None if autoscaler is None else actor_status("autoscaler", **autoscaler)
    assert [one["alarm"] for one in alarms_of(ROUTER, healthy().values(), status)] == alarms


def test_an_alarm_of_a_replica_does_not_hide_its_full_disk() -> None:
    nodes = healthy()
    nodes["storage-0-0"] |= FULL | {"alarms": ["can't copy"]}
    assert [one["alarm"] for one in alarms_of(ROUTER, nodes.values())] == [FULL["reason"], "can't copy"]


def test_one_full_replica_is_named_and_holds_nothing_up() -> None:
    assert told({"storage-1-2": FULL}) == ("serving", {"storage-1-2": FULL["reason"]})


@pytest.mark.parametrize("other", [FULL, AWAY, OPENS, LEARNS])
def test_a_group_that_takes_no_writes_says_why_and_the_cluster_does_not_serve(other: dict[str, Any]) -> None:
    state, alarms = told({"storage-1-0": FULL, "storage-1-2": other})
    assert (state, list(alarms)) == ("degraded", ["storage group 1"])
    assert "accepts no writes: 1 of 3 replicas do, and it needs 2" in alarms["storage group 1"]
    for reason in (FULL["reason"], other["reason"], "storage-1-0", "storage-1-2"):
        assert reason in alarms["storage group 1"]


def test_a_group_without_a_majority_says_what_its_replicas_wait_for() -> None:
    state, alarms = told({"storage-0-0": OPENS, "storage-0-1": LEARNS})
    assert (state, list(alarms)) == ("degraded", ["storage group 0"])
    assert alarms["storage group 0"] == (
        "serves no requests: 1 of 3 replicas vote, and it needs 2: storage-0-0: failed: IO error: too many open files; "
        "storage-0-1: learning: copying lost data from its peers"
    )


@pytest.mark.parametrize("one", [AWAY, OPENS, LEARNS])
@pytest.mark.parametrize("name", ["storage-0-1", "cache-1-0"])
def test_a_node_that_does_not_serve_is_an_alarm_with_its_reason(name: str, one: dict[str, Any]) -> None:
    assert told({name: one}) == ("degraded", {name: f"{one['state']}: {one['reason']}"})


def test_full_cold_disks_are_an_alarm_when_no_other_has_room_on_all_nodes() -> None:
    full = {"disks": [disk(0, 3 * MIB), disk(1)]}
    assert told({"cold-0-1": full}) == ("serving", {})
    state, alarms = told({"cold-0-1": full, "cold-0-2": {"disks": [disk(0), disk(1, 5 * MIB)]}})
    assert (state, list(alarms)) == ("serving", ["cold group 0"])
    assert "nothing can sink" in alarms["cold group 0"]
    assert "cold-0-1: disk 0 has 3 MiB free; cold-0-2: disk 1 has 5 MiB free" in alarms["cold group 0"]


def test_a_cold_disk_that_is_out_and_a_cold_node_that_is_away_are_said() -> None:
    out = {"disks": [disk(0, state="failed"), disk(1)], "alarms": ["disk 0 is failed: I/O error"]}
    assert told({"cold-0-0": out}) == ("serving", {"cold-0-0": "disk 0 is failed: I/O error"})
    state, alarms = told({"cold-0-2": AWAY})
    assert (state, list(alarms)) == ("degraded", ["cold group 0"])
    assert "cold-0-2: unreachable: no answer within 3 s" in alarms["cold group 0"]


def test_a_router_that_is_gone_is_an_alarm() -> None:
    router: RouterStatus = {"node": "router", "state": "absent", "reason": "the actor is not running"}
    nodes = list(healthy().values())
    assert said(alarms_of(router, nodes)) == [("router", "absent: the actor is not running")]
    assert state_of(router, nodes) == "degraded"
    assert headline(assess(router, nodes, None, None)).startswith(
        "Connected clients can read and write all data; new clients can't connect: see router;"
    )
    lagging = actor_status("router", copies={"alarm": "too few copies"})
    assert alarms_of(lagging, nodes) == [alarm_about("router", "too few copies", "router")]


def test_real_replicas_on_full_disks_raise_the_alarm_until_there_is_room(tmp_path: Path) -> None:
    config = StorageConfig(engine_cache_mb=8, engine_write_buffer_mb=4, disk_reserve_mb=8)

    free_mib = 64

    async def body() -> None:
        nonlocal free_mib
        async with StorageCluster(tmp_path, config, free_bytes=lambda _: free_mib * MIB) as cluster:

            def text() -> str:
                nodes = [actor_status(one.name, **one.status()) | {"native": True} for one in cluster.services.values()]
                return status_text(assess(ROUTER, nodes, None, None))

            await wait_for(lambda: "ALARM" not in text(), "all replicas to vote", 60)
            free_mib = 4
            await wait_for(lambda: "ALARM storage group 0: accepts no writes" in text(), "the alarm", 60)
            assert "storage.disk_reserve_mb" in text()
            assert text().startswith("Data can be read but not written: see storage group 0")
            free_mib = 64
            await wait_for(lambda: "ALARM" not in text(), "its end", 60)
            assert text().startswith("All is well")

    virtual_time.run(asyncio.wait_for(body(), 200))


def test_nodes_that_ray_has_niced_are_an_alarm_with_the_remedy() -> None:
    state, alarms = told({"storage-0-1": {"niceness": 15}, "cache-0-0": {"niceness": 15}, "cold-0-0": {"niceness": 0}})
    assert state == "serving"
    alarm = alarms.pop("processor")
    assert "storage-0-1, cache-0-0: niceness 15" in alarm
    assert "without `nice`" in alarm  # which a local cluster inherits from `nice timetier up`
    assert "RAY_worker_niceness=0" in alarm
    assert alarms == {}


def assessed(changes: dict[str, dict[str, Any]], router: RouterStatus = ROUTER, **shape: object) -> ClusterStatus:
    """The status of the cluster when some nodes tell something else. `shape`: changes of its topology."""
    nodes = [status | changes.get(name, {}) for name, status in healthy().items()]
    return assess(router, nodes, None, small_topology(buckets=128, storage_groups=2, cache_nodes=1, **shape))


@pytest.mark.parametrize(
    ("shape", "alarm"),
    [
        ({"rebalancing": Rebalancing(3, 1, 2, moved=4, paused=True)}, "from 1 to 2 storage groups is paused"),
        (
            {"rebalancing": Rebalancing(3, 1, 2, moved=4, paused=True, back=True)},
            "from 2 to 1 storage groups is paused",
        ),
        ({"cold_rebalancing": ColdRebalancing(2, 1, 1, 2, paused=True)}, "from 1 to 2 cold groups is paused"),
        ({"rebalancing": Rebalancing(3, 1, 2, moved=4)}, ""),
        ({"rebalancing": Rebalancing(3, 1, 2, moved=4, paused=True, done=True)}, ""),
    ],
)
def test_a_paused_move_is_shown_with_the_command_that_continues_it(shape: dict[str, Any], alarm: str) -> None:
    lines = status_text(assessed({}, **shape)).splitlines()
    if alarm:
        assert lines[1] == f"ALARM move: the change {alarm}"
        assert "timetier scale resume" in lines[2]
    else:
        assert lines[0].startswith("All is well")


def test_an_overdue_backup_is_an_alarm_and_missing_c_modules_are_a_note() -> None:
    router = ROUTER | {"backup": {"alarm": "the last backup is 3 days old"}}
    found = assessed({"storage-0-1": {"native": False}, "cache-0-0": {"native": False}}, router)
    assert found["state"] == "serving"
    assert {kind for kind, count in count_by_kind(found["alarms"]).items() if count} == {"backup"}
    lines = status_text(found).splitlines()
    assert lines[0].startswith("All data can be read and written, but 1 thing needs attention")
    assert lines[1] == "ALARM backup: the last backup is 3 days old"
    assert lines[3].startswith("note: ") and "uncompiled on storage-0-1, cache-0-0: " in lines[3]
    assert assessed({}, ROUTER | {"backup": {"alarm": ""}})["alarms"] == []


def test_status_says_up_to_when_all_files_are_erased() -> None:
    router = ROUTER | {"runs": [{"run": "sink-1", "state": "succeeded", "erased_before": 2e9}]}
    found = assessed({}, router)
    assert "no file of the cluster" not in status_text(found)
    for node in found["nodes"]:
        node["space"] = {"erased_until_us": 10**15 if node["node"] == "storage-0-1" else 3 * 10**15}  # type: ignore[typeddict-item]
    assert "deleted or replaced before 2001-09-0" in status_text(found)
    cache = next(node for node in found["nodes"] if node["node"].startswith("cache"))
    cache["disk_cache"] = {"folder": "/data", "bytes": 1, "oldest_s": time.time() - 9e8, "problem": ""}
    assert "deleted or replaced before 1998-07-" in status_text(found)
    cache["disk_cache"], cache["state"] = None, "unreachable"
    assert "no file of the cluster" not in status_text(found)


def test_cold_items_can_be_read_while_each_disk_serves_on_some_node() -> None:
    first, second = ({"disks": [disk(n, state="failed"), disk(1 - n)]} for n in range(2))
    assert assessed({"cold-0-0": first, "cold-0-1": second, "cold-0-2": AWAY})["outages"] == []
    filling = {"disks": [disk(0, state="replacing"), disk(1)]}
    found = assessed({"cold-0-0": first, "cold-0-1": filling, "cold-0-2": AWAY})
    assert headline(found).startswith("Old items that have sunk can't be read: see cold group 0;")
    assert "cold-0-0: disk 0 is failed; cold-0-1: disk 0 is replacing; cold-0-2: unreach" in found["alarms"][0]["alarm"]
    assert "timetier disk" in advice_on("cold group 0", found)


STORE = f"object store {PREFIX.url}"


def with_store(troubled: list[dict[str, str]], router: RouterStatus = ROUTER) -> ClusterStatus:
    """The status of a cluster with two cold groups in a store. `troubled`: what its first cold nodes tell."""
    nodes = [node for name, node in healthy().items() if not name.startswith("cold")]
    for at, kinds in enumerate([*troubled, *[{}] * (6 - len(troubled))]):
        reason = "it denies" if kinds else ""
        store = {"url": PREFIX.url, "state": "denied" if kinds else "ok", "reason": reason, "troubled": kinds}
        status = {"state": "serving", "disks": [], "alarms": [reason] if kinds else [], "object_store": store}
        nodes.append({"node": f"cold-{at // 3}-{at % 3}", **status})
    return assess(router, nodes, None, in_object_store(small_topology(storage_groups=2, cold_groups=2)))


@pytest.mark.parametrize(
    ("troubled", "alarm", "fails"),
    [
        ([{"get": "fails"}] * 6, "its items can't be read, and the sink waits: it denies", ["cold reads"]),
        ([{"get": "slow"}, {"get": "fails"}] * 3, "reads of its items are slow: it denies", ["slow cold reads"]),
        ([{"put": "fails"}] * 6, "the sink waits: it denies", []),
        ([{"remove": "fails"}] * 6, "requests are slow or fail: it denies", []),
        ([{"get": "fails"}] * 2, "some nodes have trouble with it: cold-0-0, cold-0-1: it denies", []),
    ],
)
def test_a_store_has_one_alarm_that_says_what_fails(
    troubled: list[dict[str, str]], alarm: str, fails: list[str]
) -> None:
    waiting = ROUTER | {"sink": {"alarm": "run r failed: it denies", "waits_for_store": PREFIX.url}}
    (with_sink,) = with_store(troubled, waiting)["alarms"]
    assert "the sink waits" in with_sink["alarm"]
    found = with_store(troubled)
    assert said(found["alarms"]) == [(STORE, alarm)]
    assert [(one["fails"], one["actors"]) for one in found["outages"]] == [(one, [STORE]) for one in fails]
    assert (found["state"] == "degraded") == (fails == ["cold reads"])
    assert count_by_kind(found["alarms"])["object store"] == 1
    assert "rights" in advice_on(STORE, found)
    assert [one["actor"] for one in with_store([], waiting)["alarms"]] == ["sink"]


def test_a_cold_group_that_is_being_emptied_needs_no_room_but_is_read() -> None:
    def leaving(status: dict[str, Any]) -> ClusterStatus:
        nodes = [*healthy().values(), *(actor_status(f"cold-1-{n}", **status) for n in range(3))]
        change = ColdRebalancing(2, 2, 2, 1)
        return assess(ROUTER, nodes, None, small_topology(storage_groups=2, cold_groups=2, cold_rebalancing=change))

    assert leaving({"state": "serving", "disks": [disk(0, 0)]})["alarms"] == []
    assert leaving(AWAY)["outages"] == [{"fails": "cold reads", "actors": ["cold group 1"], "everywhere": False}]


def test_a_timeline_that_a_majority_has_in_quarantine_is_in_the_headline() -> None:
    alice, bob = ({"quarantine": ["an error"], "in_quarantine": [who]} for who in ("alice", "bob"))
    assert assessed({"storage-0-0": alice, "storage-0-1": bob})["outages"] == []
    for other in (alice, AWAY):
        found = assessed({"storage-0-0": alice, "storage-0-1": other})
        assert headline(found).startswith("Timelines in quarantine can't be read or written: see storage group 0")


def test_nodes_of_a_new_group_that_ray_has_yet_to_create_are_no_alarm() -> None:
    new = ["storage-1-0", "storage-1-1", "storage-1-2", "cache-1-0"]
    added = Rebalancing(0, 1, 2)
    found = assessed(dict.fromkeys(new, AWAY), rebalancing=added)
    assert headline(found) == "All data can be read and written; 7 of 11 nodes work, the others are starting."
    hung = assessed({name: {**AWAY, "restarts": 0} for name in new}, rebalancing=added)
    assert ([alarm["actor"] for alarm in hung["alarms"]], hung["outages"]) == (new, [])


def test_an_emptied_group_is_needed_until_a_majority_has_copied_its_buckets() -> None:
    away, emptied = {f"storage-1-{n}": AWAY for n in range(3)}, Rebalancing(9, 1, 2, back=True)
    late = {"growth": {"buckets_missing": 8, "reason": ""}}
    assert assessed(away | {"storage-0-0": late}, rebalancing=emptied)["outages"] == []
    (outage,) = assessed(away | {"storage-0-0": late, "storage-0-1": late}, rebalancing=emptied)["outages"]
    assert outage["actors"] == ["storage group 1"]


def test_a_deleted_environment_is_named_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    script = tmp_path / "old/lib/python3.11/site-packages/ray/_private/workers/default_worker.py"
    script.parent.mkdir(parents=True)
    script.touch()
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(script), raising=False)
    assert lost_environment() == ""
    (tmp_path / "old").rename(tmp_path / "elsewhere")
    facts = {"lost_environment": lost_environment(), "machine": "m"}
    (alarm,) = assessed({"storage-0-1": facts, "cache-0-0": facts})["alarms"]
    assert alarm["actor"] == "environment" and f"on m the environment {tmp_path}/old is gone" in alarm["alarm"]


def test_alarms_come_with_advice() -> None:
    found = assessed({"storage-0-1": AWAY, "storage-1-0": AWAY, "storage-1-1": AWAY, "cache-0-0": {"niceness": 5}})
    assert "majority" in advice_on("storage group 1", found)
    assert "Ray restarts" in advice_on("storage-0-1", found)
    assert [(one["kind"], one["advice"]) for one in found["alarms"]][-1] == ("processor", "")


def test_the_manual_and_the_alerts_name_the_kinds_that_there_are() -> None:
    root, kinds = Path(__file__).parents[3], {rule.kind for rule in RULES}
    table = (root / "docs/guide/monitoring.md").read_text().partition("## Alarms")[2].partition("## Notes")[0]
    listed = re.findall(r"^\| (?:`([a-z ]*[a-z])|a (\w+)'s name)", table, re.MULTILINE)
    assert {by_text or by_name for by_text, by_name in listed} == kinds
    alerted = re.findall(r'timetier_alarms[^}]*kind="([^"]+)"', (root / "configs/alerts.yaml").read_text())
    assert alerted and set(alerted) <= kinds


def test_the_advice_for_a_learner_has_its_progress_and_asks_to_keep_its_peers_running() -> None:
    rejoin = {"phase": "files", "percent": 42, "buckets_done": 0, "buckets": 0}
    advice = actor_advice(healthy()["storage-0-1"] | LEARNS | {"tier": "storage", "rejoin": rejoin})
    assert advice.startswith("It has done 42 % of the phase files. Keep the other two replicas of its group running")


def test_an_outage_says_which_share_of_the_owners_it_hits_and_whether_tokens_and_consumers() -> None:
    topology = small_topology(buckets=256, storage_groups=4, storage_replicas=1, cold_groups=2, cold_replicas=1)
    routing = Routing(topology)
    names = [f"g{number}" for number in range(6)]
    router = actor_status("router", consumers=[unmeasured("t", name) for name in names])
    (of_tokens,) = routing.storage_groups([tokens_timeline(256)])
    rosters = routing.storage_groups([roster_timeline(b"t", name, 256) for name in names])

    def without(down: str) -> ClusterStatus:
        nodes = [actor_status(name, **AWAY if name == down else {}) for name in topology.node_names()]
        return assess(router, nodes, None, topology)

    for group in range(4):
        (outage,) = (found := without(f"storage-{group}-0"))["outages"]
        stopped = [f"t/{name}" for name, its in zip(names, rosters, strict=True) if its == group]
        assert (outage["share"], outage["tokens"], outage["stopped_consumers"]) == (0.25, group == of_tokens, stopped)
        assert sorted(stopped + outage["slowed_consumers"]) == [f"t/{name}" for name in names]
        assert f"see storage group {group}; that hits 25 % of the owners and " in headline(found)
        assert ("the gateways' tokens" in headline(found)) == (group == of_tokens)
        assert ("all work of the consumers t/" in headline(found)) == bool(stopped)
    assert "see cold group 1; that hits 50 % of the owners; " in headline(without("cold-1-0"))
