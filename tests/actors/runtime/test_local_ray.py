"""A local Ray is found by its folder, and its processes by their environment.

That it leaves nothing when it is stopped is seen when all tests are over, see `conftest.py`; when it is killed, in
`test_own_ray.py`.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import sys
from pathlib import Path
from typing import Any

import pytest
from timetier.actors.runtime.local_ray import LocalRay, _child_environment, find_local_ray, start_local_ray
from timetier.actors.runtime.processes import become_session_leader, process_family


def living(head: LocalRay) -> dict[int, str]:
    return process_family(head.pid, head.started, f"TMPDIR={head.temp_dir}/t")


def test_a_ray_that_runs_is_found_and_not_started_again(local_ray: LocalRay, ray_folder: Path) -> None:
    assert start_local_ray(ray_folder) == find_local_ray(ray_folder) == local_ray


def test_an_actor_that_leads_a_session_is_still_found(local_ray: LocalRay, ray_session: None) -> None:
    import ray

    class Node:
        def pid(self) -> int:
            become_session_leader()
            return os.getpid()

    node: Any = ray.remote(num_cpus=0)(Node).remote()
    assert ray.get(node.pid.remote(), timeout=600) in living(local_ray)
    ray.kill(node)


def listeners(pid: int) -> set[tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]]:
    """Return the addresses and ports at which a process listens, from the kernel's tables."""
    own, found = set(), set()
    for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            own.add(str(descriptor.readlink()))
    for table in Path("/proc/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == "0A" and f"socket:[{row[9]}]" in own:
                host, port = row[1].split(":")
                words = [int(host[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(host), 8)]
                address = ipaddress.ip_address(b"".join(words))
                found.add((getattr(address, "ipv4_mapped", None) or address, int(port, 16)))
    return found


def test_it_listens_only_on_loopback_and_so_do_its_workers_and_drivers(local_ray: LocalRay, ray_session: None) -> None:
    import ray

    worker = ray.get(ray.remote(num_cpus=0)(lambda: os.getpid()).remote(), timeout=600)
    found = {pid: listeners(pid) for pid in (*living(local_ray), worker, os.getpid())}
    ports = {port for some in found.values() for _, port in some}
    assert found[worker] and ports >= {local_ray.client_port, int(local_ray.address.rpartition(":")[2])}
    wide = {(pid, one) for pid, some in found.items() for one in some if not one[0].is_loopback}
    assert not wide, [(Path(f"/proc/{pid}/cmdline").read_text()[:200], one) for pid, one in wide]


def test_a_process_that_dies_at_its_start_holds_up_others_for_less_than_a_minute_or_as_the_user_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "RAY_worker_register_timeout_seconds"
    monkeypatch.delenv(name, raising=False)
    assert int(_child_environment(tmp_path, "t")[name]) < 60
    monkeypatch.setenv(name, "300")
    assert _child_environment(tmp_path, "t")[name] == "300"
