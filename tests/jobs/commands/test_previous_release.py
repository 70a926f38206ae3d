"""A running cluster of the previous release, from the repository's history, is upgraded under checked load."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import pytest
from programs import checked_load
from programs.releases import ROOT, unpack
from timetier import __version__
from timetier.actors.runtime.local_ray import stop_local_ray
from timetier.cluster.version import CLUSTER_VERSION

from .test_upgrade import COMMAND_S, Release, assert_no_failure

pytestmark = pytest.mark.own_ray

PREVIOUS_COMMIT, PREVIOUS_VERSION = "66dd84f4", "0.4.1"


def test_the_previous_release_is_upgraded_and_no_call_fails(tmp_path: Path) -> None:
    data, config = tmp_path / "data", tmp_path / "config.yaml"
    old, new = Release(tmp_path / "old", PREVIOUS_VERSION, data), Release(tmp_path / "new", __version__, data)
    unpack(PREVIOUS_COMMIT, old.packages / "timetier")
    new.install(ROOT)
    config.write_text("{buckets: 64, default_table: {}, sink: {every: null}, gateway: {port: 0}}")
    with contextlib.ExitStack() as stack:
        stack.callback(stop_local_ray, data, kill=True)
        url = old.run("up", "--config", str(config))["gateways"][0]["url"]
        token = old.run("token", "create", "load", "--table", "moments", "--write", "--read")["token"]
        loads = [
            stack.enter_context(one.process(checked_load.__file__, one.version, url, token, stderr=None))
            for one in (old, new)
        ]
        assert_no_failure(loads)
        assert new.run("status")["alarms"] == []
        assert {"router", "storage-0-2", "gateway-0"} <= set(new.run("upgrade")["restarted"])
        assert "upgrade --finish" in new.refusal("token", "rotate", "load")
        assert new.run("upgrade", "--finish")["cluster_version"] == CLUSTER_VERSION
        assert new.run("token", "rotate", "load")["token"] != token  # the applications go on with the old secret
        assert new.run("sink", "--before", "3", "--by-event-time")["rows"]
        assert_no_failure(loads)
        assert new.run("status")["alarms"] == []
        reports = [json.loads(load.communicate(timeout=COMMAND_S)[0]) for load in loads]
    print(reports)
    assert [(one["version"], one["failed"]) for one in reports] == [(old.version, []), (new.version, [])]
