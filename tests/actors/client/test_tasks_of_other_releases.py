"""A program sends stores and tables to Ray tasks that run another release, as happens during and after an upgrade."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from programs import sends_tables
from programs.releases import COMMAND_S, PREVIOUS_COMMIT, PREVIOUS_VERSION, ROOT, unpack
from timetier import __version__
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.runtime.local_ray import LocalRay
from timetier.cluster.model.config.model import load_config

pytestmark = pytest.mark.full

NAMESPACE = "test-other-releases"
MOVED = ("connection", "pickled_tables", "ray_session", "sync_store", "topology", "typed_table")
TABLES = {"store": 1, "bytes": "b'1'", "typed": "[2]", "async bytes": "b'3'", "async typed": "[4]", "returned": "[2]"}


@pytest.fixture(scope="module")
def address(ray_session: None, local_ray: LocalRay, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    config = load_config(None, data_dir=tmp_path_factory.mktemp("r"))
    changes = {
        "namespace": NAMESPACE,
        "buckets": 64,
        "client": config.client.model_copy(update={"timeout_s": 60.0}),  # other tests may keep the machine busy
        "storage": config.storage.model_copy(update={"replicas": 1}),
        "cold": config.cold.model_copy(update={"replicas": 1}),
    }
    start_cluster(config.model_copy(update=changes), timeout_s=COMMAND_S)
    yield local_ray.address
    stop_cluster(NAMESPACE)


def send(address: str, program: Path, tasks: Path, *more: str) -> Any:
    """Run the program. It and its tasks import `timetier` from these folders; Ray tells tasks its working folder."""
    command = [sys.executable, "-P", sends_tables.__file__, address, NAMESPACE, str(tasks), *more]
    variables = os.environ | {"PYTHONPATH": str(program), "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
    done = subprocess.run(command, env=variables, cwd=tasks, capture_output=True, text=True, timeout=COMMAND_S)
    assert done.returncode == 0, done.stdout + done.stderr
    (report,) = [line for line in done.stdout.splitlines() if line.startswith('{"')]
    return json.loads(report)


@pytest.fixture
def this(tmp_path: Path) -> Path:
    (tmp_path / "this").mkdir()
    (tmp_path / "this/timetier").symlink_to(ROOT)
    return tmp_path / "this"


@pytest.mark.parametrize(
    ("sender", "with_ray_data"),
    [("this", True), ("previous", False), ("previous", True)],
)
def test_between_this_release_and_the_previous_one(
    address: str, this: Path, tmp_path: Path, sender: str, with_ray_data: bool
) -> None:
    """The tasks of Ray Data still name modules by their paths: this notices if one of those moves."""
    unpack(PREVIOUS_COMMIT, tmp_path / "timetier")
    sides = [(this, __version__), (tmp_path, PREVIOUS_VERSION)]
    (program, sent_by), (tasks, used_by) = sides if sender == "this" else sides[::-1]
    found = send(address, program, tasks, *["with Ray Data"] * with_ray_data)
    assert found.pop("copied", None) == (4 if with_ray_data else None)
    assert found == TABLES | {"program": sent_by, "task": used_by, "folder": str(tasks)}


def test_to_a_release_whose_modules_have_moved(address: str, this: Path, tmp_path: Path) -> None:
    package, imports = tmp_path / "timetier", re.compile(rf"(from [\w.]*\.)({'|'.join(MOVED)})( import )")
    for folder in ("actors", "cluster", "configs"):
        shutil.copytree(ROOT / folder, package / folder, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "__init__.py", package)
    for path in list(package.rglob("*.py")):
        path.write_text(imports.sub(r"\1moved_\2\3", path.read_text()))
        if path.stem in MOVED:
            path.rename(path.with_stem(f"moved_{path.stem}"))
    found = send(address, this, tmp_path)
    assert found == TABLES | {"program": __version__, "task": __version__, "folder": str(tmp_path)}
