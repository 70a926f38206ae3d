"""Bodies and results of the routes of consumer groups, beside those of `consumers/group_calls.py` (*pure*).

Write docstrings for users: they appear in the OpenAPI document.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, field

from ....access.consumers import group_calls as calls
from ....access.requests.changes import Change
from ....model.timelines.partitions import PARTITIONS
from . import events
from .names import joined, split
from .results import value_fields
from .types import Strict, Timestamp, WaitSeconds

_Partitions = Meta(min_length=1, max_length=PARTITIONS)


class BellQuery(Strict):
    bell: Annotated[calls.Number, Meta(description="The `bell` of your last lease.")] = 0
    wait_s: WaitSeconds = 0.0


class Bell(Struct):
    """The group's rebalance notification. If `bell` differs from the one that you sent, renew your lease."""

    bell: int


class ShareChangesBody(Strict):
    """The partitions (`shares`) and the `cursor` of a lease, or the cursor of the previous page."""

    shares: Annotated[list[calls.Partition], _Partitions]
    cursor: str | None = None
    wait_s: WaitSeconds = 0.0


class NotesBody(Strict):
    """The `generation` of a lease, and a place for each of its partitions."""

    generation: calls.Name
    places: Annotated[list[calls.NotesPlace], _Partitions]


# The header `Prefer` (RFC 7240) of an urgent read of work.
URGENT = "wait=1"


class WorkBody(Strict):
    """The `generation` of a lease, and owners that may be behind."""

    generation: calls.Name
    owners: Annotated[list[calls.Wanted], Meta(min_length=1, max_length=calls.MOST_AT_ONCE)]


class Portion(Struct):
    """The `changes` of an owner after its `position`, up to `version`. The two are equal if it is not behind.

    Where the next changes are no longer kept, the deletions come first, with `missed_deletions`, and then the
    items that still exist. If that `is_long`, read them yourself, between the times from `getLaterSpans`. Save the
    `sweep` with your progress, even if the version is the position. If you have asked without one, only the items come,
    with `missed_deletions`. With a `problem`, ask again later. `done_us`: when the position was stored, or 0.
    """

    owner: bytes = field(name="owner_base64")
    position: int
    version: int
    changes: list[events.Change]
    missed_deletions: bool
    is_long: bool
    problem: str
    done_us: int = 0
    sweep: bytes = field(default=b"", name="sweep_base64")


class Portions(Struct):
    """The portions of as many owners as fit, in any order."""

    portions: list[Portion]


class SpansBody(Strict):
    """The owner, `position` and `version` of a portion."""

    owner: calls.Owner = field(name="owner_base64")
    position: calls.Number
    version: calls.Number


class Span(Struct):
    """The times from `first` to `last`, inclusive."""

    first: Timestamp
    last: Timestamp


class Spans(Struct):
    """Spans, oldest first. They also have items of other versions."""

    spans: list[Span]


class ProgressBody(Strict):
    """The `generation` of a lease, and what to save."""

    generation: calls.Name
    progress: Annotated[list[calls.Progress], calls.FEW]


class Saved(Struct):
    """All is saved."""


def batch_as_json(batch: calls.OwnerChanges) -> Portion:
    """Convert a portion, for a `large_json.Document`. Its changes don't repeat the owner."""
    return Portion(batch.owner, batch.position, batch.version, list(map(_change_as_json, batch.changes)), *batch[4:])


def _change_as_json(change: Change) -> events.Change:
    found = events.Change(change.kind, change.version, change.is_last, str(change.timestamp), change.written_us)
    found.id, found.id_base64 = split(change.id)
    found.value, found.value_base64 = value_fields(change.value)
    if change.end is not None:
        found.end_timestamp, (found.end_id, found.end_id_base64) = str(change.end[0]), split(change.end[1])
    return found


def batch_of(found: Portion) -> calls.OwnerChanges:
    """Invert `batch_as_json`."""
    changes = [change_of(found.owner, change) for change in found.changes]
    flags = found.missed_deletions, found.is_long, found.problem, found.done_us, found.sweep
    return calls.OwnerChanges(found.owner, found.position, found.version, changes, *flags)


def change_of(owner: str | bytes, one: events.Change) -> Change:
    """Convert a change of a portion or of a watch."""
    item = int(one.timestamp), joined("id", one.id, one.id_base64), joined("value", one.value, one.value_base64)
    end = None
    if one.end_timestamp is not UNSET:
        end = int(one.end_timestamp), joined("end_id", one.end_id, one.end_id_base64)
    return Change(owner, one.version, one.kind, *item, one.written_us, one.is_last, end)
