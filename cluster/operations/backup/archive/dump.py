"""The pages in which a backup reads timelines, from a cut or from a survivor (*pure*)."""

from __future__ import annotations

import itertools
from typing import NamedTuple

from ....errors import ProtocolError, Unavailable
from ....model.messages import Dump, Dumped, TimelineState
from ...sink.settings import SinkSettings


class CutLost(Unavailable):
    """A backup can't be completed from what it has read so far, and has to begin again with another cut."""


class DumpPosition(NamedTuple):
    """Where a dump resumes: at a timeline's key (or a prefix of one); within that timeline, if `version` is not -1."""

    cursor: bytes
    version: int = -1
    row_cursor: bytes = b""

    def query(self, settings: SinkSettings, known: bytes | None) -> Dump:
        """Return the request for the page that begins here. `known`: see `Dump`."""
        return Dump(self.cursor, settings.scan_bytes, self.version, self.row_cursor, known, with_receipts=True)


class DumpPage(NamedTuple):
    """Some states in the order of their keys. `following`: None at the end."""

    states: list[TimelineState]
    following: DumpPosition | None


def page_of(answer: Dumped, position: DumpPosition) -> DumpPage:
    """Convert a response to a page. Raises ProtocolError if it is malformed."""
    keys = [state.timeline for state in answer.states]
    if any(key < position.cursor for key in keys[:1]) or any(low >= high for low, high in itertools.pairwise(keys)):
        raise ProtocolError("malformed response to Dump")
    if not answer.cursor:
        return DumpPage(answer.states, None)
    version = answer.states[-1].version if answer.row_cursor and answer.states else -1
    following = DumpPosition(answer.cursor, version, answer.row_cursor)
    if following == position or answer.cursor < position.cursor or (answer.row_cursor and keys[-1:] != [answer.cursor]):
        raise ProtocolError("a dump makes no progress")
    return DumpPage(answer.states, following)
