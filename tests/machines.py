"""Runs every command of `docs/operate/machines.md` on four machines that live in this one.

    python -m tests.machines            (from the root of the repository; needs root and `ip`)
    python -m tests.machines head       (the start, and only the sections with this word in their heading)

A machine is a network namespace with folders of its own. Nothing in it reaches another network. To switch it off, its
processes are killed while no packet leaves it. A client on the second machine writes and reads meanwhile: no call may
fail while one machine is missing, and no node may restart with the head. When the head is replaced, the same client has
to go on afterwards. Commands that install something are left out: the installed versions are used.

Progress goes to stderr. The exit status is 1 if a command fails that should not, or the client has a complaint.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple

from timetier.actors.runtime.processes import send_signal, start_time, wait_for_exit

from .chaos.faults import stop_signals
from .chaos.network import ZoneNetwork
from .helpers.on_ray import zone_traffic

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "docs" / "operate" / "machines.md"
HEAD, ZONE_A, ZONE_B, ZONE_C = MACHINES = ("10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4")  # as the page calls them
NAMESPACE = "timetier"
_INSTALLS = re.compile(r"^(sudo install|python3 -m venv|\S*pip install) ")
_COMMAND_S = 600.0
_STOP_S = 16.0
_ATTEMPTS = 20  # to start Ray, which gives up by itself on a busy machine
_NOTICED_S = 65.0  # Ray checks a silent machine five times, and waits ten seconds for each answer
_WITHOUT_HEAD_S = 75.0  # longer than Ray waits for its head by default
_GOES_ON = 100  # writes by which the client shows that it works
_WAIT = threading.Event()  # never set: its `wait` is a pause

# `ray start` for small and slow machines without internet. With given ports the raylet does not wait for its agent, at
# most half a minute, to choose them.
_RAY = """#!/bin/sh
[ "$1" = start ] || exec {bin}/ray "$@"
[ "$2" != --head ] || set -- "$@" --include-dashboard=false --no-monitor
exec {bin}/python -m timetier.actors.ray_head "$@" --temp-dir={here}/r --num-cpus=1 --object-store-memory=104857600 \\
  --disable-usage-stats --include-log-monitor=false --metrics-export-port=52363 --dashboard-agent-grpc-port=52364 \\
  --dashboard-agent-listen-port=52365 --runtime-env-agent-port=52366
"""
_PATIENCE = {
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "600",
    "RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT": "600",
    "RAY_NUM_REDIS_GET_RETRIES": "600",
    "RAY_agent_register_timeout_ms": "600000",
    "RAY_worker_register_timeout_seconds": "600",
}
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


class Machines:
    """The machines. `folder`: for all their files, with a short path since it holds sockets."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._here = folder / "here"  # where each machine sees its own files
        self._here.mkdir()
        self._network = ZoneNetwork(MACHINES, folder)
        self._programs: set[int] = set()  # begun by `start`
        for machine in MACHINES:
            self.install(machine)
            self._call(machine, ["ip", "route", "replace", "default", "dev", "eth0"])  # to nowhere

    def install(self, machine: str) -> None:
        """Give a machine empty disks, and the programs."""
        for folder in (self._folder / machine, self._memory(machine)):
            shutil.rmtree(folder, ignore_errors=True)
        for name in ("opt/bin", "data", "home", "tmp", "r"):
            (self._folder / machine / name).mkdir(parents=True)
        self._memory(machine).mkdir()
        programs = self._folder / machine / "opt" / "bin"
        own = Path(sys.executable).parent
        (programs / "timetier").symlink_to(own / "timetier")
        for name, text in (("ray", _RAY), ("scp", _SCP)):
            (programs / name).write_text(text.format(bin=own, here=self._here, folder=self._folder))
            (programs / name).chmod(0o755)

    def run(self, machine: str, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command of the page in a shell of a machine, which is switched on if it was off."""
        if machine in self._network.cut_off:
            self._network.heal(machine)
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
        self._network.cut(machine)
        self._end(machine)
        for folder in (self._folder / machine / "tmp", self._folder / machine / "r", self._memory(machine)):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()

    def stop_ray(self, machine: str) -> None:
        """What `ray stop` does on a machine of its own; here it would end every Ray."""
        found = self._processes(machine, self._programs)
        send_signal(found, signal.SIGTERM)
        wait_for_exit(found, _STOP_S)
        self._end(machine, self._programs)
        # Ray sees the processes of all machines here. With its old files it would take them for a head that still runs,
        # and number its sockets differently from theirs.
        shutil.rmtree(self._folder / machine / "r")
        (self._folder / machine / "r").mkdir()

    def close(self) -> None:
        """End and remove everything, except `folder`."""
        for machine in MACHINES:
            self._end(machine)
            shutil.rmtree(self._memory(machine), ignore_errors=True)
        self._network.close()

    def _end(self, machine: str, spared: Container[int] = ()) -> None:
        while found := self._processes(machine, spared):
            send_signal(found, signal.SIGKILL)
            wait_for_exit(found, 1.0)

    def _processes(self, machine: str, spared: Container[int]) -> dict[int, str]:
        found = {pid: start_time(pid) for pid in self._network.processes(machine) if pid not in spared}
        return {pid: since for pid, since in found.items() if since}

    def _memory(self, machine: str) -> Path:
        return Path("/dev/shm") / f"{self._folder.name}-{machine}"

    def _environment(self) -> dict[str, str]:
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self._here / "home"),
            "TMPDIR": str(self._here / "tmp"),
            "RAY_USAGE_STATS_ENABLED": "0",
            **_PATIENCE,
        }

    def _shell(self, machine: str, command: str) -> list[str]:
        named = {"/opt/timetier": f"{self._here}/opt", "/var/lib/timetier": f"{self._here}/data"}
        for name, path in named.items():
            command = command.replace(name, path)
        if "scp " not in command:  # it finds the folder by the name
            command = re.sub("|".join(map(re.escape, MACHINES)), lambda m: self._network.addresses[m[0]], command)
        settings = self._here / "opt" / "env"
        programs = f"PATH={self._here}/opt/bin:$PATH; [ ! -e {settings} ] || . {settings}"
        return self._inside(machine, ["bash", "-c", f"{programs}\n{command}"])

    def _call(self, machine: str, command: list[str]) -> None:
        subprocess.run(self._inside(machine, command), check=True, timeout=_COMMAND_S)

    def _inside(self, machine: str, command: list[str]) -> list[str]:
        own = f"mount --bind {self._folder / machine} {self._here} && mount --bind {self._memory(machine)} /dev/shm"
        return self._network.command(machine, ["sh", "-c", f'{own} && exec "$@"', "sh", *command])


class Client:
    """Writes and reads on the machine of zone a until `end`."""

    def __init__(self, machines: Machines, log: Path) -> None:
        self._log = log
        with log.open("ab") as errors:
            self._process = machines.start(ZONE_A, f"exec {sys.executable} -m tests.machines --client", errors)
        self.goes_on()

    def goes_on(self) -> dict[str, Any]:
        """Wait for further acknowledged writes; return the report of the traffic since the last call."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), b"\n")
        return self._report()

    def end(self) -> dict[str, Any]:
        """Like `goes_on`, after all writes have been read back."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        report = self._report()
        self._process.wait(_COMMAND_S)
        return report

    def _report(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if line.startswith(b"{"):  # Ray prints remarks on dead nodes
                report: dict[str, Any] = json.loads(line)
                return report
        raise AssertionError(f"the client has ended by itself:\n{self._log.read_text()[-3_000:]}")


def be_client() -> None:
    """Write and read. Print a report for each line of stdin, and at its end."""
    from timetier.actors.runtime.ray_session import connect_ray

    connect_ray()
    report = zone_traffic.begin_traffic(NAMESPACE)

    def print_report() -> None:
        print(json.dumps({**vars(report), "acknowledged": len(report.acknowledged)}), flush=True)
        report.failed, report.wrong, report.longest_s = [], [], 0.0

    for _ in sys.stdin:
        wanted, deadline = len(report.acknowledged) + _GOES_ON, time.monotonic() + _COMMAND_S
        while len(report.acknowledged) < wanted:
            assert time.monotonic() < deadline, f"the writes do not go on: {report.failed[-1:]}"
            _WAIT.wait(0.1)
        print_report()
    zone_traffic.end_traffic(NAMESPACE)
    print_report()


class Trial:
    """Runs the page, and what it describes in words."""

    def __init__(self, folder: Path) -> None:
        self.machines = Machines(folder)
        self._log = folder / "client.log"
        self._steps = steps(PAGE.read_text())
        self._client: Client
        self.wrong: list[str] = []

    def run(self, word: str = "") -> None:
        """Run the first section, and those with `word` in their heading; `wrong` then has all complaints."""
        events: dict[str, Callable[[str], None]] = {
            "When a machine fails": self._follow,
            "Replace a machine for good": self._replace_machine,
            "When the head fails": self._restart_head,
            "Replace the head for good": self._replace_head,
            "Upgrade Ray, TimeTier or Python": self._follow_and_start,
        }
        first, *sections = dict.fromkeys(step.section for step in self._steps)
        _tell(f"== {first}")
        self._follow(first)
        self._client = Client(self.machines, self._log)
        for section in sections:
            if word in section:
                _tell(f"\n== {section}")
                events[section](section)
                self._judge(self._client.goes_on(), may_fail=section.startswith(("Replace the head", "Upgrade")))
        self._judge(self._client.end())
        self._do(HEAD, "timetier verify")

    def _follow(self, section: str, but: str = "") -> None:
        for step in self._steps:
            if step.section == section and step.command != but:
                for machine in step.machines:
                    self._do(machine, step.command)

    def _follow_and_start(self, section: str) -> None:
        """Follow a section, then start Ray on all machines, and the cluster."""
        self._follow(section)
        for step in self._steps:
            if step.command.startswith("ray start") and step.section == self._steps[0].section:
                self._do(step.machines[0], step.command)
        self._do(HEAD, "timetier up")

    def _replace_machine(self, section: str) -> None:
        self.machines.power_off(ZONE_C)
        self.machines.install(ZONE_C)
        _WAIT.wait(_NOTICED_S)
        self._follow(section)

    def _restart_head(self, section: str) -> None:
        before = self._pids()
        self._follow(section, but="timetier up")  # after a loss of power the Router starts by itself
        self._do(HEAD, "ray stop")  # as at a reboot, at which Ray is told
        self._follow(section, but="sudo poweroff")
        after = self._pids()
        _tell(f"processes of the nodes: {after}")
        if after != before:
            self.wrong.append(f"nodes have restarted with the head: {before}, then {after}")
        self._do(HEAD, "timetier tables set commits --cold-after 66d")
        epoch = self._ask("timetier status")["router"]["epoch"]
        deadline = time.monotonic() + _COMMAND_S
        while min(epochs := self._epochs()) < epoch:
            assert time.monotonic() < deadline, f"not all follow the new Router to epoch {epoch}: {epochs}"

    def _epochs(self) -> list[int]:
        """Return the epochs of the topologies that the client and the nodes have."""
        report = self._client.goes_on()
        self._judge(report)
        return [report["epoch"], *(node["epoch"] for node in self._ask("timetier status")["nodes"])]

    def _replace_head(self, section: str) -> None:
        self._do(HEAD, "timetier tables set commits --cold-after 77d")  # only the Router's state has it
        before = self._router_state()
        self.machines.power_off(HEAD)
        self.machines.install(HEAD)
        self._follow_and_start(section)
        if (after := self._router_state()) != before:
            self.wrong.append(f"the Router has not got its state back: {before}, then {after}")

    def _pids(self) -> dict[str, int]:
        return {node["node"]: node["pid"] for node in self._ask("timetier status")["nodes"]}

    def _router_state(self) -> list[Any]:
        router = self._ask("timetier status")["router"]
        policies = {table["name"]: table["policy"] for table in self._ask("timetier tables")["tables"]}
        return [router["cluster_id"], router["places"], policies]

    def _ask(self, command: str) -> Any:
        """Return the JSON of a command, which is a new client on another machine than the head."""
        printed = self.machines.run(ZONE_B, f"{command} --json").stdout
        assert "{" in printed, f"{command}: {printed}"
        return json.JSONDecoder().raw_decode(printed, printed.index("{"))[0]

    def _do(self, machine: str, command: str) -> None:
        if _INSTALLS.match(command):
            return
        _tell(f"{machine}$ {command}")
        begun = time.monotonic()
        if command == "sudo poweroff":
            self.machines.power_off(machine)
            _WAIT.wait(_WITHOUT_HEAD_S if machine == HEAD else 0)
        elif command == "ray stop":
            self.machines.stop_ray(machine)
        else:
            ended = self.machines.run(machine, command)
            for _ in range(_ATTEMPTS - 1):
                if ended.returncode == 0 or not command.startswith("ray start"):
                    break
                _tell(f"{ended.stdout[-1_000:]}\nonce more:")
                self.machines.stop_ray(machine)
                ended = self.machines.run(machine, command)
            _tell(f"{ended.stdout.rstrip()}\n({time.monotonic() - begun:.1f} s, exit status {ended.returncode})")
            if ended.returncode and command != "timetier status":
                self.wrong.append(f"{machine}$ {command}: exit status {ended.returncode}")

    def _judge(self, report: dict[str, Any], *, may_fail: bool = False) -> None:
        _tell(
            f"client: {report['acknowledged']:,} writes so far, {len(report['failed'])} calls failed, "
            f"longest call {report['longest_s']:.2f} s"
        )
        self.wrong += report["wrong"] + ([] if may_fail else report["failed"])


def _tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


@contextlib.contextmanager
def _folder() -> Iterator[Path]:
    made = Path(tempfile.mkdtemp(prefix="tm", dir="/tmp"))
    try:
        yield made
    finally:
        shutil.rmtree(made, ignore_errors=True)


def main(word: str = "") -> int:
    """Run the page; see `Trial.run`. Return the exit status."""
    stop_signals()
    with _folder() as folder:
        trial = Trial(folder)
        try:
            trial.run(word)
        finally:
            trial.machines.close()
    _tell("\n".join(["", *trial.wrong, f"{len(trial.wrong)} complaints"]))
    return 1 if trial.wrong else 0


if __name__ == "__main__":
    if sys.argv[1:] == ["--client"]:
        be_client()
    else:
        sys.exit(main(*sys.argv[1:2]))
