"""If-Match and If-None-Match on GET and HEAD (*pure*).

An ETag is the version of a timeline. An item stays the same over many versions, so each of them matches it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from ....errors import VersionConflict
from ....model.timelines.version_bases import LEAST_BASE

_etags = re.compile(r'(W/)?"([^"]*)"').findall
_is_version = re.compile(r"[0-9]{1,19}").fullmatch


@dataclass(frozen=True, slots=True)
class UnchangedVersions:
    """The versions of a timeline at which something was the same: from `oldest` until `version`, the current one.

    `base`: of its table (`version_bases.py`). Once the timeline has jumped, a version up to there may be a lost one.
    """

    oldest: int
    version: int
    base: int = 0

    def __contains__(self, named: int) -> bool:
        is_of_this_history = named > self.base or self.version < LEAST_BASE or named in (self.oldest, self.version)
        return self.oldest <= named <= self.version and is_of_this_history


def unchanged_since(if_match: Sequence[str], if_none_match: Sequence[str], same: UnchangedVersions) -> int | None:
    """Return the version that the reader has, if the response is to be 304. Raises VersionConflict for 412.

    >>> same = UnchangedVersions(3, 5)
    >>> [unchanged_since([], [header], same) for header in ('"2"', '"2", W/"4"', '"6"', "*")]
    [None, 4, None, 5]
    """
    if if_match and _matching(if_match, same, is_weak=False) is None:
        text = f"If-Match does not match: the timeline is at version {same.version}"
        raise VersionConflict(text, version=same.version)
    return _matching(if_none_match, same, is_weak=True)


def _matching(headers: Sequence[str], same: UnchangedVersions, *, is_weak: bool) -> int | None:
    text = ",".join(headers).strip()
    if text == "*":
        return same.version
    named = [int(tag) for weak, tag in _etags(text) if _is_version(tag) and (is_weak or not weak)]
    return max((one for one in named if one in same), default=None)
