"""Lets one restart, upgrade or rotation of the secret run at a time."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any

import ray

from ...cluster.errors import Unavailable
from ..runtime.names import CHANGE_LOCK
from ..runtime.ray_nodes import ON_THE_HEAD

MAX_WAIT_S = 5.0  # Ray needs a moment to notice that a holder has died
_POLL_S = 0.2


class ChangeLock:
    """An actor that only occupies its name. Ray ends it with the process that created it, however that ends."""


@contextlib.contextmanager
def change_lock(namespace: str) -> Iterator[None]:
    """Hold the lock of a cluster. Raises Unavailable if another process does."""
    remote: Any = ray.remote(ChangeLock)
    options = remote.options(name=CHANGE_LOCK, namespace=namespace, num_cpus=0, max_restarts=-1, resources=ON_THE_HEAD)
    deadline = time.monotonic() + MAX_WAIT_S
    while True:
        try:
            lock = options.remote()
            break
        except ValueError:  # the name is taken
            if time.monotonic() > deadline:
                raise Unavailable(
                    "another `timetier restart`, `upgrade` or `config rotate-secret` is running: wait for its end"
                ) from None
            time.sleep(_POLL_S)
    try:
        yield
    finally:
        ray.kill(lock, no_restart=True)
