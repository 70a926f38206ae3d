"""Which environments a cluster may move to."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from timetier.actors.control.environment_check import check_environment, inspect_environment, why_unfit
from timetier.actors.runtime.environments import Environment, own_environment
from timetier.cluster.errors import ConfigError

RUNNING = {"Ray": "2.61.0", "Python": "3.11.9"}
FOUND = {"version": "0.5.0", "newest_cluster_version": 3, "package": "/here", "running": RUNNING, **RUNNING}


@pytest.mark.parametrize(
    ("difference", "cluster_version", "why"),
    [
        ({}, 2, ""),
        ({}, 3, ""),
        ({}, None, ""),
        ({}, 1, "too far ahead"),
        ({}, 4, "can't read the data"),
        ({"version": "0.4.0"}, 2, "imports timetier 0.4.0 from /here"),
        ({"Ray": "2.62.0"}, 2, "has Ray 2.62.0, but the cluster runs on 2.61.0"),
        ({"Python": "3.12.1"}, 2, "has Python 3.12.1"),
    ],
)
def test_only_a_neighbouring_release_on_the_same_ray_and_python_fits(
    difference: dict[str, Any], cluster_version: int | None, why: str
) -> None:
    found = why_unfit(FOUND | difference, Environment("python", "0.5.0"), cluster_version)
    assert why in found if why else not found


def test_a_missing_package_is_named() -> None:
    found = inspect_environment(sys.executable, "import not_installed")
    assert "No module named 'not_installed'" in why_unfit(found, own_environment(), 1)


@pytest.mark.long
def test_a_machine_without_the_environment_is_named(ray_session: None, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nothing was changed: on \S+, \S+/python can't run TimeTier \(No such file"):
        check_environment(Environment(str(tmp_path / "python"), "0.5.0"), 1, 600)
