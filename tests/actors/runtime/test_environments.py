"""What the Router notes of its environments, and what Ray stores of an actor's class."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import pytest
import ray
from timetier.actors.router.actor import Router
from timetier.actors.runtime import actor_classes, environments
from timetier.actors.runtime.actor_classes import remote_class
from timetier.actors.runtime.environments import Environment, note_environment, read_record
from timetier.cluster.base.support.own_folder import OwnFolder

OLD, NEW = Environment("/old/bin/python", "0.9.0"), Environment("/new/bin/python", "0.10.0")
REBUILT = Environment("/rebuilt/bin/python", "0.9.0")


@pytest.mark.parametrize(
    ("starts", "former"),
    [
        ([OLD, Environment("/old/bin/python3", "0.9.0")], None),
        ([OLD, NEW, NEW], OLD),
        ([OLD, NEW, OLD, OLD], OLD),  # an interrupted `--undo` must not turn round
        ([OLD, NEW, OLD, NEW], OLD),
        ([NEW, OLD], OLD),
        ([OLD, REBUILT, OLD], OLD),
    ],
)
def test_the_way_back_outlasts_restarts_until_the_upgrade_is_finished(
    starts: list[Environment], former: Environment | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "router").mkdir()
    (tmp_path / "router/environment.json").write_text("damaged")
    for one in starts:
        monkeypatch.setattr(environments, "own_environment", lambda one=one: one)
        record = note_environment(OwnFolder(tmp_path / "router").open())
    assert (record.current, record.former) == (starts[-1], former)
    assert read_record(tmp_path) == record
    folder = OwnFolder(tmp_path / "router").open()
    note_environment(folder, is_finished=True)
    assert note_environment(folder).former is None


def test_ray_stores_only_the_name_of_an_actors_class() -> None:
    pickler: Any = ray.cloudpickle
    derived = remote_class(Router).__ray_metadata__.modified_class
    stored = pickler.dumps(derived)
    assert b"hello" not in stored
    assert pickle.loads(stored) is derived


@pytest.mark.parametrize(
    "stored",
    [
        "control/autoscaler:Autoscaler",
        "control/block_mover:BlockMover",
        "control/bucket_mover:BucketMover",
        "control/dashboard:Dashboard",
        "control/gateway_actor:GatewayActor",
        "nodes/cache:CacheNode",
        "nodes/cold:ColdNode",
        "nodes/storage:StorageNode",
        "router/actor:Router",
        "router/copy_files:CopyFiles",
    ],
)
def test_actors_keep_the_names_by_which_earlier_releases_know_them(stored):
    assert getattr(actor_classes, stored).__qualname__ == stored
