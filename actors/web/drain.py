"""Drains the gateways of this machine before Ray ends: `python -m timetier.actors.web.drain DATA_DIR`.

Ray kills its actors when it ends, so `configs/kuberay.yaml` runs this first. It uses no Ray, whose head may be away.
Instead each gateway has a file with its process, from when it serves until it has drained. The end of that process
would be a poor sign, since Ray takes up to half a minute for it.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

from ...cluster.base.support.durable_file import write_durably
from ..runtime.processes import send_signal, start_time

_DRAIN_S = 30.0  # a gateway has ten seconds to finish its requests
_POLL_S = 0.05


def note_process(path: Path) -> None:
    """Record that this process serves, in a file `gateways/*.pid` of the data folder. Raises OSError."""
    write_durably(path, f"{os.getpid()} {start_time(os.getpid())}".encode())


def remove_note(path: Path) -> None:
    """Record that this process has drained, unless a successor has the file already. Raises OSError."""
    if os.getpid() in _running(path):
        path.unlink()


def drain_gateways(data_dir: Path) -> bool:
    """Send SIGTERM to the gateways that serve here. Return whether all have drained in time."""
    serving = {path: found for path in data_dir.glob("gateways/*.pid") if (found := _running(path))}
    for process in serving.values():
        send_signal(process, signal.SIGTERM)
    deadline = time.monotonic() + _DRAIN_S
    while any(_running(path) == process for path, process in serving.items()):
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True


def _running(path: Path) -> dict[int, str]:
    """Return the process of a file, as pid and start time; {} if either is gone."""
    try:
        pid, _, since = path.read_text().partition(" ")
        return {int(pid): since} if start_time(int(pid)) == since else {}
    except (FileNotFoundError, ValueError):
        return {}


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python -m timetier.actors.web.drain DATA_DIR")
    if not drain_gateways(Path(sys.argv[1])):
        sys.exit(f"a gateway has not drained {_DRAIN_S:.0f} s after SIGTERM")
