"""How many processors the tests have."""

from __future__ import annotations

import os


def usable_cpus() -> int:
    """Return the number of processors on which this process may run."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
