"""The error of a conditional write that has found another version (*pure*)."""

from __future__ import annotations

from ..errors import VersionConflict
from .batch import describe


def version_conflict(timeline: bytes, version: int, if_version: int) -> VersionConflict:
    """Return the error for a timeline that has `version`."""
    text = f"{describe(timeline)} has version {version}, not if_version={if_version}"
    if if_version == 0:
        text += (
            ", which means never written: a delete is a write, too. If the timeline is empty now, pass the version of "
            "its empty page"
        )
    return VersionConflict(text, version=version)
