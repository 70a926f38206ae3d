"""Each use of Ray's private parts has its effect on the installed Ray, and all of them are in one file.

What would call another host meets a stand-in here. `test_proxies.py` has the test of the job client, and
`tests/jobs/test_supervisor.py` that of Ray Data's namespaces.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import ray
from servers.recording_proxy import PROXY_VARIABLES, recording
from support.waiting import until
from timetier.actors import ray_head
from timetier.actors.control import launch
from timetier.actors.lifecycle.actor_calls import start_actor
from timetier.actors.router.sink_jobs import start_program
from timetier.actors.runtime import local_ray as local
from timetier.actors.runtime import ray_internals
from timetier.actors.runtime.process_facts import process_facts
from timetier.actors.runtime.ray_internals import DECLARED, SUPPORTED, PrivateName, StartupPhase, Worker, check
from timetier.actors.runtime.ray_nodes import ON_THE_HEAD
from timetier.actors.runtime.ray_session import connect_ray
from timetier.cluster.errors import ConfigError

ROOT = Path(__file__).parents[3]
WAIT_S = 600
services: Any = import_module("ray._private.services")


def run(program: str, *arguments: str) -> Any:
    """The JSON in the last line that a fresh Python process prints."""
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


# ---------------------------------------------------------------- one file

PUBLIC = re.compile(
    r"""ray(\.(
        __version__ | ObjectRef | cancel | get | get_actor | get_runtime_context | init | is_initialized | kill | nodes
        | put | remote | shutdown | wait | util | data
        | (actor | cloudpickle | exceptions | job_submission | runtime_env | data) (\.[A-Za-z]\w*)*
        | util\.(get_node_ip_address | list_named_actors | metrics | scheduling_strategies) (\.[A-Za-z]\w*)*
    ))?""",
    re.VERBOSE,
)
"""What other files may name. Add to it only what is part of Ray's public API."""

PRIVATE_TEXT = re.compile(r"\bray\.(_[a-z]|core\b|dashboard|experimental|scripts|util\.client)|__internal_|^_+ray_")
OF_PYTHON = {"_initializing", "_asdict", "_exit", "_fields", "_getframe", "_make", "_replace"}


def sources(*folders: str) -> dict[str, ast.Module]:
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*.py") if path.name != "ray_internals.py"]
    return {str(path.relative_to(ROOT)): ast.parse(path.read_text()) for path in paths}


def private_names(tree: ast.Module) -> set[str]:
    """What a file imports, reaches or spells out of Ray that is not public, and what it assigns to there."""
    names: set[str] = set()
    found: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Attribute) and re.fullmatch(r"_?ray(\.\w+)+", name := ast.unparse(node)):
            (found if isinstance(node.ctx, ast.Store) else names).add(name.lstrip("_"))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and PRIVATE_TEXT.search(node.value):
            found.add(node.value)
    if "ray" not in {name.partition(".")[0] for name in imported(tree)}:
        return found  # a variable may be called `ray`
    return found | {name for name in names if name.partition(".")[0] == "ray" and not PUBLIC.fullmatch(name)}


def imported(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module or ""


def foreign_attributes(*trees: ast.Module) -> set[str]:
    """Attributes with an underscore that these files use and don't define: Ray's objects come under any name."""
    used: set[str] = set()
    defined = set(OF_PYTHON)
    for node in (node for tree in trees for node in ast.walk(tree)):
        if isinstance(node, ast.Attribute):
            is_own = isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"
            (defined if is_own else used).add(node.attr)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            defined.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            defined.add(node.id)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("getattr", "hasattr", "setattr"):
            used.add(ast.unparse(node.args[1]).strip("'"))
    return {name for name in used - defined if re.match("_[a-z]|__ray", name)}


@pytest.mark.medium
def test_no_other_file_uses_private_names_of_ray() -> None:
    """The import contracts keep Ray out of `cluster/` and `integrations/`."""
    product = sources("actors", "jobs") | {"__init__.py": ast.parse((ROOT / "__init__.py").read_text())}
    trees = product | sources("examples", "benchmarks")
    assert {path: names for path, tree in trees.items() if (names := private_names(tree))} == {}
    below = "".join(path.read_text() for path in (ROOT / "cluster").rglob("*.py"))  # it has base classes
    assert foreign_attributes(*product.values()) - set(re.findall(r"self\.(_\w+)", below)) == set()


@pytest.mark.parametrize(
    "code",
    [
        "from ray._private import worker",
        "from ray.core.generated import gcs_pb2",
        "import ray.data._internal",
        "import ray; ray.util.client.ray.is_connected()",
        "import ray; ray.init = None",
        "actor._actor_id",
        "getattr(worker, '_global_node', None)",
        "resources = {'node:__internal_head__': 1}",
    ],
)
def test_such_a_use_would_be_found(code: str) -> None:
    assert private_names(ast.parse(code)) | foreign_attributes(ast.parse(code))


# ---------------------------------------------------------------- versions, and the checks at start


def test_every_requirement_of_ray_has_the_supported_versions() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lists = [project["dependencies"], *project["optional-dependencies"].values()]
    assert {each.partition("]")[2] for listed in lists for each in listed if each.startswith("ray[")} == {SUPPORTED}


@pytest.mark.parametrize("phase", StartupPhase)
def test_the_installed_ray_passes_and_one_that_lacks_a_name_does_not(phase: StartupPhase) -> None:
    check(phase)
    for private in (each for each in DECLARED if each.phase is phase):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(private, "owner", object)
            with pytest.raises(ConfigError, match=re.escape(f"Ray {ray.__version__}: {private.name} is missing")):
                check(phase)
            with pytest.raises(ConfigError, match="pip install"):
                private.replace(None)


def test_a_lost_module_or_field_and_another_value_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_internals, "DECLARED", [])
    for private, problem in (
        (PrivateName(StartupPhase.RAY, "ray.gone", "name"), "No module named"),
        (
            PrivateName(StartupPhase.RAY, "ray.core.generated.gcs_pb2", "ActorTableData", has=("name", "gone")),
            "gone is missing",
        ),
        (PrivateName(StartupPhase.RAY, "ray", "__name__", equals="beam"), "is 'ray', not 'beam'"),
    ):
        with pytest.raises(ConfigError, match=problem):
            private.check()


def test_each_start_makes_its_check(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ray_internals, "DECLARED", [])
    for phase in StartupPhase:
        PrivateName(phase, "ray", f"for_{phase.name}")
    monkeypatch.setattr(sys, "argv", ["ray", "--version"])
    monkeypatch.setattr(launch, "connect_ray", Mock())
    monkeypatch.setattr(ray, "init", lambda *_, **__: pytest.fail("it went on without a check"))
    with pytest.raises(ConfigError, match="for_RAY"):
        ray_head.main()
    with pytest.raises(ConfigError, match="for_CONNECTION"):
        connect_ray("nowhere://", data_dir=tmp_path)
    with pytest.raises(ConfigError, match="for_CLUSTER"):
        launch.start_cluster(None, data_dir=tmp_path)


# ---------------------------------------------------------------- `ray start`


@pytest.fixture
def restored() -> Iterator[None]:
    """Undo the patches that are meant to last as long as their process."""
    with contextlib.ExitStack() as stack:
        for private in DECLARED:
            if private.phase in (StartupPhase.RAY, StartupPhase.DASHBOARD):
                stack.enter_context(private.replaced(private.get()))
        yield


def test_the_cloud_is_not_asked_about_tpus(restored: None, monkeypatch: pytest.MonkeyPatch) -> None:
    tpu = import_module("ray._private.accelerators.tpu")
    for name in [name for name in os.environ if name.startswith("TPU_") or name in PROXY_VARIABLES]:
        monkeypatch.delenv(name)
    with recording() as cloud:
        monkeypatch.setattr(tpu, "GCE_TPU_ACCELERATOR_ENDPOINT", cloud.url)

        def requests() -> int:
            cloud.requests.clear()
            for fact in ("name", "pod_type", "worker_id", "topology"):
                getattr(tpu.TPUAcceleratorManager, f"get_current_node_tpu_{fact}")()
            return len(cloud.requests)

        assert requests() == 4
        ray_internals.skip_tpu_metadata()
        assert requests() == 0


REPORTING = "Usage reporting is"  # what the dashboard's task logs


def test_the_dashboard_neither_looks_for_a_cloud_nor_reports(restored: None, monkeypatch: pytest.MonkeyPatch) -> None:
    module = import_module("ray.dashboard.modules.usage_stats.usage_stats_head")

    def calls() -> str:
        outside, head = Mock(), AsyncMock(usage_stats_enabled=False)
        for name in ("ray_usage_lib", "requests", "logger"):
            monkeypatch.setattr(module, name, outside)
        asyncio.run(module.UsageStatsHead.run(head))
        return " ".join(map(str, [*outside.mock_calls, *head.mock_calls]))

    assert re.search(f"get_cluster_config_to_report.*{REPORTING}.*_report_disabled_usage", calls())
    ray_internals.skip_usage_reports()
    assert calls() == ""


def test_a_dashboard_that_would_report_is_not_started(restored: None) -> None:
    start = services.start_ray_process = Mock()
    ray_internals.adjust_commands()
    with pytest.raises(ConfigError, match="would call other hosts"):
        services.start_ray_process(["python", "-m", "ray.dashboard"], "dashboard")
    start.assert_not_called()


# Time jumps by a minute while Ray first looks for its raylet.
LATE_RAYLET = """
import sys, time, types
from ray._private import node, services
from timetier.actors import ray_head

def late(*arguments, look_up=services.get_node):
    if node.time is time:
        node.time = types.SimpleNamespace(**vars(time) | {"monotonic": lambda: time.monotonic() + 60})
        print("other commands:", {"serve", "job", "list"} & set(sys.modules["ray.scripts.scripts"].cli.commands))
        raise RuntimeError("it has not registered yet")
    return look_up(*arguments)

services.get_node = late
ray_head.main()
"""


@pytest.mark.full
def test_a_real_head_is_patient_bare_and_silent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usual = local._command
    monkeypatch.setattr(local, "_command", lambda *given: [sys.executable, "-uc", LATE_RAYLET, *usual(*given)[3:]])
    head = local.start_local_ray(tmp_path, num_cpus=1, is_bare=True)
    try:
        assert "other commands: set()" in (tmp_path / "ray/head.log").read_text()
        assert "\0--dashboard_agent_listen_port=" in Path(f"/proc/{head.parts['raylet'][0]}/cmdline").read_text()
        logs = local._logs_of_ray(head)
        assert list(logs.glob("ray_client_server*")) == []
        with socket.create_connection(("127.0.0.1", head.dashboard_port), WAIT_S) as dashboard:
            dashboard.sendall(b"GET /api/version HTTP/1.0\r\n\r\n")
            assert dashboard.recv(4) == b"HTTP"  # so its tasks have begun
        log = (logs / "dashboard.log").read_text()
        assert "UsageStatsHead" in log and REPORTING not in log
    finally:
        local.stop_local_ray(tmp_path, kill=True)


def test_a_head_that_is_not_bare_has_a_server_for_clients(local_ray: local.LocalRay) -> None:
    assert list(local._logs_of_ray(local_ray).glob("ray_client_server*"))


# ---------------------------------------------------------------- connections

CONNECTS = """
import contextlib, json, os, pathlib, signal, sys, threading
from timetier.actors.runtime import ray_guest, ray_internals

address, is_quiet = sys.argv[1], sys.argv[2] == "quiet"
token = os.environ.pop("RAY_AUTH_TOKEN_PATH")
os.environ.update(RAY_AUTH_MODE="disabled", RAY_AUTH_TOKEN="stale")
import ray
assert ray._raylet.AuthenticationTokenLoader.instance().has_token(ignore_auth_mode=True)
del os.environ["RAY_AUTH_TOKEN"]
os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN_PATH=token)
ray_internals.reload_settings()  # without its effect the head refuses this process

own_ip, searches = address.rpartition(":")[0], []
ray._private.services.node_ip_address_from_perspective = lambda *_: searches.append(1) or own_ip
assert ray_internals.connection_identity() is None and ray_internals.raylet_socket() is None
with ray_guest.quiet_start(own_ip) if is_quiet else contextlib.nullcontext():
    ray.init(address.replace(own_ip, "127.0.0.1"), log_to_driver=False)  # as on a machine without a network
assert ray_internals.connection_identity() is not None and not ray_internals.uses_client()
assert ray_internals.raylet_socket() == ray.nodes()[0]["RayletSocketName"]

for use in (lambda: ray.put(1), lambda: ray.init(address, ignore_reinit_error=True)):
    detector = ray_guest.RayUseDetector()
    assert not detector.is_seen
    use()
    assert detector.is_seen
    detector.stop()

caught = int(pathlib.Path("/proc/self/status").read_text().split("SigCgt:")[1].split()[0], 16)
print(json.dumps({
    "handles signals": bool(caught >> (signal.SIGTRAP - 1) & 1),  # nothing else catches this one
    "prints warnings": any(thread.name.startswith("ray_listen") for thread in threading.enumerate()),
    "looks for a route": bool(searches),
}))
"""


@pytest.mark.parametrize("way", ["plain", "quiet"])
def test_only_a_plain_connection_takes_over_the_process(way: str, local_ray: local.LocalRay) -> None:
    found = run(CONNECTS, local_ray.address, way)
    assert found == dict.fromkeys(("handles signals", "prints warnings", "looks for a route"), way == "plain")


@pytest.fixture
def actor(ray_session: None, namespace: str) -> Iterator[Any]:
    class Node:
        def facts(self) -> dict[str, Any]:
            return process_facts() | {"worker": ray.get_runtime_context().get_worker_id()}

    started = start_actor(Node, "node", namespace, resources=ON_THE_HEAD)
    yield started
    ray.kill(started)


OVER_RAY_CLIENT = """
import json, logging, sys, ray
from timetier.actors.runtime import ray_internals

with ray_internals.without_cluster_warnings():
    ray.init(sys.argv[1], log_to_driver=False)
assert isinstance(ray.util.client.logsclient.logger.handlers[0], logging.NullHandler)
assert ray_internals.uses_client() and not ray_internals.has_lost_client()
assert ray_internals.client_address() == sys.argv[1]
handle = ray.get_actor("node", namespace=sys.argv[2])
del type(handle)._init_class_info  # it runs the task that lists the methods
print(json.dumps(ray.get(ray_internals.ClientHandle(handle).facts.remote())))
ray_internals.connection_identity().is_connected = lambda: False
assert ray_internals.has_lost_client()
"""


@pytest.mark.full
def test_ray_client_is_recognised_and_calls_without_a_task(
    actor: Any, local_ray: local.LocalRay, namespace: str
) -> None:
    assert run(OVER_RAY_CLIENT, local_ray.client_address, namespace)["actor_id"] == actor._actor_id.hex()


# ---------------------------------------------------------------- actors and jobs


def test_the_tables_tell_of_an_actor_and_its_end(actor: Any, namespace: str) -> None:
    machine = ray.get_runtime_context().get_node_id()
    worker = Worker(bytes.fromhex(ray.get(actor.facts.remote(), timeout=WAIT_S)["worker"]), machine)
    (born,) = ray_internals.named_actors(namespace, "ALIVE")
    assert (born.name, born.worker.node_id, born.restarts, born.previous) == ("node", machine, 0, None)
    assert ray_internals.worker_end(worker) is None
    ray.kill(actor)
    until(lambda: ray_internals.worker_end(worker))
    end = ray_internals.worker_end(worker)
    assert end and end.kind.startswith("INTENDED_") and end.detail and end.at_ms


JOB = """
import pathlib, sys, time
from timetier.actors.runtime.ray_internals import own_submission_id
pathlib.Path(sys.argv[1], str(own_submission_id())).touch()
time.sleep(600)
"""


def test_a_job_knows_its_id_and_is_listed_while_it_runs(
    ray_session: None, local_ray: local.LocalRay, namespace: str, tmp_path: Path
) -> None:
    assert ray_internals.dashboard_address() == f"127.0.0.1:{local_ray.dashboard_port}"
    job = start_program([sys.executable, "-c", JOB, str(tmp_path)], namespace, run=namespace)
    try:
        until(lambda: list(tmp_path.iterdir()))
        assert [path.name for path in tmp_path.iterdir()] == [namespace]
        assert namespace in ray_internals.running_jobs()
    finally:
        job.stop()
    until(lambda: namespace not in ray_internals.running_jobs())
