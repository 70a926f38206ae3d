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
import re
import sys
import time
from collections.abc import Callable
from pathlib import PurePath
from typing import Any

from ..cluster.support.system_calls import has_lost_a_child
from .runtime.proxies import proxy_exceptions

_PAUSE_S = 0.5
_AGENT = "--dashboard_agent_command="
_LISTEN_PORT = "--dashboard_agent_listen_port="
_BARE = ("--no-monitor", "--include-log-monitor=false")
# Ray's command line goes on without these commands if it can't import them. With pandas they are most of its imports.
_OTHER_COMMANDS = ("ray.serve.scripts", "ray.util.state.state_cli", "ray.dashboard.modules.job.cli")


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


def with_listen_port(command: list[str]) -> list[str]:
    """Return the command of a raylet with the port of its dashboard agent, and any other command as it is."""
    agent = next((part for part in command if part.startswith(_AGENT)), "")
    port = re.search(r"--listen-port=([1-9][0-9]*)", agent)
    if port is None or any(part.startswith(_LISTEN_PORT) for part in command):
        return command
    return [*command, _LISTEN_PORT + port[1]]


def without_reports(command: list[str]) -> list[str]:
    """Return the command of Ray's dashboard so that it sends no usage report, and any other command as it is."""
    for at, part in enumerate(command):
        if not part.startswith("-") and PurePath(part).parts[-2:] == ("dashboard", "dashboard.py"):
            # -P: modules in the current folder must not hide those of Ray.
            return [*command[:at], "-P", "-m", f"{__package__}.runtime.ray_dashboard", *command[at:]]
    return command


def main() -> None:
    """Run Ray's own command line."""
    if sys.argv[1:2] == ["start"]:
        modules: dict[str, Any] = sys.modules
        modules.update(dict.fromkeys(_OTHER_COMMANDS))
    from ray._private import node, services
    from ray._private.accelerators import tpu
    from ray.scripts import scripts

    if "--bare" in sys.argv:
        sys.argv = [*(part for part in sys.argv if part != "--bare"), *_BARE]
        head: Any = node.Node
        head.start_ray_client_server = lambda self: None  # no option turns it off
    internals: Any = services
    given = [part.partition("=")[2] for part in sys.argv if part.startswith("--node-ip-address=")]
    os.environ.update(proxy_exceptions(os.environ, internals.get_node_ip_address(), *given))
    vars(tpu)["_get_tpu_metadata"] = lambda key: None  # on a machine with TPUs it asks the cloud for their type
    if hasattr(internals, "get_node"):
        internals.get_node = with_retries(internals.get_node, has_lost_a_child)
    start = internals.start_ray_process
    internals.start_ray_process = lambda command, *arguments, **named: start(
        without_reports(with_listen_port(command)), *arguments, **named
    )
    run: Any = scripts.main
    run()


if __name__ == "__main__":
    main()
