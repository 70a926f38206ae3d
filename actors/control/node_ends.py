"""The task that `timetier status` of releases up to 0.4.0 runs over `ray://`. Ray looks it up by this module's name."""

from ..monitoring.node_ends import node_ends as _read

__all__ = ["_read"]
