"""Starts the log of an actor's process."""

from __future__ import annotations

import os
from pathlib import Path

import ray

from ...cluster.logs.writer import hide, start_log


def start_actor_log(data_dir: Path | str, name: str) -> None:
    """Start the log of this actor; see `start_log`. An object that is no actor leaves its program's logging alone."""
    if ray.is_initialized() and ray.get_runtime_context().get_actor_id():
        hide(os.environ.get("RAY_AUTH_TOKEN", ""))
        start_log(Path(data_dir), name)
