"""Runs every command of `docs/guide/machines.md` on five machines that live in this one.

    python -m tests.machines                        (from the root of the repository; needs root, `ip` and `curl`)
    python -m tests.machines partition head-reboot  (the start, and only these events; see --help)

A machine has its own namespaces for network, processes and mounts, and reaches no other network. To switch it off, its
processes are killed while no packet leaves it. One client writes and reads in zone a throughout, and a second one in
the zone that is cut off. No call may fail while its client reaches a majority, and none may succeed while it does not.
Their history must be linearizable. Commands that install something are left out: the installed versions are used.

Progress goes to stderr, the figures of each event to stdout. The exit status is 1 if anything is wrong.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import itertools
import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Container, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar

import pyarrow.parquet as pq
import rocksdict
from timetier.actors.runtime.processes import send_signal, start_time, wait_for_exit
from timetier.cluster.infra.folders.folder_identity import IDENTITY_FILE, open_identity

from .chaos.faults import stop_signals
from .chaos.network import ZoneNetwork
from .chaos.report import missing_writes
from .chaos.workload import WRITE, Timing, has_gaps
from .helpers.on_ray.worker_starts import with_forked_workers
from .helpers.support.ray_savings import LEAN_RAY
from .simulation.histories.history import Operation, load_history
from .simulation.histories.linearizability import check_history

T = TypeVar("T")

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "docs" / "guide" / "machines.md"
_SECURITY = ROOT / "docs" / "reference" / "security.md"
_UPGRADES, _OUTAGE = ROOT / "docs" / "guide" / "upgrades.md", "An outage on several machines"
HEAD, ZONE_A, ZONE_B, ZONE_C = MACHINES = ("10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4")  # as the page calls them
WORKER = "10.0.0.5"  # of other people's jobs: it is in Ray only during one event
_ALL = (*MACHINES, WORKER)
_START = "Start a cluster"
_ON_THE_HEAD, _TAKE_OVER = "Keep the data on the head", "Where nodes run"
_PRODUCTION = "configs/production.yaml"
_TRIAL = "--namespace trial --data-dir ~/trial"
_INSTALLS = re.compile(r"^(sudo install|python3 -m venv|\S*pip install) ")
_SAMPLE, _EVERY = "jobs/commits.parquet", 8  # only each eighth row is loaded; the demo loads all
_COMMAND_S = 300.0
_STOP_S = 5.0  # between SIGTERM and SIGKILL
_ATTEMPTS = 5  # to start Ray, which gives up by itself on a busy machine
_EFFORT = 4_000_000  # of the checker
_WITHOUT_HEAD_S = 75.0  # longer than Ray waits for its head by default
_GOES_ON = 10  # writes by which the client shows that it works
_WAIT = threading.Event()  # never set: its `wait` is a pause

# `ray start` for small and slow machines without internet. With given ports the raylet does not wait for its agent, at
# most half a minute, to choose them.
_RAY = """#!/bin/sh
[ "$1" = start ] || exec {bin}/ray "$@"
[ "$2" != --head ] || set -- "$@" --include-dashboard=false --bare
exec {bin}/python -m timetier.actors.ray_head "$@" --temp-dir={here}/r --num-cpus=1 --object-store-memory=104857600 \\
  --disable-usage-stats --include-log-monitor=false --metrics-export-port=52363 --dashboard-agent-grpc-port=52364 \\
  --dashboard-agent-listen-port=52365 --runtime-env-agent-port=52366
"""
_INHERITED = ("PATH", "PYTHONPATH", "PYTHONPYCACHEPREFIX")
_TIMEOUTS = {
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "600",
    "RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT": "600",
    "RAY_NUM_REDIS_GET_RETRIES": "600",
    "RAY_agent_register_timeout_ms": "600000",
    "RAY_worker_register_timeout_seconds": "600",
}
# Ray gives up a silent machine after five checks: in half a minute with these, in a minute by default.
_HEALTH_CHECKS = {"RAY_health_check_period_ms": "2000", "RAY_health_check_timeout_ms": "4000"}
_SCP = """#!/bin/bash
target=${{@: -1}}
path=${{target#*:}}
exec cp "${{@:1:$#-1}}" "{folder}/${{target%%:*}}/${{path#{here}/}}"
"""


class Step(NamedTuple):
    """A command of the page. `section`: the heading above it."""

    section: str
    machines: tuple[str, ...]
    command: str


def steps(page: str) -> list[Step]:
    """Return the commands of a page, each with the machines that its comment names."""
    found: list[Step] = []
    for part in re.split(r"^## ", page, flags=re.MULTILINE)[1:]:
        section = part.partition("\n")[0]
        for block in re.findall(r"^```sh\n(.*?)^```", part, re.DOTALL | re.MULTILINE):
            for command in re.findall(r"^.*<<'END'\n(?:.*\n)*?END$|^.+$", block, re.MULTILINE):
                words, _, where = command.partition("  # on ")
                machines = MACHINES if where == "each machine" else (where or HEAD,)
                found.append(Step(section, machines, words.rstrip()))
    return found


def certificate_step() -> Step:
    """Return the commands to which the page refers for its certificate."""
    (recipe,) = re.findall(r"```sh\n(umask 077\nopenssl.*?)```", _SECURITY.read_text(), re.DOTALL)
    return Step(_START, (HEAD,), f"(cd /opt/timetier && sh -e) <<'END'\n{recipe}END")


class Machines:
    """The machines. `folder`: for all their files, with a short path since it holds sockets.

    `installed`: the folder with the `python` and the `timetier` that they run.
    """

    def __init__(self, folder: Path, installed: Path = Path(sys.executable).parent) -> None:
        self._folder, self._installed = folder, installed
        self._here = folder / "here"  # where each machine sees its own files
        self._here.mkdir()
        self.network = ZoneNetwork(_ALL, folder)
        self._programs: set[int] = set()  # the parents of those that `start` has begun
        self._inits = {machine: _start_init() for machine in _ALL}
        for machine in _ALL:
            self.install(machine)
            self._call(machine, ["ip", "route", "replace", "default", "dev", "eth0"])  # to nowhere

    def install(self, machine: str) -> None:
        """Give a machine empty disks, and the programs."""
        for folder in (self._folder / machine, self._memory(machine)):
            shutil.rmtree(folder, ignore_errors=True)
        for name in ("opt/bin", "data", "home", "tmp", "r"):
            (self._folder / machine / name).mkdir(parents=True)
        self._memory(machine).mkdir()
        # With this file Ray asks no cloud's metadata service where it runs.
        (self._folder / machine / "home" / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
        programs = self._folder / machine / "opt" / "bin"
        (programs / "timetier").symlink_to(self._installed / "timetier")
        for name, text in (("ray", _RAY), ("scp", _SCP)):
            (programs / name).write_text(text.format(bin=self._installed, here=self._here, folder=self._folder))
            (programs / name).chmod(0o755)

    def run(self, machine: str, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command of the page in a shell of a machine, which is switched on if it was off."""
        if machine in self.network.cut_off:
            self.network.heal(machine)
        return subprocess.run(
            self._shell(machine, command),
            env=self._environment(),
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=_COMMAND_S,
            check=False,
            start_new_session=True,  # Linux divides the processors among sessions first
        )

    def start(self, machine: str, command: str, errors: IO[bytes]) -> subprocess.Popen[bytes]:
        """Start a program in a shell of a machine. It outlives `stop_ray`."""
        started = subprocess.Popen(
            self._shell(machine, command),
            env=self._environment(),
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            start_new_session=True,
        )
        self._programs.add(started.pid)
        return started

    def power_off(self, machine: str) -> None:
        """Let no packet out of a machine any more, and kill its processes."""
        self.network.cut(machine)
        self._end(machine)
        for folder in (self._folder / machine / "tmp", self._folder / machine / "r", self._memory(machine)):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()

    def runs_ray(self, machine: str) -> bool:
        """Return whether a machine has a raylet."""
        for pid in self.network.processes(machine):
            with contextlib.suppress(OSError):  # it has just ended
                if Path(f"/proc/{pid}/comm").read_text() == "raylet\n":
                    return True
        return False

    def stop_ray(self, machine: str) -> None:
        """End Ray as a shutdown of the machine does: all its processes get SIGTERM at once, and its files go."""
        spared = {pid for pid in self.network.processes(machine) if _parent(pid) in self._programs}
        found = self._processes(machine, spared)
        send_signal(found, signal.SIGTERM)
        wait_for_exit(found, _STOP_S)
        self._end(machine, spared)
        shutil.rmtree(self._folder / machine / "r")
        (self._folder / machine / "r").mkdir()

    def close(self) -> None:
        """End and remove everything, except `folder`."""
        for machine in _ALL:
            self._end(machine)
            self._inits[machine].communicate(timeout=_COMMAND_S)
            shutil.rmtree(self._memory(machine), ignore_errors=True)
        self.network.close()

    def _end(self, machine: str, spared: Container[int] = ()) -> None:
        while found := self._processes(machine, spared):
            send_signal(found, signal.SIGKILL)
            wait_for_exit(found, 1.0)

    def _processes(self, machine: str, spared: Container[int]) -> dict[int, str]:
        found = {pid: start_time(pid) for pid in self.network.processes(machine) if pid not in spared}
        return {pid: since for pid, since in found.items() if since}

    def _memory(self, machine: str) -> Path:
        return Path("/dev/shm") / f"{self._folder.name}-{machine}"

    def _environment(self) -> dict[str, str]:
        return {
            **with_forked_workers({name: os.environ[name] for name in _INHERITED if name in os.environ}),
            "HOME": str(self._here / "home"),
            "TMPDIR": str(self._here / "tmp"),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_USAGE_STATS_REPORT_URL": "file:///dev/null",
            "AWS_EC2_METADATA_DISABLED": "true",
            "RAY_event_stats": "0",  # as `timetier up` sets it, to save CPU
            LEAN_RAY: "1",
            "OPENBLAS_NUM_THREADS": "1",  # its threads spin after each import of NumPy
            **_TIMEOUTS,
            **_HEALTH_CHECKS,
        }

    def _shell(self, machine: str, command: str) -> list[str]:
        named = {"/opt/timetier": f"{self._here}/opt", "/var/lib/timetier": f"{self._here}/data"}
        if _PRODUCTION in command:  # it names the certificates' folder
            own = self._folder / "production.yaml"
            own.write_text((ROOT / _PRODUCTION).read_text().replace("/opt/timetier", named["/opt/timetier"]))
            command = command.replace(_PRODUCTION, str(own))
        for name, path in named.items():
            command = command.replace(name, path)
        if "scp " not in command:  # it finds the folder by the name
            command = re.sub("|".join(map(re.escape, MACHINES)), lambda m: self.network.addresses[m[0]], command)
        settings = self._here / "opt" / "env"
        programs = f"PATH={self._here}/opt/bin:$PATH; [ ! -e {settings} ] || . {settings}"
        return self._inside(machine, ["bash", "-c", f"{programs}\n{command}"])

    def _call(self, machine: str, command: list[str]) -> None:
        subprocess.run(self._inside(machine, command), check=True, timeout=_COMMAND_S)

    def _inside(self, machine: str, command: list[str]) -> list[str]:
        own = f"mount --bind {self._folder / machine} {self._here} && mount --bind {self._memory(machine)} /dev/shm"
        enter = ["nsenter", f"--pid=/proc/{self._inits[machine].pid}/ns/pid_for_children", "unshare", "--mount-proc"]
        return [*enter, *self.network.command(machine, ["sh", "-c", f'{own} && exec "$@"', "sh", *command])]


def _start_init() -> subprocess.Popen[bytes]:
    """Start the first process of a new PID namespace. It reaps orphans, and ends with its input.

    A client of Ray takes each raylet that it sees for one of its own machine, and would announce the head's address.
    """
    program = "import signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); print(flush=True); sys.stdin.read()"
    command = ["unshare", "--pid", "--fork", sys.executable, "-c", program]
    init = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
    assert init.stdout is not None and init.stdout.readline(), "a PID namespace can't be made"
    return init


def _parent(pid: int) -> int:
    """Return 0 if the process has ended."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


class Client:
    """A process of `chaos/machine_client.py`. `calls`: those that it has told of so far."""

    def __init__(self, machines: Machines, machine: str, folder: Path, started_at: float) -> None:
        self.machine = machine
        self.history = folder / f"client-{MACHINES.index(machine)}.jsonl"
        self.calls: list[Timing] = []
        self._outages: list[tuple[float, float]] = []
        self._log = self.history.with_suffix(".log")
        with self._log.open("ab") as errors:
            program = f"exec {sys.executable} -m tests.chaos.machine_client {self.history} {started_at}"
            self._process = machines.start(machine, program, errors)
        self.goes_on()

    def ask(self, method: str, *arguments: Any) -> Any:
        """Call a method of the client in its process."""
        assert self._process.stdin is not None and self._process.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), json.dumps([method, *arguments]).encode() + b"\n")
        line = self._process.stdout.readline() if select.select([self._process.stdout], [], [], _COMMAND_S)[0] else b""
        assert line, f"the client on {self.machine} does not answer to {method}:\n{self._log.read_text()[-3_000:]}"
        return json.loads(line)

    def since(self, instant: float) -> list[Timing]:
        """Return the calls that began after an instant, and have ended."""
        self.calls += [Timing(**call) for call in self.ask("calls")]
        return [call for call in self.calls if call.called_at > instant]

    def goes_on(self) -> None:
        """Wait for further acknowledged writes."""
        now = time.monotonic()
        _until(
            f"the client on {self.machine} writes",
            lambda: sum((call.access, call.outcome) == (WRITE, "ok") for call in self.since(now)) >= _GOES_ON,
        )

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Let calls fail during a block, after which the client has to go on."""
        begun = time.monotonic()
        yield
        self.goes_on()
        self._outages.append((begun, time.monotonic()))

    def stop(self) -> list[str]:
        """End the load, and return what was wrong with its calls."""
        wrong = [f"{kind}: {error}" for kind, error in self.ask("stop").items()]
        for call in self.since(0):
            is_excused = any(call.ended_at > begun and call.called_at < ended for begun, ended in self._outages)
            if call.outcome != "ok" and not is_excused:
                wrong.append(f"a call has failed outside an outage: {call}")
        return [f"client on {self.machine}: {text}" for text in wrong]

    def close(self) -> None:
        """End the process."""
        self._process.communicate(timeout=_COMMAND_S)


class Trial:
    """Runs the page, and what it describes in words. Raises AssertionError at the first step that goes wrong."""

    def __init__(self, machines: Machines, folder: Path) -> None:
        self._machines, self._folder = machines, folder
        rows, sample = pq.read_table(ROOT / _SAMPLE), str(folder / "commits.parquet")
        pq.write_table(rows[::_EVERY], sample)
        self._steps = [certificate_step(), *steps(PAGE.read_text().replace(_SAMPLE, sample))]
        self._steps += [step for step in steps(_UPGRADES.read_text()) if step.section == _OUTAGE]
        self._started_at = time.monotonic()
        self._client: Client
        self._clients: list[Client] = []
        self._wrong: list[str] = []

    def run(self, events: Container[str]) -> list[str]:
        """Start the cluster, and run some of the `EVENTS`. Return what was wrong with the clients' calls."""
        sections = {_START, _ON_THE_HEAD, _TAKE_OVER, *(section for section, _ in EVENTS.values())}
        assert sections == {step.section for step in self._steps}, "each section with commands needs an event"
        _tell(f"== {_START}")
        self._follow(_START)
        self._client = self._start_client(ZONE_A)
        self._wait_until_whole()
        spans = {}
        for name, (section, event) in EVENTS.items():
            if name in events:
                _tell(f"\n== {name}: {section}")
                begun = time.monotonic()
                event(self, section)
                self._wait_until_whole()
                spans[name] = begun, time.monotonic()
        self._wrong += self._client.stop()
        self._print_figures({**spans, "all": (self._started_at, time.monotonic())})
        self._check_history()
        self._do(HEAD, "timetier verify")
        return self._wrong

    # ------------------------------------------------------------ events

    def fail_machine(self, section: str) -> None:
        self._follow(section)

    def cut_off_zone(self, section: str) -> None:
        """Cut zone c off twice: for a moment, and until Ray has given it up."""
        inside = self._start_client(ZONE_C)
        with inside.outage(), self._partition(inside):
            pass
        with inside.outage():
            with self._partition(inside):
                self._wait_until_noticed()
            _until("the Ray of zone c ends", lambda: not self._machines.runs_ray(ZONE_C))
            self._machines.stop_ray(ZONE_C)  # as its service does before it starts again
            self._follow(section)
        self._wrong += inside.stop()
        inside.close()

    def replace_machine(self, section: str) -> None:
        self._machines.power_off(ZONE_C)
        self._machines.install(ZONE_C)
        self._wait_until_noticed()
        self._follow(section)

    def fail_head(self, section: str) -> None:
        with self._restart_of_head(section, "44d"):
            self._do(HEAD, "sudo poweroff")
            _WAIT.wait(_WITHOUT_HEAD_S)

    def reboot_head(self, section: str) -> None:
        with self._restart_of_head(section, "55d"):
            self._do(HEAD, "ray stop")

    def strand_router(self, section: str) -> None:
        """Bring about what a reboot leaves only now and then: see `actors/runtime/stranded_actors.py`."""
        with self._restart_of_head(section, "66d"):
            self._do(HEAD, "sudo poweroff")
            _record_end_of_head(self._folder / HEAD / "opt" / "gcs" / "tables")

    def replace_head(self, section: str) -> None:
        self._do(HEAD, "timetier tables set commits --cold-after 77d")  # only the Router's state has it
        before = self._router_state()
        with self._client.outage():
            self._machines.power_off(HEAD)
            self._machines.install(HEAD)
            self._follow_and_start(section)
        after = self._router_state()
        assert after == before, f"the Router has not got its state back: {before}, then {after}"

    def upgrade(self, section: str) -> None:
        with self._client.outage():
            self._follow_and_start(section)

    def share_ray(self, section: str) -> None:
        """Let a worker with Ray's memory monitor join zone c, whose own machine turns out to be an autoscaler's."""
        join = "ray start --address=$RAY_ADDRESS --labels zone=c"
        data, with_data = self._folder / WORKER / "data", {"storage-0-2", "cold-0-2"}
        before = self._client.ask("status")["nodes"]["storage-0-2"]["incarnation"]
        self._do(HEAD, f"scp -p /opt/timetier/{{token,env,ca.pem,node.*}} {WORKER}:/opt/timetier/")
        self._start_ray(WORKER, f"RAY_memory_monitor_refresh_ms=250 RAY_memory_usage_threshold=1 {join}")
        _until("the worker is marked", lambda: {path.name for path in data.glob("elsewhere/*")} == with_data)
        self._do(ZONE_C, "ray stop")
        _until("the nodes wait on the worker", lambda: all(_waits(data, node) for node in with_data))
        self._expect("timetier status", "the machine with its data has no live Ray node", fails=True)
        self._start_ray(ZONE_C, f"RAY_NODE_TYPE_NAME=small {join}")
        _until("the zone's replica is back", lambda: self._http_status(WORKER, "8271/readyz/zone") == 200)
        _until("each zone has the Router's state", lambda: len(self._router("status")["copies"]["current"]) == 3)
        warning = r"WARNING: .* \(worker group small: storage-0-2, cold-0-2\)"
        self._expect("timetier up", warning, "note: Ray's memory monitor is on for cache-0-2:")
        with self._client.outage():
            self._expect("timetier down", warning)
            self._follow(section)
        assert "WARNING" not in self._expect("timetier status", "All is well")
        assert self._client.ask("status")["nodes"]["storage-0-2"]["incarnation"] == before
        assert not {path.name for path in data.iterdir()} & {*with_data, "router-copies"}
        self._run_without_zones()

    def _run_without_zones(self) -> None:
        """Create a second cluster on the head, scatter its folders as releases before 0.6 did, and lose one."""
        folders = {machine: self._folder / machine / "home" / "trial" for machine in _ALL}
        self._expect(f"timetier up {_TRIAL}", "has 5 machines", "zones: {names", "--one-machine", fails=True)
        assert not any(folder.exists() for folder in folders.values())
        self._follow(_ON_THE_HEAD)
        assert [machine for machine in _ALL if folders[machine].exists()] == [HEAD]

        cluster_id = json.loads((folders[HEAD] / "storage-0-0" / IDENTITY_FILE).read_text())["cluster_id"]
        homes = {"storage-0-0": ZONE_A, "storage-0-1": ZONE_A, "storage-0-2": WORKER, "cold-0-0": ZONE_B}
        for node, machine in homes.items():
            shutil.copytree(folders[HEAD] / node, folders[machine] / node)
            if node != "storage-0-0":  # whose folder stays behind, outdated by one start
                shutil.rmtree(folders[HEAD] / node)
        for folder in (folders[ZONE_A] / "storage-0-0", folders[HEAD] / "storage-0-1"):
            open_identity(folder, cluster_id, folder.name, may_format=False, may_learn=True).close()
        self._expect(f"timetier up {_TRIAL}", "All is well", "lost together: storage-0-0, storage-0-1\\.")
        _until("the head is marked", (folders[HEAD] / "elsewhere" / "storage-0-2").exists)
        self._do(WORKER, "ray stop")
        _until("its node waits", lambda: any(_waits(folder, "storage-0-2") for folder in folders.values()))
        self._expect(f"timetier status {_TRIAL}", "outdated folders of storage-0-0, storage-0-1,", fails=True)
        self._follow(_TAKE_OVER)
        assert [one for one in _ALL if (folders[one] / "storage-0-2" / IDENTITY_FILE).exists()] == [ZONE_C, WORKER]
        self._expect(f"timetier timeline alice --table notes {_TRIAL}", "hello")
        self._do(HEAD, f"timetier tables set notes --cold-after 9d {_TRIAL}")  # the marked head keeps the state
        self._do(HEAD, f"timetier down {_TRIAL}")

    @contextlib.contextmanager
    def _partition(self, inside: Client) -> Iterator[None]:
        _tell(f"{inside.machine} is cut off")
        self._machines.network.cut(inside.machine)
        cut_at = time.monotonic()
        self._client.goes_on()
        _until("a call ends in the zone that is cut off", lambda: inside.since(cut_at))
        yield
        # Versions only grow, so a single replica can tell that `if_version` is outdated.
        answered = [call for call in inside.since(cut_at) if call.outcome == "ok" and not call.is_conflict]
        assert not answered, f"a zone without a majority has answered: {answered}"
        self._machines.network.heal(inside.machine)
        _tell(f"{inside.machine} is connected again")

    @contextlib.contextmanager
    def _restart_of_head(self, section: str, cold_after: str) -> Iterator[None]:
        """Start the head that a block ends, without `up`. `cold_after`: a policy that all have to learn afterwards."""
        _, start, *others = (step.command for step in self._steps if step.section == section)
        before = self._of_nodes("pid")
        yield
        self._client.goes_on()
        self._do(HEAD, start)
        self._router("config")
        _until("the dashboard is back", lambda: self._http_status(HEAD, "8270/"))
        for command in (*others, f"timetier tables set commits --cold-after {cold_after}"):
            self._do(HEAD, command)
        epoch = self._router("status")["epoch"]
        _until(
            "client and nodes follow the new Router",
            lambda: min(self._client.ask("status")["epoch"], *self._of_nodes("epoch").values()) >= epoch,
        )
        after = self._of_nodes("pid")
        assert after == before, f"nodes have restarted with the head: {before}, then {after}"

    # ------------------------------------------------------------ commands

    def _follow(self, section: str, prefix: str = "") -> None:
        """Run the commands of a section that begin with `prefix`. Zones start and stop Ray side by side."""
        chosen = [step for step in self._steps if step.section == section and step.command.startswith(prefix)]
        for _, together in itertools.groupby(chosen, lambda step: step.command.partition(" --labels ")[0]):
            with ThreadPoolExecutor(len(MACHINES)) as pool:
                runs = [pool.submit(self._do, machine, step.command) for step in together for machine in step.machines]
            for run in runs:
                run.result()

    def _follow_and_start(self, section: str) -> None:
        """Follow a section, then start Ray on all machines, and the cluster."""
        self._follow(section)
        self._follow(_START, "ray start")
        self._do(HEAD, "timetier up")

    def _do(self, machine: str, command: str) -> None:
        if _INSTALLS.match(command):
            return
        _tell(f"{machine}$ {command}")
        begun = time.monotonic()
        if command == "sudo poweroff":
            self._machines.power_off(machine)
        elif command == "ray stop":
            self._machines.stop_ray(machine)
        elif command.startswith("ray start"):
            self._start_ray(machine, command)
        else:
            ended = self._machines.run(machine, command)
            _tell(f"{ended.stdout}({time.monotonic() - begun:.1f} s)")
            # The page shows `status` while a machine is missing.
            assert bool(ended.returncode) == (command == "timetier status"), f"exit status {ended.returncode}"

    def _expect(self, command: str, *patterns: str, fails: bool = False) -> str:
        """Run a command on the head, and return its output, which must have these patterns."""
        ended = self._machines.run(HEAD, command)
        _tell(f"{HEAD}$ {command}\n{ended.stdout}")
        assert bool(ended.returncode) == fails, f"exit status {ended.returncode}"
        for pattern in patterns:
            assert re.search(pattern, ended.stdout), f"the output lacks {pattern}"
        return ended.stdout

    def _start_ray(self, machine: str, command: str) -> None:
        for _ in range(_ATTEMPTS):
            ended = self._machines.run(machine, command)
            if ended.returncode == 0:
                return
            _tell(ended.stdout[-1_000:])
            self._machines.stop_ray(machine)
        raise AssertionError(f"Ray does not start on {machine}")

    # ------------------------------------------------------------ observations

    def _start_client(self, machine: str) -> Client:
        self._clients.append(Client(self._machines, machine, self._folder, self._started_at))
        return self._clients[-1]

    def _wait_until_noticed(self) -> None:
        _until("Ray gives up the machine", lambda: self._client.ask("machines") < len(MACHINES))

    def _wait_until_whole(self) -> None:
        """Wait as Kubernetes does before it evicts the next Pod."""
        _until(
            "all zones are ready",
            lambda: all(self._http_status(zone, "8271/readyz/zone") == 200 for zone in (ZONE_C, ZONE_B, ZONE_A)),
        )
        self._client.goes_on()

    def _http_status(self, machine: str, port_and_path: str) -> int:
        """Return 0 if there is no response."""
        command = f"curl -s -m 10 -o /dev/null -w '%{{http_code}}' http://127.0.0.1:{port_and_path}"
        return int(self._machines.run(machine, command).stdout)

    def _of_nodes(self, field: str) -> dict[str, int]:
        def read() -> dict[str, int]:
            found = {name: node.get(field) for name, node in self._client.ask("status")["nodes"].items()}
            return {} if None in found.values() else found

        return _until("all nodes respond", read)

    def _router(self, method: str) -> Any:
        return _until("the Router responds", lambda: self._client.ask("router", method))

    def _router_state(self) -> list[Any]:
        policies, status = self._router("set_tables"), self._router("status")
        return [status["cluster_id"], status["places"], policies]

    def _check_history(self, backups: Sequence[Operation] = ()) -> None:
        """`backups`: their items, as reads."""
        paths, stopped_at = [client.history for client in self._clients], time.monotonic()
        history = load_history(paths)
        self._client.ask("read_all", sorted({operation.timeline for operation in history}))
        self._client.close()
        final = [operation for operation in load_history(paths) if operation.called_at > stopped_at]
        checked = check_history([*history, *backups, *final], effort=_EFFORT, has_gaps=has_gaps)
        wrong = [f"{one.timeline} is not linearizable:\n{one.witness}" for one in checked.violations]
        wrong += [f"the history of {timeline} is undecided" for timeline in checked.undecided]
        wrong += missing_writes(history, final)
        print(f"history: {len(history):,} operations on {len(final):,} timelines, {len(wrong)} violations", flush=True)
        self._wrong += wrong

    def _print_figures(self, spans: dict[str, tuple[float, float]]) -> None:
        print(f"\n{'event':<16} seconds  client on   calls  failed  slowest")
        for (name, (begun, ended)), client in itertools.product(spans.items(), self._clients):
            if calls := [call for call in client.calls if begun <= call.ended_at < ended]:
                failed = sum(call.outcome != "ok" for call in calls)
                slowest_s = max(call.ended_at - call.called_at for call in calls)
                figures = f"{len(calls):7,} {failed:7,} {slowest_s:6.2f} s"
                print(f"{name:<16} {ended - begun:7.0f}  {client.machine:<9} {figures}", flush=True)


EVENTS: dict[str, tuple[str, Callable[[Trial, str], None]]] = {
    "machine-fails": ("When a machine fails", Trial.fail_machine),
    "partition": ("When a zone is cut off", Trial.cut_off_zone),
    "machine-replaced": ("Replace a machine for good", Trial.replace_machine),
    "head-fails": ("When the head fails", Trial.fail_head),
    "head-reboot": ("When the head fails", Trial.reboot_head),
    "router-stranded": ("When the head fails", Trial.strand_router),
    "head-replaced": ("Replace the head for good", Trial.replace_head),
    "upgrade": (_OUTAGE, Trial.upgrade),
    "own-ray": ("Keep the data in three zones", Trial.share_ray),
}
"""In the order of a run, each with its section of the page."""


def _waits(data: Path, node: str) -> bool:
    """Return whether a node has logged on a machine that its data are elsewhere."""
    return any("the machine with its data has no" in path.read_text() for path in data.glob(f"logs/{node}*"))


def _record_end_of_head(tables: Path) -> None:
    """Write into Ray's stopped control store that the head's machine has ended, and leave its actors as they are."""
    row_class = importlib.import_module("ray.core.generated.gcs_pb2").GcsNodeInfo
    options = rocksdict.Options(raw_mode=True)
    options.set_compression_type(rocksdict.DBCompressionType.none())  # as Ray writes them
    families = dict.fromkeys(rocksdict.Rdict.list_cf(str(tables)), options)
    store: Any = rocksdict.Rdict(str(tables), options, families)
    with contextlib.closing(store), contextlib.closing(store.get_column_family("NODE")) as nodes:
        rows = {key: row_class.FromString(value) for key, value in nodes.items()}
        (head,) = (key for key, row in rows.items() if row.is_head_node and row.state == row_class.ALIVE)
        rows[head].state, rows[head].end_time_ms = row_class.DEAD, int(time.time() * 1000)
        nodes[head] = rows[head].SerializeToString()


def _until(what: str, look: Callable[[], T]) -> T:
    """Return the first result that is true."""
    begun = time.monotonic()
    while not (found := look()):
        assert time.monotonic() < begun + _COMMAND_S, f"waited in vain until {what}"
        _WAIT.wait(0.5)
    if (waited_s := time.monotonic() - begun) > 3:
        _tell(f"({waited_s:.0f} s until {what})")
    return found


def _tell(text: str) -> None:
    sys.stderr.write(f"{text}\n")  # in one piece, since threads call this


def main() -> int:
    """Run the page, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.machines")
    parser.add_argument("events", nargs="*", default=list(EVENTS), help=f"of {', '.join(EVENTS)}; default: all")
    parser.add_argument("--keep", action="store_true", help="keep the folder with the machines' data and logs")
    options = parser.parse_args()
    if unknown := set(options.events) - set(EVENTS):
        parser.error(f"no event {min(unknown)}: choose from {', '.join(EVENTS)}")
    return run_trial(Machines, lambda machines, folder: Trial(machines, folder).run(options.events), keep=options.keep)


def run_trial(create: Callable[[Path], Machines], trial: Callable[[Machines, Path], list[str]], *, keep: bool) -> int:
    """Run a trial on machines in a new folder, print what was wrong, and return the exit status."""
    stop_signals()
    folder = Path(tempfile.mkdtemp(prefix="tm", dir="/tmp"))
    _tell(f"the machines' files are in {folder}")
    try:
        with contextlib.closing(create(folder)) as machines:
            wrong = trial(machines, folder)
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
    print("\n".join([*wrong, f"{len(wrong)} complaints"]))
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
