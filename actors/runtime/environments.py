"""The Python environment that a cluster runs from. An environment is named by the path of its `python`.

Actors run from the environment in which Ray was started, until `timetier upgrade` *pins* the Router to another one.
Every actor that is created afterwards is pinned like the Router, and Ray restarts each from its own environment.

The Router notes its environment in its folder: for `--undo`, and for those who start it again. This module does not
use Ray.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path
from typing import Any

import msgspec

from ...cluster.base.support.durable_file import write_durably
from ...cluster.base.support.own_folder import OwnFolder
from ...cluster.version import __version__

_PINNED = "TIMETIER_PINNED_PYTHON"
LOST_ENVIRONMENT_REMEDY = "put it back, or restart Ray from an environment that exists: `timetier down`, `timetier up`"


class Environment(msgspec.Struct, frozen=True):
    """An environment, and the release of TimeTier in it."""

    python: str
    version: str

    def is_same(self, other: Environment) -> bool:
        """Return whether both are one, in which `python` and `python3` lie side by side."""
        return self.version == other.version and Path(self.python).parent == Path(other.python).parent

    def is_older(self, other: Environment) -> bool:
        """Return whether this has an earlier release."""
        own, others = ([int(number) for number in re.findall(r"\d+", one.version)[:3]] for one in (self, other))
        return own < others


class EnvironmentRecord(msgspec.Struct, frozen=True):
    """`current`: of the last Router that served. `former`: what `--undo` returns to; None after `--finish`."""

    current: Environment
    is_pinned: bool = False
    former: Environment | None = None

    def moved_to(self, new: Environment, *, is_pinned: bool) -> EnvironmentRecord:
        """Return the record once the Router runs from `new`. A move back keeps its goal, so that it can be repeated."""
        former = self.former
        if not new.is_same(self.current) and not (former is not None and new.is_same(former)):
            former = new if new.is_older(self.current) else self.current
        return EnvironmentRecord(new, is_pinned, former)


def own_environment() -> Environment:
    return Environment(sys.executable, __version__)


def lost_environment() -> str:
    """In an actor, return a sentence if an environment is gone from which Ray would start it again; else "".

    Even a pinned actor begins in a script of Ray's own environment.
    """
    script = str(getattr(sys.modules["__main__"], "__file__", ""))
    needed = (script, sys.executable) if "/ray/" in script else ()  # else this is no worker of Ray
    if lost := next((path for path in needed if not Path(path).exists()), ""):
        folder = re.sub(r"/(lib(64)?/python[^/]*/.*|bin/[^/]*)$", "", lost)
        return f"the environment {folder} is gone, and Ray can start no process without it"
    return ""


def pinned_python() -> str:
    """Return the environment that this actor is pinned to; "" if it runs from Ray's."""
    return os.environ.get(_PINNED, "")


def pin_options(python: str) -> dict[str, Any]:
    """Return the options of Ray that pin an actor or a task; none for ""."""
    return {"runtime_env": {"py_executable": shlex.quote(python), "env_vars": {_PINNED: python}}} if python else {}


def read_record(data_dir: Path) -> EnvironmentRecord | None:
    """Return the Router's record; None if this machine has no readable one."""
    try:
        return msgspec.json.decode(_path(data_dir).read_bytes(), type=EnvironmentRecord)
    except (OSError, msgspec.MsgspecError):
        return None


def note_environment(folder: OwnFolder, *, is_finished: bool = False) -> EnvironmentRecord:
    """Record in the Router's folder that it runs from this process's environment. Return the record. Raises OSError."""
    data_dir = folder.path.parent
    own, known = own_environment(), read_record(data_dir)
    last = EnvironmentRecord(own) if known is None or is_finished else known
    record = last.moved_to(own, is_pinned=bool(pinned_python()))
    if record != known:
        with folder.entered() as anchor:
            write_durably(anchor / _path(data_dir).name, msgspec.json.encode(record))
    return record


def last_pinned_python(data_dir: Path) -> str:
    """Return the environment that the last Router of this folder was pinned to; "" if there is none."""
    record = read_record(data_dir)
    return record.current.python if record is not None and record.is_pinned else ""


def _path(data_dir: Path) -> Path:
    return data_dir / "router" / "environment.json"
