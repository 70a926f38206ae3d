"""A program with a Ray of its own, and one whose Ray has ended, use a cluster like any other."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest
import ray
from timetier import InvalidRequest, Unavailable, connect
from timetier.actors.client.cluster_search import find_cluster
from timetier.actors.runtime import ray_session as connecting
from timetier.actors.runtime.local_ray import LocalRay, find_local_ray, start_local_ray, stop_local_ray
from timetier.actors.runtime.processes import process_family, wait_for_exit
from timetier.actors.runtime.ray_session import RayLocation, get_actor, locate_ray, ray_location
from timetier.cluster.base.support.per_process import PerProcess

PROGRAM_S = 600


class OtherRay:
    """In the place of relays: another Ray, which runs the cluster of namespace `shop`."""

    def __init__(self) -> None:
        self.address = ""
        self.starts = 0
        self.works = False

    def __call__(self, address: str, settings: Mapping[str, str] | None) -> OtherRay:
        self.address, self.works = address, True
        self.starts += 1
        return self

    def get_actor(self, name: str, namespace: str) -> str:
        if namespace != "shop":
            raise ValueError(f"no actor {name}")
        return f"{name} at {self.address}"

    def close(self) -> None:
        self.works = False


@pytest.fixture
def other(ray_session: None, monkeypatch: pytest.MonkeyPatch) -> OtherRay:
    """This process is connected to a Ray, and knows of no other one."""
    found = OtherRay()
    monkeypatch.setattr(connecting, "Relay", found)
    monkeypatch.setattr(connecting, "_check_listening", lambda address: None)
    monkeypatch.setattr(connecting, "_state", PerProcess(connecting._ConnectionState))
    return found


def test_a_cluster_in_another_ray_is_used_beside_the_own_one(other: OtherRay, local_ray: LocalRay) -> None:
    find_cluster(RayLocation("10.0.0.9:1"), "shop")
    assert get_actor("router", "shop") == "router at 10.0.0.9:1"
    assert ray_location("shop").address == "10.0.0.9:1"
    assert ray_location("another").address == ray.get_runtime_context().gcs_address == local_ray.address
    find_cluster(None, "shop")
    assert other.starts == 1, "all connections share a helper process"
    other.works = False
    assert get_actor("router", "shop") == "router at 10.0.0.9:1"
    assert other.starts == 2, "it is started again"
    with pytest.raises(InvalidRequest, match="only one of that namespace"):
        find_cluster(RayLocation("10.0.0.8:2"), "shop")


def test_where_no_cluster_runs_the_error_names_the_ray(other: OtherRay, local_ray: LocalRay, namespace: str) -> None:
    with pytest.raises(Unavailable, match=f"namespace '{namespace}' of the Ray at {local_ray.address}"):
        connect(namespace=namespace)
    with pytest.raises(Unavailable, match=r"of the Ray at 10\.0\.0\.9:1"):
        connect("10.0.0.9:1", namespace=namespace)
    assert not other.works, "the helper process is ended"


def test_a_program_whose_ray_has_ended_connects_again_as_before(
    other: OtherRay, local_ray: LocalRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    connecting.connect_ray(local_ray.address)
    for module in ("runtime.ray_session", "client.cluster_search"):
        monkeypatch.setattr(f"timetier.actors.{module}.has_lost_ray", lambda: True)
    for place in (RayLocation(local_ray.address), None, RayLocation(local_ray.address)):
        find_cluster(place, "shop")
        assert get_actor("router", "shop") == f"router at {local_ray.address}"
    assert other.starts == 1


def test_the_token_of_a_local_ray_is_used_for_its_addresses_only(local_ray: LocalRay, ray_folder: Path) -> None:
    for address in (local_ray.address, local_ray.client_address):
        assert dict(locate_ray(address, ray_folder).settings or ())["RAY_AUTH_TOKEN_PATH"] == f"{ray_folder}/ray/token"
    port = local_ray.client_port
    for address in (f"ray://192.0.2.77:{port}", f"ray://localhost:{port + 1}", f"localhost:{port}", "auto"):
        assert locate_ray(address, ray_folder).settings is None


SERVE = """
import os, ray
from timetier.actors.runtime.ray_session import connect_ray

class Router:
    def pid(self):
        return os.getpid()

connect_ray()
router = ray.remote(Router).options(name="router", namespace="shop", lifetime="detached", num_cpus=0).remote()
print(ray.get(router.pid.remote()))
"""
USE = """
import asyncio, sys
from timetier.actors.runtime.blocking_calls import ray_future
from timetier.actors.runtime import ray_session as connecting
from timetier.actors.client.cluster_search import find_cluster
from timetier.actors.runtime.ray_session import get_actor
from timetier.cluster.errors import Unavailable

async def pid():
    return await ray_future(get_actor("router", "shop").pid.remote, blocks=False)

reference = connecting.refcount().acquire()  # as a store does
find_cluster(None, "shop")
print(asyncio.run(pid()), flush=True)
for line in sys.stdin:
    try:
        print(asyncio.run(pid()), flush=True)
    except Unavailable:
        print("unavailable", flush=True)
connecting._state().borrowed.program_use.is_seen = False  # the calls above stand for those of a store
assert connecting.refcount().release(reference, leave=True)
connecting.refcount().disconnect_if_unused()
assert not connecting.is_connected()
"""


def kill_and_clean_up(head: LocalRay, data_dir: Path) -> None:
    """kill -9 of the head alone: what it leaves is ended with its folder."""

    def living() -> dict[int, str]:
        return process_family(head.pid, head.started, f"TMPDIR={head.temp_dir}/t")

    assert len(living()) > 3
    os.kill(head.pid, signal.SIGKILL)
    assert wait_for_exit({head.pid: head.started}, 30)
    assert find_local_ray(data_dir) is None
    assert living(), "its processes outlive it"
    assert not stop_local_ray(data_dir)
    assert living() == {}
    assert not Path(head.temp_dir).exists()
    assert not (data_dir / "ray" / "head.json").exists()


@pytest.mark.own_ray
@pytest.mark.full
@pytest.mark.usefixtures("lean_ray")
def test_a_program_outlives_its_killed_ray_of_which_nothing_is_left_and_finds_the_next_one(tmp_path: Path) -> None:
    """A new local Ray has other ports."""
    unset = ("RAY_ADDRESS", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN_PATH")
    environment = {name: value for name, value in os.environ.items() if name not in unset}
    environment["TIMETIER_DATA"] = str(tmp_path)

    def serve() -> tuple[LocalRay, str]:
        head = start_local_ray(tmp_path, num_cpus=1)
        done = subprocess.run(
            [sys.executable, "-c", SERVE],
            env=environment,
            capture_output=True,
            text=True,
            timeout=PROGRAM_S,
            check=True,
        )
        return head, done.stdout

    try:
        head, first = serve()
        with subprocess.Popen(
            [sys.executable, "-c", USE], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as program:
            assert program.stdin is not None
            assert program.stdout is not None

            answers = program.stdout

            def ask() -> str:
                print(file=program.stdin, flush=True)
                return answers.readline()

            assert answers.readline() == ask() == first
            kill_and_clean_up(head, tmp_path)
            assert ask() == "unavailable\n"
            _, second = serve()
            assert ask() == second != first
            program.stdin.close()
            assert program.wait(PROGRAM_S) == 0
    finally:
        stop_local_ray(tmp_path)
