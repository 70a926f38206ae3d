"""`ray start` without calls to other hosts, and patient: `python -m timetier.actors.ray_head start --head ...`.

Ray queries no cloud metadata service, sends no usage report (`runtime/ray_dashboard.py`), and its processes call each
other without a proxy (`runtime/proxies.py`).

Ray has two time limits without a setting, which a slow machine exceeds:

* `ray start` gives up if the raylet does not register with the control store within 30 s. Here it waits as long as all
  processes that it has started are running; the caller sets the time-out.
* The raylet aborts if its dashboard agent has not reported its port within 15 s, although
  `--dashboard-agent-listen-port` says so: `ray start` does not pass that on. Here it does.

With `--bare` a head has only what actors and jobs need: no server for `ray://`, no autoscaler, no forwarding of logs.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from importlib.metadata import distribution
from typing import Any

from ..cluster.base.support.system_calls import has_lost_a_child
from ..cluster.errors import ConfigError
from .runtime import ray_internals
from .runtime.proxies import proxy_exceptions

_PAUSE_S = 0.5
_BARE = ("--no-monitor", "--include-log-monitor=false")


def with_retries(function: Callable[..., Any], must_give_up: Callable[[], bool]) -> Callable[..., Any]:
    """Return a function that retries `function` while it raises RuntimeError, until `must_give_up` returns True."""

    def retrying(*arguments: Any, **named: Any) -> Any:
        while True:
            try:
                return function(*arguments, **named)
            except RuntimeError:
                if must_give_up():
                    raise
            time.sleep(_PAUSE_S)

    return retrying


def main() -> None:
    """Run Ray's own command line. Raises ConfigError if this Ray can't be kept from calling other hosts."""
    if sys.argv[1:2] == ["start"]:
        ray_internals.skip_other_commands()
    import ray.util

    ray_internals.check(ray_internals.StartupPhase.RAY)
    if "--bare" in sys.argv:
        sys.argv = [*(part for part in sys.argv if part != "--bare"), *_BARE]
        ray_internals.skip_client_server()
    util: Any = ray.util
    given = [part.partition("=")[2] for part in sys.argv if part.startswith("--node-ip-address=")]
    os.environ.update(proxy_exceptions(os.environ, util.get_node_ip_address(), *given))
    ray_internals.skip_tpu_metadata()
    ray_internals.wrap_raylet_lookup(lambda look_up: with_retries(look_up, has_lost_a_child))
    ray_internals.adjust_commands()
    distribution("ray").entry_points["ray"].load()()


if __name__ == "__main__":
    try:
        main()
    except ConfigError as error:
        sys.exit(error.message)
