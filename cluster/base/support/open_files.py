"""The process's limit on open files, which bounds its connections and the table files that RocksDB keeps open."""

from __future__ import annotations

import contextlib
import logging
import resource
import sys

LEAST_TABLES = 512  # that are always allowed: `OTHER_FILES` has room for them

_log = logging.getLogger(__name__)


def allowed_connections(wanted: int, other_files: int = 512) -> int:
    """Raise the process's limit on open files if necessary. Return how many of the `wanted` connections it allows.

    `other_files`: kept free, as for Ray, for calls of nodes, and for connections that are closing.
    """
    needed = wanted + other_files
    soft = _raise_limit(needed)
    allowed = min(wanted, max(soft - other_files, soft // 2))
    if allowed < wanted:
        _log.warning("takes %d connections, not %d: raise the limit of open files to %d", allowed, wanted, needed)
    return allowed


def allowed_tables(wanted: int, other_files: int | None = None) -> int:
    """Return how many of the `wanted` table files a database may keep open. Each may be open twice.

    `other_files`: what else the process needs; the limit is then raised if necessary. None in a user's process, whose
    limit stays as it is, and which keeps half of it.
    """
    if other_files is None:
        allowed = _raise_limit(0) // 4
    else:
        allowed = LEAST_TABLES + (_raise_limit(other_files + 2 * (wanted - LEAST_TABLES)) - other_files) // 2
    return max(LEAST_TABLES, min(wanted, allowed))


def _raise_limit(needed: int) -> int:
    """Raise the limit towards `needed` if it is lower. Return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return sys.maxsize
    limit = needed if hard < 0 else min(needed, hard)
    while limit > soft:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            soft = limit
        limit = limit * 3 // 4  # macOS has a lower limit than the hard one that it reports
    return soft
