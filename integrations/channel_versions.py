"""Versions of LangGraph's channels. Ours are numbers; a thread from another saver goes on with its text."""

from __future__ import annotations

import re
import secrets
from typing import Any

from langgraph.checkpoint.base import ChannelVersions, Checkpoint

_DIGITS = 32  # as in LangGraph's own savers, so that a thread can go back to them
_COUNTER = re.compile(rf"(.*?)([0-9]{{{_DIGITS}}})(\..*)?", re.DOTALL)


class _Fresh(int):
    """A version counted up from none. LangGraph asks for that also in a thread of text, so it compares with text."""

    def __lt__(self, other: Any) -> bool:
        return _text(self) < other if isinstance(other, str) else bool(int(self) < other)

    def __gt__(self, other: Any) -> bool:
        return _text(self) > other if isinstance(other, str) else bool(int(self) > other)

    def __le__(self, other: Any) -> bool:
        return not self > other

    def __ge__(self, other: Any) -> bool:
        return not self < other


def next_version(current: Any) -> Any:
    """Return a greater version of the same kind."""
    if current is None or isinstance(current, _Fresh):
        return _Fresh((current or 0) + 1)
    if not isinstance(current, str):
        return current + 1
    found = _COUNTER.fullmatch(current)
    start, count = (found[1], int(found[2])) if found else (current + ".", 0)
    return f"{start}{_text(count + 1)}.{secrets.token_hex(8)}"  # other savers tell branches apart by the random end


def with_plain_versions(checkpoint: Checkpoint) -> Checkpoint:
    """Return a checkpoint whose fresh versions have become the same kind as its others."""
    kind = _text if any(isinstance(one, str) for one in checkpoint.get("channel_versions", {}).values()) else int

    def plain(versions: ChannelVersions) -> ChannelVersions:
        return {name: kind(one) if isinstance(one, _Fresh) else one for name, one in versions.items()}

    copy = checkpoint.copy()
    if "channel_versions" in copy:
        copy["channel_versions"] = plain(copy["channel_versions"])
    if "versions_seen" in copy:
        copy["versions_seen"] = {node: plain(seen) for node, seen in copy["versions_seen"].items()}
    return copy


def _text(count: int) -> str:
    return f"{count:0{_DIGITS}}"
