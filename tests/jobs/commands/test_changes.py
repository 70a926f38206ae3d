"""`timetier config` and `timetier restart` on a real cluster with TLS, beside a client."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from servers.tls_files import NAMED_PEM, TLS_PEM
from support.waiting import until
from timetier.actors.client.connection import connect_async
from timetier.actors.control.change_lock import change_lock
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.control.restart import restart_cluster
from timetier.actors.lifecycle.actor_calls import call_actor, current_topology, running_router
from timetier.actors.monitoring.status import cluster_status
from timetier.cluster.errors import ConfigError
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.infra.transports.direct import DirectTransport, host_id
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.model.messages import Ping
from timetier.cluster.model.placement.topology import Topology
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

from ...helpers.on_ray.background_load import BackgroundLoad

pytestmark = pytest.mark.full  # its tests share a cluster

NAMESPACE = "test-changes"


class Traffic(BackgroundLoad):
    """Writes, reads each item back, and sees it in a watch. `config`: the client's at the end."""

    def __init__(self, owner: str) -> None:
        super().__init__()
        self.config = Config()
        self._owner = owner

    async def work(self) -> None:
        async with await connect_async(namespace=NAMESPACE) as store:
            table = store.table("moments")
            async with table.watch(self._owner, after=0) as changes:
                self.began.set()
                at = 0
                while not self.ended.is_set():
                    at += 1
                    try:
                        await table.put(self._owner, at, b"v")
                        assert await table.get(self._owner, at) is not None
                        await anext(changes)
                    except Exception as error:
                        self.failed.append(error)
                    await asyncio.sleep(0.02)
            self.config = store.config


@pytest.fixture(scope="module")
def folder(ray_session: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    made = tmp_path_factory.mktemp("changes")
    (made / "tls.pem").write_text(TLS_PEM)
    values = {
        "namespace": NAMESPACE,
        "data_dir": made / "data",
        "buckets": 64,
        "default_table": {},
        "backup": {"uri": "s3://KEY:hush-hush@bucket/folder?endpoint_override=127.0.0.1:9", "every": "1y"},
        "network": dict.fromkeys(("tls_cert", "tls_key", "tls_ca"), made / "tls.pem"),
    }
    try:
        start_cluster(Config.model_validate(values))
        with contextlib.chdir(made):  # commands change the working directory
            yield made
    finally:
        stop_cluster(NAMESPACE)


def run(*arguments: str) -> tuple[int, str]:
    """Run a command; return its exit status, and its output or else its error."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err), contextlib.chdir(Path.cwd()):
        status = run_command(commands, [*arguments, "--namespace", NAMESPACE, "--data-dir", "data"])
    return status, err.getvalue() if status else out.getvalue()


def edited(folder: Path, **sections: dict[str, Any]) -> Path:
    """Return a file with the output of `config show`, and these changes."""
    values = yaml.safe_load(run("config", "show")[1])
    file = folder / "edited.yaml"
    file.write_text(yaml.safe_dump(values | {name: values[name] | keys for name, keys in sections.items()}))
    return file


def nodes(field: str) -> dict[str, Any]:
    return {node["node"]: node.get(field) for node in cluster_status(NAMESPACE)["nodes"]}


def opened_by(topology: Topology, secret: str) -> list[str]:
    """Return the nodes that accept a secret."""

    async def ask() -> list[str]:
        transport = DirectTransport(bytes.fromhex(secret), host_id=host_id())
        transport.update(topology.addresses)
        found = []
        for name in topology.node_names():
            with contextlib.suppress(CallError):
                await transport.call(name, Ping(), 30)
                found.append(name)
        await transport.close()
        return found

    return asyncio.run(ask())


def test_what_is_shown_is_taken_back_and_up_names_the_keys_that_differ(folder: Path) -> None:
    call_actor(running_router(NAMESPACE), "set_table", "notes", {"keep_last": 7}, True)
    text, as_json = run("config", "show")[1], run("config", "show", "--json")[1]
    assert "hush-hush" not in text + as_json
    assert yaml.safe_load(text)["tables"]["notes"]["keep_last"] == 7
    assert json.loads(as_json)["older"] == []
    assert start_cluster(load_config(edited(folder)))["state"] == "serving"
    with pytest.raises(ConfigError, match=r"cache\.budget_mb.*timetier restart --config"):
        start_cluster(load_config(edited(folder, cache={"budget_mb": 32})))


def test_what_cannot_work_is_refused_before_the_first_node_goes(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = nodes("pid")
    assert "cold.replicas = 1" in run("restart", "--config", str(edited(folder, cold={"replicas": 1})))[1]
    assert "no node 'cold-9-9'" in run("restart", "cold-9-9")[1]
    for unusable in ("no certificate", NAMED_PEM):
        (folder / "tls.pem").write_text(unusable)
        status, error = run("restart")
        (folder / "tls.pem").write_text(TLS_PEM)
        assert status == 1
        assert "network.tls_cert" in error
    monkeypatch.setattr("timetier.actors.control.change_lock.MAX_WAIT_S", 0.0)
    with change_lock(NAMESPACE):
        assert "another `timetier restart`" in run("restart")[1]
    assert nodes("pid") == before


def test_an_interrupted_restart_is_finished_by_the_next_and_no_call_fails(folder: Path) -> None:
    before = nodes("pid")
    changes: dict[str, Any] = {"cache": {"budget_mb": 32}, "client": {"timeout_s": 6}, "sink": {"every": "2d"}}
    file = edited(folder, **changes)

    def interrupt(text: str) -> None:
        if text.startswith("restarting cold-0-1"):
            raise KeyboardInterrupt

    with Traffic("restart") as traffic:
        with pytest.raises(KeyboardInterrupt):
            restart_cluster(NAMESPACE, config=load_config(file), tell=interrupt)
        left = ["cold-0-1", "cold-0-2", "storage-0-0", "storage-0-1", "storage-0-2"]
        assert f"older configuration, until `timetier restart`: {', '.join(left)}\n" in run("config", "show")[1]
        status, output = run("restart", "--config", str(file), "--json")
    assert status == 0, output
    found = json.loads(output)
    found["restarted"].sort()  # a node that its peers have to wait for goes before them
    assert found == {"restarted": left, "changed": [], "older": []}
    assert traffic.failed == []
    assert traffic.config.client.timeout_s == 6
    assert "hush-hush" in str(traffic.config.backup.uri)
    assert all(pid != before[name] for name, pid in nodes("pid").items())
    assert cluster_status(NAMESPACE)["router"]["sink"]["schedule"] == "every 2d"


def test_a_configuration_that_fails_stops_at_the_first_node_and_is_undone(folder: Path) -> None:
    before, shown = nodes("pid"), run("config", "show")[1]
    file = edited(folder, storage={"disk_reserve_mb": 1 << 30})
    status, error = run("restart", "storage-0-1", "storage-0-2", "--config", str(file))
    assert status == 1
    assert "--undo`: storage-0-1 " in error
    assert [name for name, pid in nodes("pid").items() if pid != before[name]] == ["storage-0-1"]
    status, output = run("restart", "--undo", "--json")
    assert json.loads(output) == {"restarted": ["storage-0-1"], "changed": ["storage.disk_reserve_mb"], "older": []}
    assert run("config", "show")[1] == shown


@contextlib.contextmanager
def slow_flushes(pid: int, seconds: int) -> Iterator[None]:
    rules = ["-e", "trace=fdatasync", "-e", f"inject=fdatasync:delay_enter={seconds * 1_000_000}"]
    with subprocess.Popen(["strace", "-f", "-qq", "-o", os.devnull, *rules, "-p", str(pid)]) as tracer:
        try:
            yield
        finally:
            tracer.kill()


def test_idle_disks_that_are_slow_or_hang_are_named_and_a_healthy_peer_goes_only_by_force(folder: Path) -> None:
    def is_named(text: str) -> bool:
        return any(f"the disk of {folder}/data/{text}" in one["alarm"] for one in cluster_status(NAMESPACE)["alarms"])

    before = nodes("pid")
    with slow_flushes(before["storage-0-1"], 1), slow_flushes(before["cold-0-1"], 1_000):
        until(lambda: nodes("state")["cold-0-1"] == "stalled", "the hang is found")
        until(lambda: is_named("storage-0-1") and is_named("cold-0-1"), "both are named")
        assert "needs storage-0-1, which is slow" in run("restart", "storage-0-0", "--timeout", "3")[1]
        assert run("restart", "cold-0-0", "--force")[0] == 0
    assert [name for name, pid in nodes("pid").items() if pid != before[name]] == ["cold-0-0"]
    until(lambda: cluster_status(NAMESPACE)["state"] == "serving", "the disk goes on")


def test_a_rotation_survives_a_crash_and_a_silent_node_and_then_the_old_secret_opens_nothing(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    router = running_router(NAMESPACE)
    old = current_topology(router)
    assert opened_by(old, old.secret) == old.node_names()
    silent, in_force = nodes("pid")["cold-0-2"], nodes("config")
    monkeypatch.setattr("timetier.actors.monitoring.status.actor_statuses.__defaults__", (None, 2.0))
    monkeypatch.setattr("timetier.actors.control.rotation.CLIENTS_S", 1.0)  # the silent node's connections stay
    with Traffic("rotation") as traffic:
        call_actor(router, "rotate_secret", "")  # a rotation that got this far
        former_router = cluster_status(NAMESPACE)["router"]["pid"]
        os.kill(former_router, signal.SIGKILL)
        until(lambda: cluster_status(NAMESPACE)["router"].get("pid", former_router) != former_router, "it is back")
        until(lambda: cluster_status(NAMESPACE)["state"] == "serving", "it serves")
        os.kill(silent, signal.SIGSTOP)
        try:
            assert "cold-0-2" in run("config", "rotate-secret", "--timeout", "1")[1]
            assert "needs cold-0-2, which is unreachable" in run("restart", "cold-0-0", "--timeout", "1")[1]
            assert run("config", "rotate-secret", "--without", "cold-0-2")[0] == 0
        finally:
            monkeypatch.undo()
            os.kill(silent, signal.SIGKILL)
        until(lambda: cluster_status(NAMESPACE)["state"] == "serving", "the node is back")
    assert traffic.failed == []
    assert nodes("config") == in_force, "Ray has restarted a node and the Router, not with their first configuration"
    until(lambda: nodes("epoch")["cold-0-2"] == current_topology(router).epoch, "its address is known")
    new = current_topology(router)
    assert (new.digest_seed, new.other_secret) == (old.digest_seed, "")
    assert opened_by(new, old.secret) == []
    assert opened_by(new, new.secret) == new.node_names()
