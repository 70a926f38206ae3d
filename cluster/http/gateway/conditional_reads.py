"""If-Match and If-None-Match on GET and HEAD (*pure*).

An ETag is the version of a timeline. An item stays the same over many versions, so each of them matches it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from ...errors import VersionConflict

_etags = re.compile(r'(W/)?"([^"]*)"').findall
_is_version = re.compile(r"[0-9]{1,19}").fullmatch


def unchanged_since(if_match: Sequence[str], if_none_match: Sequence[str], oldest: int, version: int) -> int | None:
    """Return the version that the reader has, if the response is to be 304. Raises VersionConflict for 412.

    What is read has been the same from version `oldest` of its timeline until `version`, the current one.

    >>> [unchanged_since([], [header], 3, 5) for header in ('"2"', '"2", W/"4"', '"6"', "*")]
    [None, 4, None, 5]
    """
    if if_match and _matching(if_match, oldest, version, is_weak=False) is None:
        raise VersionConflict(f"If-Match does not match: the timeline is at version {version}", version=version)
    return _matching(if_none_match, oldest, version, is_weak=True)


def _matching(headers: Sequence[str], oldest: int, version: int, *, is_weak: bool) -> int | None:
    text = ",".join(headers).strip()
    if text == "*":
        return version
    named = [int(tag) for weak, tag in _etags(text) if _is_version(tag) and (is_weak or not weak)]
    return max((one for one in named if oldest <= one <= version), default=None)
