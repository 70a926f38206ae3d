"""A watch as server-sent events (*pure*): its requests, its events and their ids.

A stream begins with a `start` event. Each unnamed event is a list of changes, and contains only whole versions. Clients
discard a truncated event, so they never see half a version. Only a restart can span several events, and it starts over
after a disconnection. A `problem` event carries an error and ends the stream.

Sometimes an event cannot be completed, because a large value is gone or damaged, or the token is no longer valid. The
gateway then appends the event name `dropped` after the data, so that clients ignore the event.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from ....errors import InvalidRequest
from .types import MANY, Base64, Owner, Strict, Text, Timestamp, ValuesQuery, WithJson

START, PROBLEM, DROPPED = "start", "problem", "dropped"
HEARTBEAT_S = 15.0  # the longest silence of a stream: proxies close idle connections
MAX_OWNERS_WITH_IDS = 250  # an event id lists a version for each owner, and must fit into a header

_ID = re.compile(r"([0-9a-f]{8}):([0-9]{0,19}(?:,[0-9]{0,19})+)@([!-~]+)")
_FEW = Meta(extra_json_schema={"minItems": 1, "maxItems": MAX_OWNERS_WITH_IDS})
_LAST_EVENT_ID = "`Last-Event-ID`, as polyfills of EventSource send it. It wins over `after`."
_UNKNOWN = "0@none"  # a mark that leads to a restart

RestartLimit = Annotated[int, Meta(ge=0, description="A `restart` has only that many of a timeline's newest items.")]


class WatchQuery(ValuesQuery):
    owner: Annotated[list[bytes], _FEW] = []  # noqa: RUF012  (msgspec copies it)
    after: (
        Annotated[str, Meta(description="A version, a mark or an event's id. `Last-Event-ID` wins.", examples=["0"])]
        | UnsetType
    ) = UNSET
    lastEventId: Annotated[str, Meta(description=_LAST_EVENT_ID, examples=["0"])] | UnsetType = UNSET  # noqa: N815
    restart_limit: RestartLimit | UnsetType = UNSET
    access_token: Annotated[str, Meta(description="The token, for clients that can't set headers.")] | UnsetType = UNSET


class Watched(Owner):
    """An owner to watch.

    `after` is the last version or mark (`VERSION@CLUSTER`) that you have seen. Without it, you get only new changes.
    """

    after: int | str | UnsetType = UNSET


class WatchBody(Strict):
    owners: Annotated[list[Watched], MANY]
    restart_limit: RestartLimit | UnsetType = UNSET


class Start(Struct):
    """The first event of a stream. `owners` has the starting marks, in the form that you would send to resume."""

    cluster: str
    owners: list[Watched]


class Change(WithJson, gc=False):
    """One change of a timeline.

    After a change with `is_last`, the owner's mark is `version@cluster`. After a `restart` without `is_last`, the mark
    is `0@none`. For `clear_range`, `end_timestamp` and `end_id` give the exclusive end of the range, if it has one.
    """

    kind: Literal["put", "delete", "clear", "clear_range", "restart"]
    version: int
    is_last: bool
    timestamp: Timestamp
    written_us: int
    owner: Text = UNSET
    owner_base64: Base64 = UNSET
    id: Text = UNSET
    id_base64: Base64 = UNSET
    value: Text = UNSET
    value_base64: Base64 = UNSET
    end_timestamp: Timestamp | UnsetType = UNSET
    end_id: Text = UNSET
    end_id_base64: Base64 = UNSET


def checksum(owners: Iterable[bytes]) -> str:
    """Hash an ordered list of owners for event ids. Resuming with a different list could silently skip changes."""
    return f"{zlib.crc32(b','.join(owner.hex().encode() for owner in owners)):08x}"


def event_id(marks: Sequence[str], cluster: str, owners_checksum: str) -> str:
    """Encode the marks of a stream's owners as an event id. For a single owner, the id is the mark itself.

    >>> event_id(["3@c1", "9@none", "0@c1"], "c1", checksum([b"a", b"b", b"c"]))
    '2b22dcd3:3,,0@c1'
    """
    if len(marks) == 1:
        return marks[0]
    own = f"@{cluster}"
    versions = ",".join([mark.removesuffix(own) if mark.endswith(own) else "" for mark in marks])
    return f"{owners_checksum}:{versions}{own}"


def marks_in(after: str, owners: Sequence[bytes]) -> Sequence[int | str]:
    """Decode an event id into one mark per owner. A plain version or mark applies to all. Raises InvalidRequest."""
    parts = _ID.fullmatch(after)
    if parts is None:
        return [int(after) if re.fullmatch("[0-9]{1,19}", after) else after] * len(owners)
    versions = parts[2].split(",")
    if parts[1] != checksum(owners) or len(versions) != len(owners):
        raise InvalidRequest("this event id is of a stream with other owners: name the same, in the same order")
    return [f"{version}@{parts[3]}" if version else _UNKNOWN for version in versions]
