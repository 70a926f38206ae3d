"""Several zones on one machine: a Ray head and one raylet per zone, each of which can lose power and be restarted.

    with RayZones(tmp_path) as zones:             # a head without a zone, and zones a, b, c
        with ZoneDriver(zones) as driver:         # a process that is connected to this Ray
            driver.call(start_cluster, config)
        zones.kill("b")                           # kill -9 the raylet of b and all that it has started
        zones.start("b")                          # the machine is switched on again

A zone is a *machine* with its own address (of 127.0.0.0/8, or one of `addresses`), its own temporary folders and the
label `zone=NAME`. With network namespaces, pass `addresses` and `wrap`; then a zone can also be partitioned. The head
can be killed and started, too, if its control store is durable.

Processes are identified by their session and by the TMPDIR that only their zone has, so no other process is ever ended.
If this process is killed itself, a watchdog ends them. This module does not import Ray at its top: Ray reads its
settings once, see `RayZones.use`.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import secrets  # noqa: TID251 (for the token of a real Ray)
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from timetier.actors.runtime.ports import free_ports
from timetier.actors.runtime.processes import process_family, send_signal, start_time, wait_for_exit

from .worker_starts import with_forked_workers

R = TypeVar("R")

HEAD = "head"
_STARTED = "Ray runtime started."
_ATTEMPTS = 5  # to start the Ray of a machine
_START_S = 600.0  # it takes seconds on an idle machine
_END_S = 120.0
_WAIT = threading.Event()  # never set: its `wait` is the pause between two polls
_AGENT_PORTS = ("dashboard-agent-listen", "dashboard-agent-grpc", "runtime-env-agent", "metrics-export")
_REPORTED_PORTS = ("metrics_agent", "dashboard_agent_listen", "runtime_env_agent")  # the agents write a file for each

Wrap = Callable[[str, list[str]], list[str]]
"""Returns the command that runs a given one within the machine of a zone: (zone, command) -> command."""


class RayZones:
    """A Ray cluster of a head and some zones. Use as a context manager; its exit ends all processes of the cluster.

    `folder`: for tokens and logs. `zones`: their names. `addresses`: IP address of each zone and of "head". `wrap`: see
    `Wrap`; not used for the head. `labels`: further labels of a zone's Ray node; a `zone` among them replaces its name
    there, for several machines in one zone. `num_cpus`: of each. `health_check_s`: interval of Ray's health checks
    (Ray's own default: 3 s); a node is declared dead after five failures, and has ten seconds to answer each check.
    `durable_head`: with the fault tolerance that `docs/guide/machines.md` sets up.
    """

    def __init__(
        self,
        folder: Path,
        zones: Iterable[str] = ("a", "b", "c"),
        *,
        addresses: Mapping[str, str] | None = None,
        wrap: Wrap | None = None,
        labels: Mapping[str, Mapping[str, str]] | None = None,
        num_cpus: int = 1,
        health_check_s: float = 1.0,
        durable_head: bool = False,
    ) -> None:
        self.folder = folder.absolute()
        self.zones = list(zones)
        self.address = ""
        """For `ray.init`; empty until the head runs."""
        usual = {name: f"127.0.0.{number}" for number, name in enumerate([HEAD, *self.zones], start=1)}
        self.addresses = dict(addresses or usual)
        self._wrap = wrap or (lambda zone, command: command)
        self._labels = {zone: {"zone": zone, **(labels or {}).get(zone, {})} for zone in self.zones}
        self._num_cpus = num_cpus
        self._health_check_s = health_check_s
        durable = {
            "RAY_gcs_storage": "rocksdb",
            "RAY_gcs_storage_path": str(self.folder / "gcs"),
            "RAY_gcs_rpc_server_reconnect_timeout_s": "86400",
        }
        self._settings = durable if durable_head else {}
        self._temp = Path(tempfile.mkdtemp(prefix="tz", dir="/tmp"))  # short, since the path of a socket is limited
        self._leaders: dict[str, tuple[int, str]] = {}  # of each started machine: pid, start time
        self._watcher: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            (self.folder / "token").write_text(secrets.token_hex(32))
            self._watcher = subprocess.Popen(
                [sys.executable, "-m", "on_ray.ray_zones", str(self._temp)],
                cwd=Path(__file__).parents[1],
                stdin=subprocess.PIPE,
                start_new_session=True,
            )
            self._start_head()
            for zone in self.zones:
                self.start(zone)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End all processes immediately."""
        for machine in [*self.zones, HEAD]:
            if machine in self._leaders:
                if not self._has_raylet(machine):  # its logs are about to go
                    warnings.warn(f"{machine} has lost its raylet: {self._fatal_lines(machine)}", stacklevel=2)
                self.kill(machine)
        if self._watcher is not None:
            self._watcher.communicate(timeout=_END_S)  # finds nothing left to end
        shutil.rmtree(self._temp, ignore_errors=True)  # only sockets and logs

    # ------------------------------------------------------------ zones

    def kill(self, zone: str) -> dict[int, str]:
        """Cut the power of a zone: kill -9 its raylet and all that it has started. Return the ended processes.

        Raises AssertionError if some are left.
        """
        ended: dict[int, str] = {}
        deadline = time.monotonic() + _END_S
        while found := self.processes(zone):
            assert time.monotonic() < deadline, f"processes of {zone} do not end: {found}"
            send_signal(found, signal.SIGSTOP)  # so that none of them can react to the end of another
            send_signal(found, signal.SIGKILL)
            wait_for_exit(found, 1.0)
            ended.update(found)
        self._leaders.pop(zone, None)
        return ended

    def start(self, zone: str) -> None:
        """Restart a killed zone with the same address, labels and data, and a new raylet; return once it has joined.

        Raises AssertionError with the end of its log if it does not join.
        """
        assert zone not in self._leaders, f"zone {zone} runs"
        if zone == HEAD:
            self._start_head()
            return
        labels = ",".join(f"{name}={value}" for name, value in self._labels[zone].items())
        options = [f"--address={self.address}", f"--labels={labels}", f"--num-cpus={self._num_cpus}"]
        self._start_ray(zone, [*options, "--include-log-monitor=false"], self._wrap)

    @property
    def running(self) -> list[str]:
        """Zones that are started."""
        return [zone for zone in self.zones if zone in self._leaders]

    def processes(self, zone: str) -> dict[int, str]:
        """Return the running processes of a zone (or of "head"), actors included: pid and start time."""
        if zone not in self._leaders:
            return {}
        pid, since = self._leaders[zone]
        found = process_family(pid, since, f"TMPDIR={self._tmp_of(zone)}")
        return {**found, pid: since} if start_time(pid) == since else found

    def zone_of(self, pid: int) -> str | None:
        """Return the zone (or "head") in which a process runs, such as that of an actor."""
        return next((zone for zone in self._leaders if pid in self.processes(zone)), None)

    # ------------------------------------------------------------ being part of it

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables that a process needs, before it imports Ray, to connect to this Ray."""
        return {
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": str(self.folder / "token"),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ADDRESS": self.address,
            **self._settings,
        }

    def use(self) -> None:
        """Connect this process, which has not imported Ray, to this Ray; `connect_ray()` then finds it."""
        assert "ray" not in sys.modules, "Ray reads its settings at its import: use a ZoneDriver"
        os.environ.pop("RAY_AUTH_TOKEN", None)
        os.environ.update(self.environment)

    def run(self, arguments: list[str], timeout_s: float = 600.0) -> subprocess.CompletedProcess[str]:
        """Run `timetier ARGUMENTS` against this Ray."""
        return subprocess.run(
            [sys.executable, "-m", "timetier.jobs.command_line", *arguments],
            capture_output=True,
            text=True,
            timeout=timeout_s,
            env={**_own_environment(), **self.environment},
            cwd=self.folder,
            check=False,
        )

    # ------------------------------------------------------------ machinery

    def _start_head(self) -> None:
        self.address = self.address or f"{self.addresses[HEAD]}:{free_ports(1)[0]}"
        port = self.address.rpartition(":")[2]
        options = ["--head", "--bare", f"--port={port}", "--include-dashboard=false", "--num-cpus=1"]
        self._start_ray(HEAD, options, lambda zone, command: command)

    def _start_ray(self, machine: str, options: list[str], wrap: Wrap) -> None:
        for attempt in range(1, _ATTEMPTS + 1):
            log = self._spawn(machine, options, wrap)
            told = self._what_went_wrong(machine, log)
            if not told:
                return
            self.kill(machine)
            assert attempt < _ATTEMPTS, f"the Ray of {machine} does not start: {told}"

    def _what_went_wrong(self, machine: str, log: Path) -> str:
        """Wait until the Ray of a machine is ready. Return "", or the end of its log if it ended or timed out.

        On a busy machine Ray occasionally gives up by itself, half a minute after its start. And if an agent finds
        its port taken, the raylet ends after `ray start` has reported success, and that goes on running.
        """
        pid, since = self._leaders[machine]
        deadline = time.monotonic() + _START_S
        while _STARTED not in (text := log.read_text(errors="replace")) or not self._has_agents(machine):
            has_ended = start_time(pid) != since or (_STARTED in text and not self._has_raylet(machine))
            if has_ended or time.monotonic() > deadline:
                return f"{text[-1_000:]}{self._fatal_lines(machine)}" or "(nothing)"
            _WAIT.wait(0.2)
        return ""

    def _has_raylet(self, machine: str) -> bool:
        for pid in self.processes(machine):
            with contextlib.suppress(OSError):  # it has ended meanwhile
                if Path(f"/proc/{pid}/comm").read_bytes().strip() == b"raylet":
                    return True
        return False

    def _has_agents(self, machine: str) -> bool:
        return all(any((self._temp / machine).glob(f"r/session_2*/{name}_port_*")) for name in _REPORTED_PORTS)

    def _fatal_lines(self, machine: str) -> str:
        """Return what the raylet of a machine wrote before it aborted, as Ray itself repeats only the stack."""
        logs = (self._temp / machine).glob("r/session_2*/logs/raylet.*")
        lines = [line for log in logs for line in log.read_text(errors="replace").splitlines()]
        return "\n".join(line for line in lines if " C " in line[:60] or " E " in line[:60])[-2_000:]

    def _spawn(self, machine: str, options: list[str], wrap: Wrap) -> Path:
        temp = self._temp / machine
        shutil.rmtree(temp, ignore_errors=True)  # sockets of a killed raylet
        self._tmp_of(machine).mkdir(parents=True)
        command = [
            *(sys.executable, "-m", "timetier.actors.ray_head", "start", "--block", "--disable-usage-stats"),
            *options,
            f"--temp-dir={temp / 'r'}",
            f"--node-ip-address={self.addresses[machine]}",
            # Given, since a raylet aborts if its agents take more than 15 s to choose theirs.
            *(f"--{name}-port={port}" for name, port in zip(_AGENT_PORTS, free_ports(4), strict=True)),
            "--min-worker-port=0",
            "--max-worker-port=0",
            f"--object-store-memory={100 << 20}",
        ]
        # Each start has its own log, which is polled for the line that Ray prints when it is ready.
        log_path = self.folder / f"ray-{machine}-{len(list(self.folder.glob(f'ray-{machine}-*.log')))}.log"
        environment = {
            **{name: value for name, value in self.environment.items() if name != "RAY_ADDRESS"},
            "TMPDIR": str(self._tmp_of(machine)),
            "RAY_event_stats": "0",  # as `timetier up` sets it, to save CPU
            "TESTS_LEAN_RAY": "1",  # see `support/ray_savings.py`
            "SPT_NOENV": "1",  # else Ray overwrites the environment that identifies its processes
            "RAY_health_check_period_ms": str(int(self._health_check_s * 1_000)),
        }
        with log_path.open("wb") as log:
            process = subprocess.Popen(
                wrap(machine, command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                cwd=self.folder,
                env=with_forked_workers({**_own_environment(), **environment}),
            )
        self._leaders[machine] = (process.pid, start_time(process.pid))
        return log_path

    def _tmp_of(self, machine: str) -> Path:
        return self._temp / machine / "t"


class ZoneDriver:
    """A process that is connected to the Ray of some zones, and calls functions there.

    For tests, whose own process is connected to another Ray. A function must be importable, as those of modules are.
    """

    def __init__(self, zones: RayZones) -> None:
        self._pool = ProcessPoolExecutor(
            max_workers=1,
            mp_context=multiprocessing.get_context("spawn"),
            initializer=_enter,
            initargs=(zones.environment,),
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        processes = list((self._pool._processes or {}).values())
        self._pool.shutdown(wait=False, cancel_futures=True)
        for process in processes:
            process.kill()  # it may hang in a call
            process.join(_END_S)

    def call(self, work: Callable[..., R], *arguments: Any, timeout_s: float = 600.0, **options: Any) -> R:
        """Return the result of `work(*arguments, **options)` in that process. Raises its errors, and TimeoutError."""
        return self._pool.submit(work, *arguments, **options).result(timeout_s)


def _enter(environment: dict[str, str]) -> None:
    os.environ.pop("RAY_AUTH_TOKEN", None)
    os.environ.update(environment)
    from timetier.actors.runtime.ray_session import connect_ray

    connect_ray()


def _own_environment() -> dict[str, str]:
    """Return the environment of this process, without variables that refer to another Ray."""
    return {k: v for k, v in os.environ.items() if k not in {"RAY_ADDRESS", "RAY_AUTH_TOKEN"}}


def _watch(temp: Path) -> None:
    """Wait until the parent is gone, then end every process whose TMPDIR lies in `temp`, and remove that folder."""
    sys.stdin.buffer.read()
    wanted = f"TMPDIR={temp}/".encode()
    deadline = time.monotonic() + _END_S
    while (found := _with_environment(wanted)) and time.monotonic() < deadline:
        send_signal(found, signal.SIGKILL)
        wait_for_exit(found, 1.0)
    shutil.rmtree(temp, ignore_errors=True)


def _with_environment(start: bytes) -> dict[int, str]:
    """Return running processes with a variable whose `NAME=value` begins like this: pid and start time."""
    found: dict[int, str] = {}
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):  # it has ended, or belongs to another user
            if any(variable.startswith(start) for variable in path.read_bytes().split(b"\0")):
                found[int(path.parent.name)] = start_time(int(path.parent.name))
    return {pid: since for pid, since in found.items() if since and pid != os.getpid()}


if __name__ == "__main__":
    _watch(Path(sys.argv[1]))
