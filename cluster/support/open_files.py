"""The process's limit on open files, which bounds its connections."""

from __future__ import annotations

import contextlib
import logging
import resource

_log = logging.getLogger(__name__)


def allowed_connections(wanted: int, other_files: int = 512) -> int:
    """Raise the process's limit on open files if necessary. Return how many of the `wanted` connections it allows.

    `other_files`: kept free, as for Ray, for calls of nodes, and for connections that are closing.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + other_files
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    limit = needed if hard < 0 else min(needed, hard)
    while limit > soft:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            soft = limit
        limit = limit * 3 // 4  # macOS has a lower limit than the hard one that it reports
    allowed = min(wanted, max(soft - other_files, soft // 2))
    if allowed < wanted:
        _log.warning("takes %d connections, not %d: raise the limit of open files to %d", allowed, wanted, needed)
    return allowed
