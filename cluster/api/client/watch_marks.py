"""Marks: where a watch stands in a timeline, as text that a program can keep.

A *mark* is a version together with the id of the cluster that issued it: `13@5f0c…`. A watch rereads a timeline whose
mark is of another cluster, or of none.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, cast

from ...errors import InvalidRequest
from ...model.keys import MAX_TIMESTAMP
from . import arguments

NO_CLUSTER = "none"  # in a mark: the watcher's copy matches no version, so the timeline must be reread
_NO_VERSION = 2**53 - 1  # no timeline reaches it
_MARK = re.compile(r"([0-9]{1,19})@([!-~]+)")

After = int | str | Mapping[Any, int | str | None] | None


class WatchMark(NamedTuple):
    """A version of a timeline, and the id of the cluster that issued it: "" if that is unknown."""

    version: int
    cluster: str = ""

    def __str__(self) -> str:
        return f"{self.version}@{self.cluster}"

    def is_of(self, cluster: str) -> bool:
        """Return whether it is a state in this cluster's history, as a plain version is. Every history begins empty."""
        return self.cluster in (cluster, "") or (not self.version and self.cluster != NO_CLUSTER)


def mark_of(version: int, cluster: str) -> str:
    """Return the mark of a version that a cluster issued. Raises InvalidRequest."""
    number = _version_in(version)
    if number is None:
        raise InvalidRequest(f"version={version!r}: pass a version, such as that of a change or a page")
    return str(WatchMark(number, cluster))


def condition_of(if_version: int | str | None) -> int | None:
    """Return the version in a mark. What is not a mark is left for the caller to check."""
    parts = _MARK.fullmatch(if_version) if isinstance(if_version, str) else None
    if parts is None:
        return cast("int | None", if_version)
    return _NO_VERSION if parts[2] == NO_CLUSTER else int(parts[1])


def starts_of(table: bytes, buckets: int, timelines: Iterable[bytes], after: After) -> dict[bytes, WatchMark | None]:
    """Return the mark after which a watch starts in each timeline; None for now. Raises InvalidRequest."""
    if not isinstance(after, Mapping):
        return dict.fromkeys(timelines, _parsed(after))
    known: dict[bytes, WatchMark | None] = {}
    for owner, given in after.items():
        mark = _parsed(given)
        if known.setdefault(arguments.timeline_of(table, owner, buckets), mark) != mark:
            raise InvalidRequest(
                f"after= has two marks for owner {owner!r}, in two forms, such as text and bytes: pass one"
            )
    return {timeline: known.get(timeline, WatchMark(0)) for timeline in timelines}


def _parsed(after: int | str | None) -> WatchMark | None:
    if after is None:
        return None
    parts = _MARK.fullmatch(after) if isinstance(after, str) else None
    version = _version_in(after if parts is None else int(parts[1]))
    if version is None:
        raise InvalidRequest(
            f"after={after!r}: pass a mark as text, a version, a mapping from owner to either, or None to begin with "
            "the next change",
            reason="not a mark",
            given=f"after={after!r}",
        )
    return WatchMark(version, "" if parts is None else parts[2])


def _version_in(given: object) -> int | None:
    """Return a version as an int, None if the argument is not a version."""
    try:
        version = -1 if isinstance(given, bool) else operator.index(given)  # type: ignore[arg-type]
    except TypeError:
        return None
    return version if 0 <= version <= MAX_TIMESTAMP else None
