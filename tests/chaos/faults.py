"""Carries out the faults of a plan, and notes when each one began, ended and was over.

began ---- the fault lasts ---- removed ---- nodes come back ---- healed
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
from timetier.benchmarks.harness.busy import BusyProcesses
from timetier.benchmarks.harness.traced_disk import slow_flushes

from .flipped_bits import FlippedBit
from .lost_files import LostFiles
from .plan import BUSY, REPLICAS, Fault
from .system import System
from .upgrades import Upgrades

ZONES = ("a", "b", "c")
HEAL_S = 120.0
_WAIT = threading.Event()  # never set: its `wait` lets a fault last
_UP_POLL_S = 0.1
_TURN_TO_RESTART_S = 600.0  # a restart waits for moves and for sink runs, which take minutes on a busy machine
_SINK_LEAD_S = 2.0
# By kind of fault: how many disks, and the seconds of each flush.
_SLOW_DISKS = {"slow-disk": (1, 0.3), "hung-disk": (1, HEAL_S), "slow-two-disks": (2, 2.0), "slow-all-disks": (3, 2.0)}


class Window(msgspec.Struct):
    """A fault that happened. Times are monotonic seconds; see the top of this file.

    `passes`: it passes by itself, and so lasts until all nodes serve again. `note`: any further remark.
    """

    kind: str
    target: str
    began: float
    removed: float = 0.0
    healed: float = 0.0
    passes: bool = False
    note: str = ""


class Faults:
    """Applies the faults of a plan to a system, one at a time."""

    def __init__(self, system: System, sink: Callable[[], object], tell: Callable[[str], None]) -> None:
        """`sink` starts a run of the sink beside everything else. `tell`: prints a line of progress."""
        self._system = system
        self._sink = sink
        self._tell = tell
        self._upgrades = Upgrades(system)
        self._lost_files = LostFiles(system, _TURN_TO_RESTART_S, tell)
        self._flipped: tuple[FlippedBit, Window] | None = None  # until it is known to be healed

    def inflict(self, fault: Fault) -> Window:
        """Let a fault happen and pass; the rest is healing.

        Raises TimeoutError or LookupError if the cluster does not get through it, AssertionError for a wrong result.
        """
        # Two replicas must not lack data at once, and faults of the whole cluster need all of them.
        if fault.kind.name in ("wipe-storage", "flip-bit") or fault.kind.tier == "cluster":
            self.heal_damage()
        window = Window(fault.kind.name, self._target(fault), 0.0, passes=not fault.hold_s)
        action = {
            "kill": self._kill,
            "pause": self._pause,
            "wipe": self._wipe,
            "flip": self._flip_bit,
            "restart": self._restart,
            "rolling": self._rolling_restart,
            "upgrade": self._upgrade,
            "lose": self._lose_files,
            "slow": self._slow_disk,
            "hung": self._slow_disk,
            "cut": self._cut,
            "flap": self._flap,
            "busy": self._busy,
        }[fault.kind.name.partition("-")[0]]
        if fault.kind.name == "kill-cold":
            self._sink()
            _WAIT.wait(_SINK_LEAD_S)
        action(fault, window)
        window.removed = time.monotonic()
        return window

    def heal(self, window: Window) -> None:
        """Wait until all nodes serve again; start Ray nodes that Ray itself has given up."""
        revived = self._system.revive_zones()
        if revived:
            window.note = f"Ray gave zone {', '.join(revived)} up; it was started again"
        self._system.wait_until_serving(HEAL_S, self._tell)
        window.healed = time.monotonic()
        if window.passes:
            window.removed = window.healed
        if window.kind == "wipe-storage":
            figures = self._system.status().get(window.target, {}).get("figures", {})
            window.note = f"{window.note} rejoined by {'files' if figures.get('rejoins_by_files') else 'rows'}".lstrip()

    def heal_damage(self) -> None:
        """Wait until the last flipped bit is healed. Raises TimeoutError or LookupError."""
        if self._flipped is not None:
            (bit, window), self._flipped = self._flipped, None
            began = time.monotonic()
            window.note = bit.until_healed(HEAL_S)
            self._tell(f"waited {time.monotonic() - began:.1f} s for {window.target}: {window.note}")

    def _target(self, fault: Fault) -> str:
        tier = fault.kind.tier
        if tier == "gateway":
            names = list(self._system.gateways)
            return names[fault.target % len(names)]
        if tier in ("router", "cluster"):
            return tier
        if tier == "machine":
            return f"{BUSY[fault.target]} processes"
        return f"zone {ZONES[fault.target]}" if tier == "zone" else f"{tier}-0-{fault.target}"

    def _kill(self, fault: Fault, window: Window) -> None:
        if fault.kind.tier != "zone":
            window.began = time.monotonic()
            self._system.kill(window.target)
            return
        window.began = time.monotonic()
        self._system.kill_zone(fault.target)
        _WAIT.wait(fault.hold_s)
        self._system.start_zone(fault.target)

    def _wipe(self, fault: Fault, window: Window) -> None:
        window.began = time.monotonic()
        self._system.wipe(window.target)

    def _flip_bit(self, fault: Fault, window: Window) -> None:
        bit = FlippedBit(self._system, window.target, Random(fault.seed), HEAL_S)
        window.began, window.note = time.monotonic(), str(bit)
        self._flipped = bit, window

    def _restart(self, fault: Fault, window: Window) -> None:
        window.began = time.monotonic()
        self._system.restart(window.target)
        # Ray takes a moment to end it; until then it would seem to serve already.
        _WAIT.wait(1.0)

    def _rolling_restart(self, fault: Fault, window: Window) -> None:
        window.began = time.monotonic()
        window.note = f"{self._system.change_all(_TURN_TO_RESTART_S, self._tell)} nodes"

    def _upgrade(self, fault: Fault, window: Window) -> None:
        window.began = time.monotonic()
        window.note = f"to {self._upgrades.switch(_TURN_TO_RESTART_S)}"

    def _lose_files(self, fault: Fault, window: Window) -> None:
        self._lost_files.lose()
        window.began = time.monotonic()
        _WAIT.wait(fault.hold_s)
        window.note = self._lost_files.repair()

    def _pause(self, fault: Fault, window: Window) -> None:
        targets = [window.target]
        if fault.kind.name == "pause-group":
            targets.append(f"storage-0-{(fault.target + 1) % REPLICAS}")
        processes = list(map(self._system.process, targets))
        window.began = time.monotonic()
        with contextlib.ExitStack() as stack:
            for process in processes:
                stack.callback(self._system.go_on, process)
                self._system.pause(process)
            _WAIT.wait(fault.hold_s)

    def _slow_disk(self, fault: Fault, window: Window) -> None:
        disks, flush_s = _SLOW_DISKS[fault.kind.name]
        with contextlib.ExitStack() as stack:
            for replica in range(fault.target, fault.target + disks):
                pid, _ = self._system.process(f"storage-0-{replica % REPLICAS}")
                stack.enter_context(slow_flushes(pid, flush_s))
            window.began = time.monotonic()
            _WAIT.wait(fault.hold_s)

    def _cut(self, fault: Fault, window: Window) -> None:
        network = self._system.network
        assert network is not None, "the plan was told that nothing can be cut"
        zone = ZONES[fault.target]
        window.began = time.monotonic()
        network.cut(zone)
        try:
            _WAIT.wait(fault.hold_s)
        finally:
            network.heal(zone)

    def _busy(self, fault: Fault, window: Window) -> None:
        window.began = time.monotonic()
        with BusyProcesses(BUSY[fault.target]):
            _WAIT.wait(fault.hold_s)

    def _flap(self, fault: Fault, window: Window) -> None:
        random = Random(fault.seed)
        once = {"flap": self._flap_pause, "flap-kill": self._flap_kill, "flap-cut": self._flap_cut}[fault.kind.name]
        state: dict[str, Any] = {}
        window.began = time.monotonic()
        turns = 0
        while time.monotonic() - window.began < fault.hold_s:
            once(fault, window, random, state)
            turns += 1
        window.note = f"{turns} times"

    def _flap_pause(self, fault: Fault, window: Window, random: Random, state: dict[str, Any]) -> None:
        process = state.setdefault("process", None) or self._system.process(window.target)
        state["process"] = process
        self._system.pause(process)
        try:
            _WAIT.wait(_beat(fault, random))
        finally:
            self._system.go_on(process)
        _WAIT.wait(_beat(fault, random))

    def _flap_kill(self, fault: Fault, window: Window, random: Random, state: dict[str, Any]) -> None:
        self._system.kill(window.target)
        ends = time.monotonic() + HEAL_S
        while window.target in self._system.troubles():
            if time.monotonic() > ends:
                raise TimeoutError(f"{window.target} does not come back")
            _WAIT.wait(_UP_POLL_S)
        _WAIT.wait(_beat(fault, random))

    def _flap_cut(self, fault: Fault, window: Window, random: Random, state: dict[str, Any]) -> None:
        network = self._system.network
        assert network is not None, "the plan was told that nothing can be cut"
        zone = ZONES[fault.target]
        network.cut(zone)
        try:
            _WAIT.wait(_beat(fault, random))
        finally:
            network.heal(zone)
        _WAIT.wait(_beat(fault, random))


def _beat(fault: Fault, random: Random) -> float:
    return random.uniform(fault.kind.shortest_s, fault.kind.longest_s)


def stop_signals() -> None:
    """Have SIGTERM end a run as Ctrl-C does: with everything cleaned up."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
