"""Starts the log of an actor's process."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from pathlib import Path

import ray

from ...cluster.infra.transports.reserved_places import use_reserved_places
from ...cluster.operations.logs.lines import FOLDER, files_of
from ...cluster.operations.logs.writer import hide, start_log
from ...cluster.version import __version__


def start_actor_log(data_dir: Path | str, name: str, *, makes_folder: bool = True) -> None:
    """Start the log of this actor; see `start_log`. An object that is no actor leaves its program's logging alone.

    Every actor of the cluster begins with this, so it also declares the process one of the cluster's own.
    """
    if ray.is_initialized() and ray.get_runtime_context().get_actor_id():
        use_reserved_places()
        hide(os.environ.get("RAY_AUTH_TOKEN", ""))
        start_log(Path(data_dir), name, makes_folder=makes_folder)
        _point_to_log(Path(data_dir), name)


@functools.cache
def _point_to_log(data_dir: Path, name: str) -> None:
    """Say once where the log is, for those who look at the actor in Ray's dashboard."""
    with contextlib.suppress(OSError):  # Ray's disk is full
        path = files_of(data_dir / FOLDER, name)[0]
        print(f"{name} of TimeTier {__version__} logs to {path}: `timetier logs {name}`", file=sys.stderr, flush=True)
