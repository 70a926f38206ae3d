"""Cache nodes are added to and removed from a running cluster: nothing moves, nothing fails."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.waiting import until
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.control.scale import scale_cluster
from timetier.actors.monitoring.status import cluster_status
from timetier.cluster.base.status.nodes import NodeStatus
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.operations.router.state.router_state import RouterState

from ...helpers.on_ray.read_load import OWNERS, ReadLoad

NAMESPACE = "test-scaling"


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    loaded = load_config(None, data_dir=tmp_path_factory.mktemp("scaling"))
    # One replica of each: what is tested is the cache tier, and actors are dear.
    storage = loaded.storage.model_copy(update={"replicas": 1})
    cold = loaded.cold.model_copy(update={"replicas": 1})
    return loaded.model_copy(update={"namespace": NAMESPACE, "storage": storage, "cold": cold})


@pytest.fixture(scope="module")
def module_cluster(ray_session: None, config: Config) -> Iterator[None]:
    yield
    stop_cluster(NAMESPACE)


@pytest.fixture
def cluster(module_cluster: None, config: Config) -> None:
    """The cluster serves, with one cache node."""
    assert start_cluster(config)["state"] == "serving"
    assert scale_cluster(NAMESPACE, cache_nodes=1)["state"] == "serving"


def nodes() -> dict[str, NodeStatus]:
    return {node["node"]: node for node in cluster_status(NAMESPACE)["nodes"]}


def cache_names() -> list[str]:
    return sorted(name for name in nodes() if name.startswith("cache"))


def reads_of(name: str) -> float:
    return float(nodes()[name]["figures"].get("requests", 0))


def test_an_added_cache_node_is_read_at_once_and_a_removed_one_costs_no_read(cluster: None) -> None:
    storage_before = nodes()["storage-0-0"]["figures"].get("items_written", 0)
    with ReadLoad(NAMESPACE) as load:
        found = scale_cluster(NAMESPACE, cache_nodes=2)
        assert (found["added"], found["removed"]) == (["cache-0-1"], [])
        until(
            lambda: reads_of("cache-0-1") > 0, "the added node is asked", 20.0
        )  # a client that was not told would learn it after 22 s at least
        assert nodes()["storage-0-0"]["figures"]["items_written"] - storage_before <= len(OWNERS), "nothing is moved"
        seen = load.reads
        until(lambda: load.reads > seen + 100, "reads go on")
        found = scale_cluster(NAMESPACE, cache_nodes=1)
        assert (found["added"], found["removed"]) == ([], ["cache-0-1"])
        assert found["state"] == "serving"
        seen = load.reads
        until(lambda: load.reads > seen + 100, "reads go on")
    assert load.failed == []
    assert cache_names() == ["cache-0-0"]


@pytest.mark.full
def test_the_number_stays_over_a_restart_of_the_router_and_of_the_cluster(cluster: None, config: Config) -> None:
    scale_cluster(NAMESPACE, cache_nodes=2)
    router = cluster_status(NAMESPACE)["router"]["pid"]
    os.kill(router, signal.SIGKILL)
    until(lambda: cluster_status(NAMESPACE)["router"].get("pid", router) != router, "the Router is back")
    assert cluster_status(NAMESPACE)["router"]["cache_nodes"] == 2
    stop_cluster(NAMESPACE)
    found = start_cluster(config)
    assert found["state"] == "serving"
    assert cache_names() == ["cache-0-0", "cache-0-1"]


def test_scaling_to_what_is_there_changes_nothing(cluster: None) -> None:
    epoch = cluster_status(NAMESPACE)["router"]["epoch"]
    found = scale_cluster(NAMESPACE, cache_nodes=1)
    assert (found["added"], found["removed"], found["router"]["epoch"]) == ([], [], epoch)


@pytest.mark.parametrize("count", [0, 65, -1])
def test_a_number_that_cannot_be_is_refused(cluster: None, count: int) -> None:
    with pytest.raises(InvalidRequest, match="pass 1 to 64"):
        scale_cluster(NAMESPACE, cache_nodes=count)
    assert cache_names() == ["cache-0-0"]


def test_without_a_cluster_the_error_says_what_to_do(ray_session: None) -> None:
    with pytest.raises(Unavailable, match="timetier up"):
        scale_cluster("test-nobody-home", cache_nodes=2)


def test_another_configured_number_replaces_the_scaled_one_and_the_same_one_does_not(tmp_path: Path) -> None:
    config = load_config(None, data_dir=tmp_path)
    state = RouterState.open(tmp_path, "n", config)
    assert state.scaling.publish_cache_nodes(3)
    assert RouterState.open(tmp_path, "n", None).topology().cache_nodes == 3
    unrelated = config.model_copy(update={"client": config.client.model_copy(update={"timeout_s": 7.0})})
    assert RouterState.open(tmp_path, "n", unrelated).topology().cache_nodes == 3
    changed = unrelated.model_copy(update={"cache": config.cache.model_copy(update={"nodes": 2})})
    opened = RouterState.open(tmp_path, "n", changed)
    assert opened.topology().cache_nodes == 2
    assert "cache-0-2" not in opened.topology().node_names()


def test_a_number_that_follows_the_load_stays_within_its_bounds(tmp_path: Path) -> None:
    config = load_config(None, data_dir=tmp_path)

    def reopened(nodes: int | dict[str, int]) -> RouterState:
        values = {**config.model_dump(), "cache": {**config.cache.model_dump(), "nodes": nodes}}
        return RouterState.open(tmp_path, "n", Config.model_validate(values))

    state = reopened({"min": 2, "max": 4})
    assert state.topology().cache_nodes == 2
    for count in (1, 5):
        with pytest.raises(InvalidRequest, match=f"cache_nodes={count}: pass 2 to 4, the configured bounds"):
            state.scaling.publish_cache_nodes(count)
    assert state.scaling.publish_cache_nodes(4)
    assert RouterState.open(tmp_path, "n", None).topology().cache_nodes == 4
    assert reopened({"min": 1, "max": 3}).topology().cache_nodes == 3
    assert reopened({"min": 1, "max": 8}).topology().cache_nodes == 3
    assert reopened(2).topology().cache_nodes == 2
    assert reopened({"min": 1, "max": 8}).topology().cache_nodes == 2
