"""Use Ray inside an application's process, without changing how that process behaves.

`import ray` and `ray.init` take over the process: they set environment variables, replace `sys.excepthook`, print the
warnings of the whole cluster, and install a handler that aborts the process three seconds after SIGTERM. Under
`uv run` they upload the current folder, and have every worker build an environment from it.

This module must not import Ray at the top, see `local_ray.py`.
"""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import os
import signal
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from . import ray_internals

_PACKAGE = f"{__name__.partition('.')[0]}."
_NOT_OF_RAY = ("PYTHONBREAKPOINT", "no_proxy", "NO_PROXY", "no_grpc_proxy")  # other variables that connecting sets
_QUIET = {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0"}  # some versions warn of a new default unless this is set


@contextlib.contextmanager
def preserve_process_state() -> Iterator[None]:
    """Undo what connecting to Ray in the block does to the environment and to the error handlers.

    Ray has read its settings by then. What other threads change meanwhile stays.
    """
    before, hook, dumps = _variables(), sys.excepthook, faulthandler.is_enabled()
    on_sigterm = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        for name in _variables().keys() - before.keys():
            os.environ.pop(name, None)
        os.environ.update(before)
        if getattr(sys.excepthook, "__module__", "").startswith("ray."):
            sys.excepthook = hook
        if getattr(signal.getsignal(signal.SIGTERM), "__module__", "").startswith("ray."):
            with contextlib.suppress(ValueError):  # in another thread than the main one, Ray has not set it either
                signal.signal(signal.SIGTERM, on_sigterm or signal.SIG_DFL)
        if not dumps:
            faulthandler.disable()


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.copy().items() if name.startswith("RAY_") or name in _NOT_OF_RAY}


@contextlib.contextmanager
def quiet_start(own_ip: str = "") -> Iterator[None]:
    """Keep a `ray.init` in the block from installing native signal handlers, printing warnings and uploading files.

    `own_ip`: of this machine, if it is known. Else Ray looks for a route to the internet, and warns if there is none.
    """
    added = {name: value for name, value in _QUIET.items() if name not in os.environ}
    os.environ.update(added)
    try:
        with (
            ray_internals.without_signal_handler(),
            ray_internals.without_cluster_warnings(),
            ray_internals.without_uv_hook(),
            ray_internals.with_own_ip(own_ip) if own_ip else contextlib.nullcontext(),
        ):
            yield
    finally:
        for name in added:
            os.environ.pop(name, None)


class RayUseDetector:
    """Detects whether the program itself uses the Ray that we have joined: its tasks and objects end if we leave."""

    def __init__(self) -> None:
        self.is_seen = False
        self._watching = ray_internals.wrap_api_calls(self._watched)

    def stop(self) -> None:
        self._watching.close()

    def _watched(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*arguments: Any, **named: Any) -> Any:
            self.is_seen = self.is_seen or _is_of_program(sys._getframe(1))
            return function(*arguments, **named)

        return call


def _is_of_program(frame: FrameType | None) -> bool:
    """Return whether a call into Ray comes from the program, and not from this package or a thread of Ray."""
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] == "ray":
        frame = frame.f_back
    caller = "threading" if frame is None else frame.f_globals.get("__name__", "")
    return caller != "threading" and not caller.startswith(_PACKAGE)
