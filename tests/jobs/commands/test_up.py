"""A first `timetier up` that fails leaves nothing in the way of the next."""

import json
from pathlib import Path

import pytest
from programs.releases import this_release
from servers.minio_server import ENVIRONMENT, Minio
from timetier.actors.runtime.local_ray import find_local_ray, stop_local_ray

pytestmark = [pytest.mark.own_ray, pytest.mark.full, pytest.mark.usefixtures("lean_ray")]


def test_the_right_key_of_the_object_store_works_after_a_wrong_one(minio: Minio, tmp_path: Path) -> None:
    data, config = tmp_path / "data", tmp_path / "cluster.yaml"
    cold = {"url": minio.new_url(), "endpoint": minio.endpoint, "region": minio.region, "replicas": 1}
    config.write_text(json.dumps({"buckets": 64, "storage": {"replicas": 1}, "cold": cold, "gateway": {"count": 0}}))
    timetier = this_release(data)
    try:
        timetier.variables |= ENVIRONMENT | {"AWS_SECRET_ACCESS_KEY": "wrong"}
        told = timetier.run("up", "--config", str(config), status=1).stderr
        assert "no cluster was created" in told and "keep running" not in told
        assert find_local_ray(data) is None

        timetier.variables |= ENVIRONMENT
        assert timetier.json("up", "--config", str(config))["state"] == "serving"
    finally:
        stop_local_ray(data, kill=True)
