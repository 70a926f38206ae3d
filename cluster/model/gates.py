"""Gates keep what is new in a release unused until the whole cluster knows it. *Pure*.

See `version.py` for the cluster version, and `docs/internals/changing-formats.md` for the steps of a change.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Gate:
    """Marks a message, a field or a key of the configuration that may be used from cluster version `since` on.

    Only those who send or write ask the gate. Those who read always accept the new form, because processes learn of a
    new cluster version at different times.
    """

    since: int

    def is_open(self, cluster_version: int) -> bool:
        return cluster_version >= self.since


@dataclass(frozen=True, slots=True)
class GatedFormat:
    """The numbers of a stored format, each under the cluster version from which it is written."""

    numbers: Mapping[int, int]

    @property
    def newest(self) -> int:
        """The highest number that this release reads."""
        return max(self.numbers.values())

    def at(self, cluster_version: int) -> int:
        """Return the number that is written in a cluster of this version; the first one if that is earlier than all."""
        since = max((since for since in self.numbers if since <= cluster_version), default=min(self.numbers))
        return self.numbers[since]
