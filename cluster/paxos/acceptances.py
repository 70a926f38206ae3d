"""Acceptances of many timelines in one step, processed in columns (*pure*).

Nearly every entry has one item and serves one request, is proposed in round 0 by the life that proposed the entry
before (or has the right to the first one), and meets an acceptor that has nothing open. For such entries `accept_all`
does exactly what `Acceptor.accept` does for each, without creating an object per entry: rows are assembled from what
the whole step has in common. Every other entry goes through `Acceptor.accept`.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter

from ..keys import first_replicas
from ..messages import Ballot, Life
from .core import Core
from .loops import heads_of
from .native import loops
from .state import FIRST_INCARNATION
from .timeline import Timeline

_key_of = attrgetter("key")


def accept_all(
    core: Core,
    ballot: Ballot,
    timelines: list[Timeline],
    written: Sequence[int],
    request_ids: list[bytes],
    kinds: bytes,
    items: list[bytes],
    contents: list[bytes],
) -> int:
    """Accept a value for entry chosen+1 of each timeline, at a ballot of round 0 that `accepted` holds already.

    Each must be a PUT or DELETE of an item with a key of at most `SHORT_ITEM` bytes. No timeline may be a system
    timeline, or have accepted anything after its last entry. Return the number of the engine batch, 0 for no
    timelines.
    """
    if not timelines:
        return 0
    batch = core.engine.sequence
    if written.count(written[0]) == len(written):
        heads = heads_of(ballot, written[0])
        rows = loops.accept_all(timelines, request_ids, kinds, items, contents, written[0], batch, heads)
        core.engine.put_all(*rows)
    else:
        low = 0
        for time, alike in groupby(written):
            part = slice(low, low := low + len(list(alike)))
            columns = timelines[part], request_ids[part], kinds[part], items[part], contents[part]
            core.engine.put_all(*loops.accept_all(*columns, time, batch, heads_of(ballot, time)))
    core.versions.changed += timelines
    names = list(map(_key_of, timelines))  # not those of a message: a set finds the very same objects sooner
    core.journal.note_all(names)
    if core.quiet.watches or core.expiry.watches:
        for name, time, item in zip(names, written, items, strict=True):
            core.quiet.note(name, time, (item,))
            core.expiry.note(name, (item,))
    return batch


def first_of_life(core: Core, life: Life, timelines: Sequence[bytes]) -> list[bool]:
    """Return, for each timeline, whether a life has the right to its first entry in round 0 (see `acceptor.py`)."""
    if life[1] != FIRST_INCARNATION:
        return [False] * len(timelines)
    return [first == life[0] for first in first_replicas(timelines, core.replicas)]
