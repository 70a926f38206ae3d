"""A running cluster adds a cache node when its load rises, and removes it afterwards; nobody types a command."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import ray
from support import waiting
from support.statuses import assert_has_type
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.control.scale import scale_cluster
from timetier.actors.lifecycle.actor_calls import running_actors
from timetier.actors.monitoring.status import cluster_status
from timetier.actors.scaling.autoscaler import start_autoscaler, stop_autoscaler
from timetier.cluster.base.status.scaling import AutoscalerStatus
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.config.model import CacheRange, Config, load_config
from timetier.cluster.operations.scaling.cache_load import ScalingRules

from ...helpers.on_ray.read_load import ReadLoad

NAMESPACE = "test-autoscaler"
QUICK = ScalingRules(grow_at=0.15, aim=0.1, shrink_at=0.14, grow_after_s=2.0, shrink_after_s=4.0)
STILL = ScalingRules(grow_at=99.0, shrink_at=0.0)


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    loaded = load_config(None, data_dir=tmp_path_factory.mktemp("autoscaler"))
    storage = loaded.storage.model_copy(update={"replicas": 1})
    cold = loaded.cold.model_copy(update={"replicas": 1})
    cache = loaded.cache.model_copy(update={"nodes": CacheRange(min=1, max=2)})
    return loaded.model_copy(update={"namespace": NAMESPACE, "storage": storage, "cold": cold, "cache": cache})


@pytest.fixture(scope="module")
def cluster(ray_session: None, config: Config) -> Iterator[Config]:
    assert start_cluster(config)["state"] == "serving"
    yield config
    stop_cluster(NAMESPACE)
    assert running_actors(NAMESPACE) == []


def follow(*options: Any) -> None:
    """Run the autoscaler with other options than the default."""
    stop_autoscaler(NAMESPACE)
    start_autoscaler(NAMESPACE, *options)


def state() -> AutoscalerStatus:
    found = cluster_status(NAMESPACE)["autoscaler"]
    assert found is not None
    return found


def alarming() -> list[str]:
    return [alarm["actor"] for alarm in cluster_status(NAMESPACE)["alarms"]]


until = partial(waiting.until, state=state)


@pytest.mark.full
def test_a_node_is_added_under_load_and_removed_afterwards_also_when_the_autoscaler_is_killed(cluster: Config) -> None:
    follow(QUICK)
    with ReadLoad(NAMESPACE) as load:
        until(lambda: "cache-0-1" in running_actors(NAMESPACE), "a node is being added")
        os.kill(state()["pid"], signal.SIGKILL)
        until(lambda: state().get("cache_nodes") == 2, "there are two nodes")
        seen = load.reads
        until(lambda: load.reads > seen + 100, "reads go on")
    until(lambda: state().get("cache_nodes") == 1, "the node is removed")
    until(lambda: "cache-0-1" not in running_actors(NAMESPACE), "its actor has ended")
    assert load.failed == []
    assert [change["why"] for change in state()["changes"]] == ["high load", "low load"]
    assert cluster_status(NAMESPACE)["state"] == "serving"
    assert "autoscaler" not in alarming()


@pytest.mark.full
def test_without_room_in_ray_the_number_stays_and_an_alarm_says_so(cluster: Config) -> None:
    class Tenant:
        def ping(self) -> None:
            pass

    tenant: Any = ray.remote(Tenant)
    tenants = [tenant.options(num_cpus=1).remote() for _ in range(int(ray.cluster_resources()["CPU"]))]
    ray.get([one.ping.remote() for one in tenants])
    try:
        follow(QUICK, 5.0)
        with ReadLoad(NAMESPACE) as load:
            until(lambda: state().get("alarm"), "there is an alarm")
            assert "1 free CPU in Ray" in state()["alarm"]
            assert "autoscaler" in alarming()
        assert load.failed == []
        until(lambda: not state()["alarm"], "the alarm ends with the load")
        assert "cache-0-1" not in running_actors(NAMESPACE)
        assert state()["cache_nodes"] == 1
    finally:
        for one in tenants:
            ray.kill(one)


def test_a_number_set_by_hand_stays_within_the_bounds(cluster: Config) -> None:
    follow(STILL)
    assert scale_cluster(NAMESPACE, cache_nodes=2, timeout_s=600.0)["added"] == ["cache-0-1"]
    with pytest.raises(InvalidRequest, match="cache_nodes=3: pass 1 to 2, the configured bounds"):
        scale_cluster(NAMESPACE, cache_nodes=3)
    assert scale_cluster(NAMESPACE, cache_nodes=1, timeout_s=600.0)["removed"] == ["cache-0-1"]
    assert_has_type(state(), AutoscalerStatus)
