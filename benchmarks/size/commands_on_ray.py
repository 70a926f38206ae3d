"""A backup and a restore by the commands, on Ray: killed half way, and run again.

The clusters have the default configuration. An owner has 100 items of 100 bytes of text. The restore's three replicas
are killed with its command.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import timetier
from timetier.actors.temporary import running_cluster
from timetier.cluster.model.config.model import Config, load_config

from ..harness.command import progress
from ..harness.prefill import fill_engine
from ..harness.processes import cpu_seconds, peak_memory_bytes
from ..harness.rejoins import WAIT_S
from .phases import TABLE, Posts

_OLD, _NEW = "timetier-old", "timetier-new"
_ITEMS_A_GB = 8_400_000
_PER_OWNER = 100
_HALF = 0.4  # of the source's size: a backup and a restored replica lack most of its log
_SAMPLE = 200
_POLL_S = 0.1


class _Run(NamedTuple):
    """What one run of a command has taken. `report`: what it printed, None if it was killed."""

    seconds: float
    command_cpu_s: float
    replica_cpu_s: float  # of the replica that used most
    command_mb: float
    replica_mb: float
    report: Any


def _bytes_in(folder: Path, pattern: str) -> int:
    total = 0
    for path in folder.rglob(pattern):
        with contextlib.suppress(FileNotFoundError):  # a compaction has replaced it
            total += path.stat().st_size
    return total


def _stored_bytes(replica: Path) -> float:
    """Return about how large a replica's files will be after a flush, which compresses its log."""
    return _bytes_in(replica, "*.sst") + _bytes_in(replica, "[0-9]*.log") / 2


def _replica_pids(namespace: str, unlike: frozenset[int] = frozenset()) -> list[int]:
    """Return the processes of the replicas, once all have other ones than `unlike`."""
    with timetier.connect(namespace=namespace) as store:
        ends_s = time.monotonic() + WAIT_S
        while time.monotonic() < ends_s:
            nodes = [node for name, node in store.status()["nodes"].items() if name.startswith("storage")]
            if all(node.get("pid") and node["pid"] not in unlike for node in nodes):
                return [node["pid"] for node in nodes]
            time.sleep(1)
    raise RuntimeError("the replicas have not started again")


def _run(words: list[str], replicas: list[int], is_half_way: Callable[[], bool] | None = None) -> _Run:
    """Run a command to its end, or kill it half way. Raises RuntimeError."""
    before = [cpu_seconds([pid]) for pid in replicas]
    began_s = time.monotonic()
    cpu_s = memory = 0.0
    program = Path(sys.executable).with_name("timetier")
    with subprocess.Popen([program, *words, "--json"], stdout=subprocess.PIPE) as command:
        while command.poll() is None:
            with contextlib.suppress(OSError, StopIteration):  # it has just ended
                memory = peak_memory_bytes(command.pid)
                cpu_s = max(cpu_s, cpu_seconds([command.pid]))
            if is_half_way is not None and is_half_way():
                command.kill()
            time.sleep(_POLL_S)
        printed, _ = command.communicate()
    if command.returncode != (0 if is_half_way is None else -signal.SIGKILL):
        raise RuntimeError(f"timetier {words[0]} has ended with status {command.returncode}")
    replica_cpu_s = max(cpu_seconds([pid]) - earlier for pid, earlier in zip(replicas, before, strict=True))
    replica_mb = max(map(peak_memory_bytes, replicas)) / 1e6
    report = json.loads(printed) if is_half_way is None else None
    return _Run(time.monotonic() - began_s, cpu_s, replica_cpu_s, memory / 1e6, replica_mb, report)


def _figures(name: str, run: _Run) -> dict[str, float]:
    figures = {f"{name}_{field}": value for field, value in run._asdict().items() if field != "report"}
    progress(json.dumps({field: round(value) for field, value in figures.items()}))
    return figures


def _check_restored(restore: _Run, data: Posts) -> None:
    """Raise RuntimeError unless all items came, and some timelines are whole and can be written at their versions."""
    if restore.report["items"] != len(data):
        raise RuntimeError(f"{restore.report['items']} of {len(data)} items were restored")
    times = range(data.base, data.base + data.per_owner * data.step, data.step)
    with timetier.connect(namespace=_NEW) as store:
        table = store.table(TABLE)
        for owner in data.names[:: max(1, data.owners // _SAMPLE)]:
            page = table.timeline(owner, limit=data.per_owner + 1)
            if [item.value for item in page.items] != [data.value(owner, at) for at in reversed(times)]:
                raise RuntimeError(f"the timeline of {owner} is not what was backed up")
            table.put(owner, times.stop, b"new", if_version=data.per_owner)


def _fill(folder: Path, gb: float) -> tuple[Posts, int]:
    """Write the files of a replica of about that size. Return its items and bytes."""
    data = Posts("owner-", round(gb * _ITEMS_A_GB / _PER_OWNER), 1_700_000_000_000_000, 1_000_000, _PER_OWNER, 100)
    fill_engine(folder / "engine", load_config(None), TABLE, data)
    return data, _bytes_in(folder / "engine", "*.sst")


def _empty_cluster(folder: Path, config: Config) -> contextlib.AbstractContextManager[Path]:
    return running_cluster(config, namespace=_NEW, data_dir=folder / "new", num_cpus=2, timeout_s=WAIT_S)


@contextlib.contextmanager
def _filled_cluster(folder: Path) -> Iterator[list[int]]:
    """Run a cluster on the files of `_fill`, in the Ray of the empty one. Yield the processes of its replicas."""
    from timetier.actors.control.launch import stop_cluster  # only after Ray's settings are applied

    from ..systems.prefilled import start_prefilled

    start_prefilled(_OLD, folder / "old", folder / "engine", load_config(None).cache.budget_mb, WAIT_S)
    try:
        yield _replica_pids(_OLD)
    finally:
        stop_cluster(_OLD)


def _command(verb: str, folder: Path, namespace: str) -> list[str]:
    role = ["--drill"] if verb == "restore" else []
    return [verb, str(folder / "backups"), *role, "--data-dir", str(folder / "new"), "--namespace", namespace]


def measure(folder: Path, gb: float) -> dict[str, float]:
    """Return time, CPU and peak memory of the runs, for a replica of about that size."""
    data, size = _fill(folder, gb)
    figures = {"gb": size / 1e9, "items": float(len(data))}
    backup, restore = _command("backup", folder, _OLD), _command("restore", folder, _NEW)
    with _empty_cluster(folder, load_config(None)) as new:
        with _filled_cluster(folder) as replicas:
            _run(backup, replicas, lambda: _bytes_in(folder / "backups", "*.arrow") >= _HALF * size)
            figures |= _figures("backup", _run(backup, replicas))
        replicas = _replica_pids(_NEW)
        first = _run(restore, replicas, lambda: _stored_bytes(new / "storage-0-0") >= _HALF * size)
        for pid in replicas:
            os.kill(pid, signal.SIGKILL)
        figures |= _figures("restore_until_killed", first)
        second = _run(restore, _replica_pids(_NEW, frozenset(replicas)))
        figures |= _figures("restore_again", second)
        _check_restored(second, data)
    return figures
