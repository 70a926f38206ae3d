"""Settings of Python's garbage collector in the process of a node, a local store or a gateway.

Objects that a node creates for a request are freed by reference counts; cycles are rare. But each write and each page
creates some ten objects that the collector tracks, and with Python's default thresholds it scans the young ones after
every 700: that takes a quarter of a storage node's time under a load of writes.
"""

from __future__ import annotations

import gc

YOUNG_OBJECTS = 50_000  # at most about 5 MB of garbage between collections
_USUAL = gc.get_threshold()


def freeze_start() -> None:
    """Exclude all objects that exist at the start from the collector's scans: with Ray's, one takes 0.1 s."""
    gc.collect()
    gc.freeze()


def collect_rarely() -> None:
    """Raise the collector's thresholds, and do `freeze_start`."""
    freeze_start()
    raise_thresholds()


def raise_thresholds() -> None:
    """Run the collector seldom."""
    gc.set_threshold(YOUNG_OBJECTS, 20, 20)


def restore_thresholds() -> None:
    """Run it as often as usual, which a gateway needs: a failed request may leave a body of many MB in a cycle."""
    gc.set_threshold(*_USUAL)
