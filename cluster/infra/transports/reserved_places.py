"""A node keeps places for the cluster's own actors, jobs and commands, so that clients can't lock them out."""

from __future__ import annotations

RESERVED_PLACES = 1_024  # beyond `network.max_connections`
OTHER_FILES = RESERVED_PLACES + 2_048  # that a node needs beside those of clients: also for handshakes, RocksDB and Ray

_are_used = False


def use_reserved_places() -> None:
    """Declare this process one of the cluster's own, for all transports that it creates from now on."""
    global _are_used
    _are_used = True


def uses_reserved_places() -> bool:
    return _are_used
