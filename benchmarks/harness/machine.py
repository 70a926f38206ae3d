"""Describes the machine, for reports."""

from __future__ import annotations

import os
import platform
import sys
import sysconfig
from pathlib import Path
from typing import Any


def describe_machine(folder: Path) -> dict[str, Any]:
    """Return cores, memory, kernel and Python, and the type of file system that `folder` is on."""
    return {
        "cores": len(os.sched_getaffinity(0)),
        "cpu": _field(Path("/proc/cpuinfo"), "model name"),
        "memory": _field(Path("/proc/meminfo"), "MemTotal"),
        "kernel": platform.release(),
        "python": describe_python(),
        "file_system": _file_system(folder),
        "load_before": os.getloadavg()[0],
    }


def describe_python() -> str:
    """Return the version of this Python, who has built it, and whether with profile-guided optimisation."""
    is_optimised = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    builder = "".join(sys.version.split("|")[1:2]).rstrip()  # as in " packaged by conda-forge"
    # Debian optimises its program, but `sysconfig` describes its shared library. Only its Python has this scheme.
    if "deb_system" in sysconfig.get_scheme_names():
        is_optimised, builder = True, " packaged by Debian or Ubuntu"
    how = f"{'with' if is_optimised else 'without'} profile-guided optimisation"
    return f"Python {platform.python_version()}{builder}, {how}"


def _file_system(folder: Path) -> str:
    """Return the type of the file system that a folder is on, such as `ext4`; "" if unknown."""
    best = ("", "")
    path = str(folder.resolve()) + "/"
    try:
        mounts = Path("/proc/mounts").read_text().splitlines()
    except OSError:
        return ""
    for line in mounts:
        _, where, kind, *_ = line.split(" ")
        if path.startswith(where.rstrip("/") + "/") and len(where) >= len(best[0]):
            best = (where, kind)
    return best[1]


def _field(path: Path, name: str) -> str:
    try:
        lines = path.read_text().splitlines()
    except OSError:
        return ""
    return next((line.partition(":")[2].strip() for line in lines if line.startswith(name)), "")
