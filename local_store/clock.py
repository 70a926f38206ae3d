"""The time of a local store, which a test can move forward, and the note by which it measures its stops."""

from __future__ import annotations

import time
from contextlib import suppress

from ..cluster.base.support.durable_file import private_opener
from ..cluster.base.support.own_folder import OwnFolder
from ..cluster.base.support.system_calls import uptime_s
from ..cluster.infra.scripting.clocks import MAX_STEP_US
from ..cluster.infra.transports.connection import host_id
from ..cluster.nodes.storage.group_clock import Era

_BOOT_FILE = "local-store.boot"

HELD_EXPIRY = (
    "the store was closed for more than a day, or the clock has jumped, so retention and idle_after don't count that "
    "time: if this machine's clock is right, call store.confirm_clock()"
)


class Clock:
    """The machine's clocks plus `ahead_s`. The uptime moves too, so the nodes see time pass, and no clock jump."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def wall_s(self) -> float:
        """Return seconds since 1970."""
        return time.time() + self.ahead_s

    def wall_us(self) -> int:
        """Return microseconds since 1970."""
        return time.time_ns() // 1_000 + int(self.ahead_s * 1e6)

    def uptime_s(self) -> float:
        """Return the seconds of a clock that only this object can set."""
        return uptime_s() + self.ahead_s


class BootNote:
    """When this machine has booted, by a clock that the store has accepted.

    While the clock still gives that time for that boot, it has moved as far as the uptime, however long the store was
    closed. A note that is lost or torn only confirms nothing.
    """

    def __init__(self, folder: OwnFolder, clock: Clock) -> None:
        self._folder = folder
        self._clock = clock

    def confirms_clock(self) -> bool:
        """Return whether the note is of this boot, and the clock has not jumped since."""
        return (era := self._read()) is not None and abs(self._booted_us() - era.offset) <= MAX_STEP_US

    def era_before_jump(self) -> Era | None:
        """Return the clock of the note, if that is of this boot, and the clock has jumped since."""
        return None if self.confirms_clock() else self._read()

    def _read(self) -> Era | None:
        try:
            with self._folder.entered() as anchor:
                boot, booted_us, *noted_us = (anchor / _BOOT_FILE).read_text().split()  # no time before release 0.10
            return Era(int(booted_us), 0, max(map(int, noted_us), default=0)) if boot == host_id() else None
        except (OSError, ValueError):
            return None

    def write(self) -> None:
        """Note the present clock, which the store must have accepted."""
        with (
            suppress(OSError),
            self._folder.entered() as anchor,
            open(anchor / _BOOT_FILE, "w", opener=private_opener) as file,
        ):
            file.write(f"{host_id()} {self._booted_us()} {self._clock.wall_us()}\n")

    def _booted_us(self) -> int:
        return self._clock.wall_us() - int(self._clock.uptime_s() * 1e6)
