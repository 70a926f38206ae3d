"""TCP ports for a Ray that is about to start.

Ray binds some of them only seconds later. If its agent then finds one taken, the raylet ends, or Ray runs on and never
accepts a job, although `ray start` has reported success. So they must not be ports that the kernel gives out.
"""

from __future__ import annotations

import secrets
import socket

from ...cluster.errors import ConfigError, Unavailable

# Above those that Ray allocates, below those of Kubernetes' services and of the kernel (from 32768, on macOS 49152).
_PORTS = range(20_000, 30_000)
_BLOCK = 8  # two Rays that start at once clash only if they draw the same block


def free_ports(count: int) -> list[int]:
    """Return up to eight free ports. Raises Unavailable."""
    assert count <= _BLOCK, count
    firsts = list(_PORTS[::_BLOCK])
    secrets.SystemRandom().shuffle(firsts)  # not `random`: programs seed it, and would all draw the same
    problem = None
    for first in firsts:
        ports = list(range(first, first + count))
        problem = next(filter(None, map(_why_unusable, ports)), None)
        if problem is None:
            return ports
    raise Unavailable(f"Ray needs {count} free ports in a row from {_PORTS[0]} to {_PORTS[-1]}: {problem}")


def require_client_port(port: int) -> None:
    """Raises ConfigError when the port that was chosen for `ray://` is in use."""
    if problem := _why_unusable(port, reuse=True):  # it may have been used until a moment ago
        raise ConfigError(f"port {port} can't be used for `ray://` ({problem}): choose another one")


def _why_unusable(port: int, *, reuse: bool = False) -> str | None:
    try:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
            probe.bind(("", port))
    except OSError as error:
        return error.strerror or str(error)
    return None
