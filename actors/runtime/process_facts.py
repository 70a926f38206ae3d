"""What an actor reports of its process and machine in its status."""

from __future__ import annotations

import os
import socket
import sys
import time
from typing import Any

from ...cluster.version import release_facts
from .ray_nodes import own_actor_id

_STARTED_S = time.monotonic()  # each actor has a process of its own


def process_facts() -> dict[str, Any]:
    """Return the facts as JSON fields. `cpu_s`: processor time of all threads. `load_average`: of the last minute."""
    return {
        "machine": socket.gethostname(),
        **release_facts(),
        "python": sys.executable,
        "actor_id": own_actor_id(),
        "uptime_s": round(time.monotonic() - _STARTED_S, 3),
        "cpu_s": round(time.process_time(), 3),
        "cpus": os.cpu_count(),
        "load_average": round(os.getloadavg()[0], 2),
    }
