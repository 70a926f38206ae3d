"""The gateways of a real cluster through their life: a taken port, a crash, scaling, changes, the end."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from on_ray.gateway_calls import ITEMS, assert_serves, new_token
from support.statuses import actor_status, assert_has_type, said
from support.waiting import TIMEOUT_S, until
from timetier.actors.control.gateways import start_gateways
from timetier.actors.control.launch import start_cluster, stop_cluster
from timetier.actors.lifecycle.node_lifecycle import remove_surplus
from timetier.actors.monitoring.cluster_metrics import ClusterMetrics
from timetier.actors.monitoring.status import assess, cluster_status
from timetier.actors.router.stub import RouterStub
from timetier.actors.runtime.local_ray import LocalRay
from timetier.actors.runtime.names import ACTOR_NAMES, gateway_name, place_of_gateway
from timetier.cluster.base.status.cluster import ClusterStatus
from timetier.cluster.base.status.gateways import GatewayStatus
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.infra.transports.direct import DirectTransport, host_id
from timetier.cluster.model.config.model import Config, GatewayConfig
from timetier.cluster.model.messages import Ping
from timetier.cluster.operations.dashboard import pages
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.jobs.commands.status import status_text

NAMESPACE = "test-gateways"


class Cluster(NamedTuple):
    folder: Path
    port: int
    token: str
    address: str

    def run(self, *arguments: str, status: int = 0) -> str:
        """Run a command; return its output, or else its error."""
        options = ["--address", self.address, "--namespace", NAMESPACE, "--data-dir", "data"]
        out, err = io.StringIO(), io.StringIO()
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err), contextlib.chdir(self.folder):
            found = run_command(commands, [*arguments, *options])
        assert found == status, out.getvalue() + err.getvalue()
        return out.getvalue() or err.getvalue()

    def restart_with(self, *, status: int = 0, **keys: Any) -> str:
        values = yaml.safe_load(self.run("config", "show"))
        (self.folder / "edited.yaml").write_text(yaml.safe_dump(values | {"gateway": values["gateway"] | keys}))
        return self.run("restart", "--config", "edited.yaml", "--json", status=status)

    @contextlib.contextmanager
    def write_under_way(self) -> Iterator[socket.socket]:
        """Yield a connection to the first gateway whose request lacks its last byte."""
        with socket.create_connection(("127.0.0.1", self.port), timeout=300) as connection:
            head = f"POST {ITEMS} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {self.token}\r\nContent-Length: 2"
            connection.sendall(f"{head}\r\n\r\no".encode())
            until(lambda: gateways()[0]["figures"]["in_flight"], "the request has arrived")
            yield connection


def gateways() -> list[GatewayStatus]:
    return cluster_status(NAMESPACE)["gateways"]


@contextlib.contextmanager
def nodes_full_of_clients() -> Iterator[None]:
    async def fill() -> None:
        topology = await RouterStub(NAMESPACE).topology()
        for node in topology.addresses:
            with pytest.raises(CallError, match="max_connections"):
                for _ in range(17):
                    client = DirectTransport(
                        bytes.fromhex(topology.secret), host_id=host_id(), connect_timeout_s=TIMEOUT_S
                    )
                    stack.push_async_callback(client.close)
                    client.is_reserved = False
                    client.update(topology.addresses)
                    await client.call(node, Ping(), TIMEOUT_S)

    stack = contextlib.AsyncExitStack()
    with asyncio.Runner() as runner:
        try:
            runner.run(fill())
            yield
        finally:
            runner.run(stack.aclose())


def is_free(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False


@pytest.fixture(scope="module")
def cluster(ray_session: None, local_ray: LocalRay, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("gateways")
    # Below the ports that the kernel hands out, and above those of Ray.
    port = next(at for at in range(30_000 + os.getpid() % 1_000 * 2, 32_700, 2) if is_free(at) and is_free(at + 1))
    small = {"buckets": 64, "storage": {"replicas": 1}, "cold": {"replicas": 1}, "default_table": {}}
    values = {"namespace": NAMESPACE, "data_dir": folder / "data", "gateway": {"port": port}}
    values["network"] = {"max_connections": 16}
    try:
        assert start_cluster(Config.model_validate(small | values))["gateways"] == []
        yield Cluster(folder, port, new_token(NAMESPACE), local_ray.address)
    finally:
        stop_cluster(NAMESPACE)


def test_a_taken_port_is_one_alarm_and_is_not_shared(cluster: Cluster) -> None:
    with socket.create_server(("127.0.0.1", cluster.port), reuse_port=True):
        start_gateways(NAMESPACE)
        found = json.loads(cluster.run("status", "--json"))
    (alarm,) = found["alarms"]
    assert alarm["actor"] == "gateway-0"
    assert f"port {cluster.port} of 127.0.0.1: another program or gateway has that port" in alarm["alarm"]
    (gateway,) = start_gateways(NAMESPACE)
    assert gateway["url"] == f"http://127.0.0.1:{cluster.port}"
    assert f"gateway-0: {gateway['url']}" in cluster.run("status")
    assert f"serves at {gateway['url']}" in until(lambda: "serves" in (log := cluster.run("logs", "gateway")) and log)


def test_ray_restarts_it_on_its_port_and_it_follows_a_new_secret(cluster: Cluster) -> None:
    (before,) = start_gateways(NAMESPACE)
    with nodes_full_of_clients():
        os.kill(before["pid"], signal.SIGKILL)
        until(lambda: (now := gateways()[0])["state"] == "serving" and now["pid"] != before["pid"], "it is back")
        assert_serves(before["url"], cluster.token)
    assert "gateway-0 was restarted once" in cluster.run("status")
    assert_has_type(json.loads(cluster.run("status", "--json")), ClusterStatus)
    cluster.run("config", "rotate-secret")
    assert_serves(before["url"], cluster.token)


@pytest.mark.full
def test_the_hook_of_a_pod_waits_while_sigterm_drains_and_ray_starts_it_again(cluster: Cluster) -> None:
    manifest = next(yaml.safe_load_all((Path(__file__).parents[3] / "configs/kuberay.yaml").read_text()))
    (container,) = manifest["spec"]["workerGroupSpecs"][0]["template"]["spec"]["containers"]
    *shell, line = container["lifecycle"]["preStop"]["exec"]["command"]
    data = cluster.folder / "data"
    hook = [*shell, f'sleep() {{ :; }}; python() {{ "{sys.executable}" "$@"; }}; ']
    hook[-1] += line.replace("/var/lib/timetier", str(data))
    (before,) = start_gateways(NAMESPACE)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        (data / "gateways/gateway-7.pid").write_text(f"{other.pid} in an earlier Pod")
        with cluster.write_under_way() as connection, subprocess.Popen(hook) as running:
            until(lambda: is_free(cluster.port), "it takes no more connections")
            assert gateways()[0]["reason"] == "it got SIGTERM"
            assert running.poll() is None
            connection.sendall(b"k")
            assert connection.recv(1_000).startswith(b"HTTP/1.1 200")
        assert running.returncode == 0
        assert "stopped: it got SIGTERM" in (data / "logs/gateway-0.log").read_text()
        assert other.poll() is None
    until(lambda: (now := gateways()[0])["state"] == "serving" and now["pid"] != before["pid"], "it is back")
    assert_serves(before["url"], cluster.token)


def test_further_ones_take_the_next_ports_and_are_removed_again(cluster: Cluster) -> None:
    start_gateways(NAMESPACE)
    found = json.loads(cluster.run("scale", "--gateways", "2", "--json"))
    assert found["added"] == ["gateway-1"]
    assert_serves(f"http://127.0.0.1:{cluster.port + 1}", cluster.token)
    assert yaml.safe_load(cluster.run("config", "show"))["gateway"]["count"] == 2
    assert remove_surplus(NAMESPACE) == []
    assert "removed: gateway-1" in cluster.run("scale", "--gateways", "1")
    assert is_free(cluster.port + 1)


def test_a_change_of_its_keys_restarts_nothing_else_and_bad_certificates_not_even_that(cluster: Cluster) -> None:
    (before,) = start_gateways(NAMESPACE)
    error = cluster.restart_with(tls_cert="missing.pem", tls_key="missing.pem", status=1)
    assert "nothing was changed or restarted: gateway-0" in error
    assert gateways()[0]["pid"] == before["pid"]
    found = json.loads(cluster.restart_with(max_connections=99))
    assert found == {"restarted": ["gateway-0"], "changed": ["gateway.max_connections"], "older": []}
    assert gateways()[0]["config"] != before["config"]
    assert_serves(before["url"], cluster.token)


def test_a_write_under_way_is_finished_before_the_cluster_ends(cluster: Cluster) -> None:
    start_gateways(NAMESPACE)
    with cluster.write_under_way() as connection, ThreadPoolExecutor() as pool:
        stopped = pool.submit(stop_cluster, NAMESPACE)
        until(lambda: is_free(cluster.port), "it takes no more connections")
        connection.sendall(b"k")
        assert connection.recv(1_000).startswith(b"HTTP/1.1 20")
        assert "gateway-0" in stopped.result()


def test_the_number_is_kept_until_the_configured_one_changes(tmp_path: Path) -> None:
    config = Config(namespace="ns", data_dir=tmp_path, buckets=64)
    RouterState.open(tmp_path, "ns", config).scaling.set_gateways(0)
    assert RouterState.open(tmp_path, "ns", config.model_copy(update={"erase_within": 99.0})).scaling.gateways == 0
    assert (
        RouterState.open(tmp_path, "ns", config.model_copy(update={"gateway": GatewayConfig(count=3)})).scaling.gateways
        == 3
    )


@pytest.mark.parametrize("zone", ["", "a", "eu-west-1", "0", "Room_1.b"])
def test_a_name_tells_zone_and_number(zone: str) -> None:
    assert ACTOR_NAMES.fullmatch(gateway_name(zone, 12))
    assert place_of_gateway(gateway_name(zone, 12)) == (zone, 12)


def test_status_metrics_and_pages_show_each_and_only_one_in_trouble_is_an_alarm() -> None:
    listed: list[GatewayStatus] = [
        actor_status("gateway-a-0", url="https://a:1", figures={"connections": 3, "streams": 2}),
        {"node": "gateway-b-0", "state": "away", "reason": "no machine"},
        {"node": "gateway-c-0", "state": "starting", "reason": "starting"},
    ]
    nodes = [actor_status("storage-0-0", "voting")]
    found = assess(actor_status("router"), nodes, None, None, listed)
    assert (found["state"], said(found["alarms"])) == ("serving", [("gateway-b-0", "away: no machine")])
    assert "the node follows by itself" in status_text(found)
    assert "https://a:1" in pages.nodes(found, {}, {}, {})["nodes"][2]["doing"]
    metrics = ClusterMetrics()
    metrics.set_status(found, {"state": "none"}, {"state": "none"})
    assert ({"kind": "gateway"}, 1) in metrics.values["alarms"]
    assert [value for tags, value in metrics.values["serves"] if tags["tier"] == "gateway"] == [1, 0, 0]
