"""A watch as server-sent events (*pure*): its requests, its events and their ids.

A stream begins with a `start` event. Each unnamed event is a list of changes, and never a part of a version: a client
drops an event that is cut off, so it can't get half a version and later the whole. Only a restart takes several events,
and after a break it begins anew. A `problem` event has an error, and is the last one. An event that can't be
finished, since a large value is gone or damaged or the token has ended, gets the name `dropped` behind its data, so
that clients ignore it.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from ...errors import InvalidRequest
from .types import MANY, Base64, Owner, Strict, Text, Timestamp, ValuesQuery, WithJson

START, PROBLEM, DROPPED = "start", "problem", "dropped"
HEARTBEAT_S = 15.0  # the longest silence of a stream: proxies close idle connections
MAX_OWNERS_WITH_IDS = 250  # an id has a version of each, and must fit into a header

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
    """An owner, and the version or mark (`VERSION@CLUSTER`) that you have of it. Without one, only new changes come."""

    after: int | str | UnsetType = UNSET


class WatchBody(Strict):
    owners: Annotated[list[Watched], MANY]
    restart_limit: RestartLimit | UnsetType = UNSET


class Start(Struct):
    """The first event: where the stream begins, as a request that resumes from there has it."""

    cluster: str
    owners: list[Watched]


class Change(WithJson, gc=False):
    """One change of a timeline. After one with `is_last` the owner's mark is `version@cluster`.

    After a `restart` without `is_last` it is `0@none`. `clear_range` ends before `end_timestamp` and `end_id`, if set.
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
    """Return what ties an id to its owners and their order: with others it would skip changes unnoticed."""
    return f"{zlib.crc32(b','.join(owner.hex().encode() for owner in owners)):08x}"


def event_id(marks: Sequence[str], cluster: str, owners_checksum: str) -> str:
    """Return the id that resumes from the marks of a stream's owners. For one owner it is the mark.

    >>> event_id(["3@c1", "9@none", "0@c1"], "c1", checksum([b"a", b"b", b"c"]))
    '2b22dcd3:3,,0@c1'
    """
    if len(marks) == 1:
        return marks[0]
    own = f"@{cluster}"
    versions = ",".join([mark.removesuffix(own) if mark.endswith(own) else "" for mark in marks])
    return f"{owners_checksum}:{versions}{own}"


def marks_in(after: str, owners: Sequence[bytes]) -> Sequence[int | str]:
    """Return each owner's mark in an id; a version or a mark counts for all. Raises InvalidRequest."""
    parts = _ID.fullmatch(after)
    if parts is None:
        return [int(after) if re.fullmatch("[0-9]{1,19}", after) else after] * len(owners)
    versions = parts[2].split(",")
    if parts[1] != checksum(owners) or len(versions) != len(owners):
        raise InvalidRequest("this event id is of a stream with other owners: name the same, in the same order")
    return [f"{version}@{parts[3]}" if version else _UNKNOWN for version in versions]
