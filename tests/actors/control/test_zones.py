"""A cluster over three zones of real Ray nodes, one zone with two machines: placement, and losing a whole zone."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from on_ray import gateway_calls, zone_traffic
from on_ray.ray_zones import HEAD, RayZones, ZoneDriver
from programs import next_release
from support.waiting import until
from timetier.actors.control.gateways import create_gateways, wait_for_gateways
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.monitoring.status import cluster_status
from timetier.cluster.base.status.actors import SERVING_STATES
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.folders.folder_identity import Refused
from timetier.cluster.model.config.model import (
    CacheConfig,
    Config,
    GatewayConfig,
    NetworkConfig,
    StorageConfig,
    TableConfig,
    ZonesConfig,
)
from timetier.jobs.commands.status import status_text

from ...jobs.commands.test_upgrade import Release, result_of, wait_for_line

pytestmark = [pytest.mark.own_ray, pytest.mark.full]

NAMESPACE = "test-zones"
MACHINES = {"a1": "a", "a2": "a", "b1": "b", "c1": "c"}
WAIT = threading.Event()  # never set: its `wait` is the pause between two looks


class Zones:
    """The Ray of these tests, and the cluster in it."""

    def __init__(self, folder: Path, ray: RayZones, new_driver: Callable[[], ZoneDriver]) -> None:
        self.folder, self.ray, self.new_driver = folder, ray, new_driver
        self.driver = new_driver()
        self.config = Config(
            namespace=NAMESPACE,
            data_dir=folder / "data",
            storage=StorageConfig(groups=2),
            cache=CacheConfig(nodes=1, budget_mb=16),
            zones=ZonesConfig(names=["a", "b", "c"], host_label="host"),
            network=NetworkConfig(tcp_host="auto", allow_plain_tcp=True),
            gateway=GatewayConfig(port=0),  # these machines share their loopback
            default_table=TableConfig(),
        )

    def status(self) -> dict[str, Any]:
        found = self.driver.call(cluster_status, NAMESPACE)
        return {state["node"]: state for state in [found["router"], *found["nodes"]]}

    def until(self, condition: Callable[[dict[str, Any]], bool], what: str, timeout_s: float = 300.0) -> Any:
        """The status that meets a condition."""

        def states() -> object:
            return {node: (state["state"], state["reason"]) for node, state in self.status().items()}

        return until(lambda: condition(found := self.status()) and found, what, timeout_s, state=states)


@pytest.fixture(scope="module")
def zones(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zones]:
    folder = tmp_path_factory.mktemp("zones")
    labels = {machine: {"zone": zone, "host": machine} for machine, zone in MACHINES.items()}
    rays = RayZones(folder / "ray", MACHINES, labels=labels, health_check_s=0.3, durable_head=True)
    with rays as ray, contextlib.ExitStack() as drivers:
        yield Zones(folder, ray, lambda: drivers.enter_context(ZoneDriver(ray)))


@pytest.fixture(scope="module")
def started(zones: Zones) -> ClusterStatus:
    """The status of the cluster when it had just begun."""
    return zones.driver.call(start_cluster, zones.config)


@pytest.fixture
def serving(zones: Zones, started: ClusterStatus) -> ClusterStatus:
    """The status of the cluster with all zones; what an earlier test has ended is started again."""
    for machine in set(MACHINES) - set(zones.ray.running):
        zones.ray.start(machine)
    return zones.driver.call(start_cluster, zones.config)


def test_a_cluster_does_not_begin_while_one_of_its_zones_has_no_machine(zones: Zones) -> None:
    folder = zones.folder / "elsewhere"
    missing = ZonesConfig(names=["a", "b", "z"], host_label="host")
    config = zones.config.model_copy(update={"namespace": "not-begun", "data_dir": folder, "zones": missing})
    with pytest.raises(Refused) as caught:
        zones.driver.call(start_cluster, config)
    assert "'z'" in caught.value.message
    assert "ray start --address=HEAD:PORT --labels zone=z,host=NAME" in caught.value.message
    assert zones.driver.call(cluster_status, "not-begun")["state"] == "down"
    assert not folder.exists()


def test_each_replica_runs_in_its_zone_and_the_machines_of_a_zone_share_it(
    zones: Zones, started: ClusterStatus
) -> None:
    assert started["state"] == "serving"
    where = {node["node"]: zones.ray.zone_of(node["pid"]) for node in started["nodes"]}
    for node in started["nodes"]:
        machine = where[node["node"]]
        assert machine is not None
        assert MACHINES[machine] == node["zone"]
        assert node["host"] in ("", machine)
        assert node["address"]["tcp_host"] == zones.ray.addresses[machine], "it is reached at its own machine"
    assert [MACHINES[str(where[f"storage-0-{replica}"])] for replica in range(3)] == ["a", "b", "c"]
    assert [MACHINES[str(where[f"storage-1-{replica}"])] for replica in range(3)] == ["b", "c", "a"]
    assert (where["storage-0-0"], where["storage-1-2"]) == ("a1", "a2")
    assert zones.ray.zone_of(started["router"]["pid"]) == HEAD, "where its state lies"


def test_status_shows_the_zone_and_the_machine_of_each_node(started: ClusterStatus) -> None:
    nodes = {node["node"]: (node["zone"], node["host"]) for node in started["nodes"]}
    assert nodes["storage-1-2"] == ("a", "a2")
    assert nodes["cache-1-0"] == ("b", "")
    line = next(line for line in status_text(started).splitlines() if line.startswith("storage-1-2"))
    assert line.split()[:3] == ["storage-1-2", "a/a2", "voting"]


def test_a_lost_zone_is_survived_and_its_nodes_come_back_to_their_own_data(
    zones: Zones, serving: ClusterStatus
) -> None:
    before = {node["node"]: node for node in serving["nodes"]}
    lost = {node for node, state in before.items() if state["zone"] == "a"}
    assert {"storage-0-0", "storage-1-2", "cold-0-0"} <= lost
    zones.driver.call(zone_traffic.begin_traffic, NAMESPACE)
    written = _more_writes(zones, 100)

    for machine in ("a1", "a2"):
        assert len(zones.ray.kill(machine)) > 1
    away = zones.until(lambda now: _state_of(now, lost, {"away"}), "the nodes of zone a are away, and no others")
    assert "zone a, machine a1, has no live Ray node" in away["storage-0-0"]["reason"]
    work = {node: away[node]["figures"]["requests_proposed"] for node in ("storage-0-1", "storage-0-2")}
    _more_writes(zones, 600)
    now = zones.status()
    shares = [now[node]["figures"]["requests_proposed"] - count for node, count in work.items()]
    assert 0.35 < shares[0] / sum(shares) < 0.65, f"the load of a dead replica falls evenly on the others: {shares}"

    zones.ray.start("a2")
    partly = zones.until(lambda now: now["storage-1-2"]["state"] in SERVING_STATES, "machine a2 is back")
    assert zones.ray.zone_of(partly["storage-1-2"]["pid"]) == "a2"
    assert partly["storage-0-0"]["state"] == "away", "zone a has a machine again, but not the one with these data"
    zones.ray.start("a1")
    after = zones.until(lambda now: all(state["state"] in SERVING_STATES for state in now.values()), "all is well")
    for node, state in before.items():
        assert after[node].get("incarnation") == state.get("incarnation"), f"{node} came back without its data"
        if node in lost:
            place = zones.ray.zone_of(after[node]["pid"])
            assert place == state["host"] or (state["host"] == "" and place in ("a1", "a2"))
        else:
            assert after[node]["pid"] == state["pid"]
    assert after["storage-0-0"]["boot"] == before["storage-0-0"]["boot"] + 1

    report = zones.driver.call(zone_traffic.end_traffic, NAMESPACE)
    assert report.wrong == []
    assert report.failed == []
    assert len(report.acknowledged) > written
    print(f"longest operation while a zone was lost and came back: {report.longest_s:.2f} s")
    assert report.longest_s < 20.0, "a call may not wait for Ray, which takes that long to notice"


def test_a_cluster_starts_again_with_a_zone_missing_and_the_zone_joins_later(
    zones: Zones, serving: ClusterStatus
) -> None:
    call = zones.driver.call
    call(zone_traffic.begin_traffic, NAMESPACE)
    _more_writes(zones, 100)
    written = call(zone_traffic.end_traffic, NAMESPACE).acknowledged
    zones.ray.kill("b1")
    b1 = {"storage-0-1", "storage-1-0", "cold-0-1", "cache-1-0"}
    zones.until(lambda now: _state_of(now, b1, {"away"}), "the nodes of zone b are away, and no others")
    assert {"storage-0-0", "storage-0-1", "router"} <= set(call(stop_cluster, NAMESPACE))
    shutil.rmtree(zones.config.data_dir / "router")  # the other two zones have its state
    begun = time.monotonic()
    with pytest.raises(Unavailable, match=r"4 of 11 nodes do not serve: .*storage-0-1.*: zone b, machine b1, has no"):
        call(start_cluster, None, namespace=NAMESPACE, data_dir=zones.config.data_dir)
    assert time.monotonic() - begun < 110, "it must not wait for a zone that is away"
    assert call(zone_traffic.lost, NAMESPACE, written) == []
    zones.ray.start("b1")
    zones.until(lambda now: all(state["state"] in SERVING_STATES for state in now.values()), "all is well")
    assert call(zone_traffic.lost, NAMESPACE, written) == []


def test_a_router_that_loses_its_folder_recovers_it_from_the_zones(zones: Zones, serving: ClusterStatus) -> None:
    before = zones.until(lambda now: len(now["router"]["copies"]["current"]) == 3, "each zone has a copy")
    zones.driver.call(zone_traffic.begin_traffic, NAMESPACE)
    _more_writes(zones, 100)
    pid = before["router"]["pid"]
    os.kill(pid, signal.SIGSTOP)
    shutil.rmtree(zones.config.data_dir / "router")
    os.kill(pid, signal.SIGKILL)
    after = zones.until(lambda now: now["router"].get("pid", pid) != pid, "the Router is back")
    for field in ("cluster_id", "places", "folders", "registered"):
        assert after["router"][field] == before["router"][field]
    epoch = after["router"]["epoch"]
    after = zones.until(lambda now: all(one.get("epoch", 0) >= epoch for one in now.values()), "all nodes follow it")
    assert [node for node in before if after[node]["pid"] != before[node]["pid"]] == ["router"]
    _more_writes(zones, 100)
    report = zones.driver.call(zone_traffic.end_traffic, NAMESPACE)
    assert (report.wrong, report.failed) == ([], [])


def test_the_head_is_killed_under_load_and_comes_back_without_a_restart_of_a_node_or_a_failed_call(
    zones: Zones, serving: ClusterStatus
) -> None:
    pids = {node["node"]: node["pid"] for node in serving["nodes"]}
    zones.driver.call(create_gateways, NAMESPACE)
    zones.driver.call(zone_traffic.begin_traffic, NAMESPACE)
    token = zones.driver.call(gateway_calls.new_token, NAMESPACE, "web")
    _more_writes(zones, 100)
    gateways = zones.driver.call(wait_for_gateways, NAMESPACE, 300)
    assert [MACHINES[str(zones.ray.zone_of(gateway["pid"]))] for gateway in gateways] == ["a", "b", "c"]
    assert serving["router"]["pid"] in zones.ray.kill(HEAD)
    _more_writes(zones, 300)
    for gateway in gateways:
        gateway_calls.assert_serves(gateway["url"], token)  # which none of them has seen before
    revoked = zones.ray.run(["token", "revoke", "web", "--namespace", NAMESPACE, f"--data-dir={zones.config.data_dir}"])
    assert revoked.returncode == 0, revoked.stderr
    until(lambda: all(gateway_calls.refuses(gateway["url"], token) for gateway in gateways), "the token is refused")
    zones.ray.start(HEAD)
    old_client, zones.driver = zones.driver, zones.new_driver()  # a driver uses the head's raylet, which has ended

    after = zones.until(lambda now: _state_of(now, set(), set()), "all is well")
    new_client = zones.ray.run(["put", "alice", "1", "hello", "--table", "moments", "--namespace", NAMESPACE])
    assert new_client.returncode == 0, new_client.stderr
    assert {node: after[node]["pid"] for node in pids} == pids
    assert after["router"]["cluster_id"] == serving["router"]["cluster_id"]

    def has_restarted(now: dict[str, Any]) -> bool:
        return _state_of(now, set(), set()) and now["cache-0-0"]["pid"] != pids["cache-0-0"]

    os.kill(pids["cache-0-0"], signal.SIGKILL)
    zones.until(has_restarted, "the new head has restarted a node")
    changed = zones.ray.run(["tables", "set", "other", "--cold-after", "7d", "--namespace", NAMESPACE])
    assert changed.returncode == 0, changed.stderr
    epoch = zones.status()["router"]["epoch"]
    assert epoch > after["router"]["epoch"]
    zones.until(lambda now: all(now[node].get("epoch", 0) >= epoch for node in pids), "all follow the new Router")
    kept = zones.driver.call(wait_for_gateways, NAMESPACE, 300)
    assert [gateway["pid"] for gateway in kept] == [gateway["pid"] for gateway in gateways]
    report = old_client.call(zone_traffic.end_traffic, NAMESPACE)
    assert (report.wrong, report.failed) == ([], [])


def test_an_upgrade_leaves_out_the_group_of_an_absent_machine_and_checks_that_machine_when_it_returns(
    zones: Zones, serving: ClusterStatus
) -> None:
    """The last test: the cluster stays on the next release."""
    new = Release(zones.folder / "next", next_release.RELEASE, zones.config.data_dir, **zones.ray.environment)
    next_release.write(new.packages)
    upgrade, group = ("upgrade", "--namespace", NAMESPACE), ["storage-1-0", "storage-1-1", "storage-1-2"]
    zones.ray.kill("a2")
    zones.until(lambda now: _state_of(now, {"storage-1-2"}, {"away"}), "one node is away")
    zones.driver.call(wait_for_gateways, NAMESPACE, 300)
    zones.driver.call(zone_traffic.begin_traffic, NAMESPACE)

    told = new.refusal(*upgrade, "--timeout", "40")
    assert "left out 1 group" in told and "storage group 1: storage-1-2 can't be restarted: it is away" in told, told
    assert [name for name, state in zones.status().items() if state.get("version") != new.version] == group
    assert "storage-1-0" in new.refusal(*upgrade, "--finish", "--timeout", "1")

    with new.begin(*upgrade) as command:
        wait_for_line(command, "waiting, up to")
        zones.ray.start("a2")
        wait_for_line(command, "on 1 further machine")
        assert sorted(result_of(command)["restarted"]) == group
    report = zones.driver.call(zone_traffic.end_traffic, NAMESPACE)
    assert (report.wrong, report.failed) == ([], [])


def _state_of(now: dict[str, Any], nodes: set[str], states: set[str]) -> bool:
    """Whether these nodes are in one of `states`, and all others serve."""
    return all(found["state"] in (states if node in nodes else SERVING_STATES) for node, found in now.items())


def _more_writes(zones: Zones, count: int) -> int:
    """Wait until that many more writes were acknowledged; how many they are in all."""
    first = zones.driver.call(zone_traffic.acknowledged, NAMESPACE)
    deadline = time.monotonic() + 300.0
    while (present := zones.driver.call(zone_traffic.acknowledged, NAMESPACE)) < first + count:
        assert time.monotonic() < deadline, f"only {present - first} writes"
        WAIT.wait(0.1)
    return int(present)
