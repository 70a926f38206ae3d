"""The idempotency keys of a consumer group's work (*pure*).

A key has an *origin*, which names table, group and change, and goes with it over HTTP. So a gateway can tell without
any state whose key it is. If the token may work in that group, the write gets an alias from the hash of the origin, as
that of a direct client does. No token reaches any other key of direct clients: it would need an origin with that hash.

The origin also gives the write its hold (`timelines/holds.py`), whatever the token: only those who have had the group's
work know its generation.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from hashlib import sha256
from typing import Annotated, Any

import msgspec

from ...errors import InvalidRequest, Rejected
from ...model.keys import item_key, owner_bytes, table_bytes, timeline_key
from ...model.timelines.erasures import digest_of
from ...model.timelines.holds import Hold
from ...model.timelines.partitions import partition_of
from ..requests.changes import Change
from ..requests.keyed_writes import IdempotencyKey, OnceKey
from .group_calls import checked_group
from .positions import POSITION, RECORD, position_timelines

RESTORED = "."  # in the generation of a restored group, between that in the backup and the restore's mark
_LONGEST_PART = 500  # characters: the origin has to fit in a header

_position_timelines = lru_cache(maxsize=64)(position_timelines)
_Place = tuple[Annotated[int, msgspec.Meta(gt=0)], msgspec.Raw, msgspec.Raw, msgspec.Raw, msgspec.Raw]
_decode_origin = msgspec.msgpack.Decoder(tuple[tuple[str, str, str, bytes, _Place], msgspec.Raw]).decode


def work_key(
    table: str, group: str, generation: str, owner: bytes, change: Change[Any], part: str, deleted_at: int = 0
) -> OnceKey:
    """Return `Work.key`. Receipts of it are on disk, so it must stay the same in later releases.

    `deleted_at`: for the gap of a sweep, the last version among the deletions that it stands for. The same gap comes
    again for later ones, and a logged deletion may have the same bounds.
    """
    try:
        place = change.version, change.kind, change.timestamp, change.id, change.end
    except AttributeError:
        raise InvalidRequest(f"change is a {type(change).__name__}: pass one of the work's `changes`") from None
    meant = table, group, generation.partition(RESTORED)[0], owner, place
    sweep = (deleted_at,) if deleted_at else ()
    try:
        key = OnceKey(sha256(msgspec.msgpack.encode((meant, part, *sweep))).hexdigest())
    except (TypeError, ValueError, OverflowError):
        raise InvalidRequest(f"part={part!r:.80}: pass valid text") from None
    short = sha256(part.encode()).digest() if isinstance(part, str) and len(part) > _LONGEST_PART else part
    key.origin = msgspec.msgpack.encode((meant, {deleted_at: short} if sweep else short))
    key.hold_in = partial(_hold_in, *meant[:4], change.version)
    return key


def take_origin(key: IdempotencyKey, origin_hex: str, may_work_on: Callable[[str], bool]) -> None:
    """Give a key that has come over HTTP what follows from its origin. Raises InvalidRequest."""
    try:
        origin = bytes.fromhex(origin_hex)
        (table, group, generation, owner, place), _ = _decode_origin(origin)
        table_bytes(table), checked_group(group), owner_bytes(owner)
    except (ValueError, RecursionError, msgspec.DecodeError, Rejected):
        raise InvalidRequest("Idempotency-Origin does not belong to a consumer's work: leave it out") from None
    key.hold_in = partial(_hold_in, table, group, generation, owner, place[0])
    if may_work_on(table):
        key.origin = origin


def _hold_in(table: str, group: str, generation: str, owner: bytes, version: int, buckets: int) -> Hold:
    partition = partition_of(timeline_key(table.encode(), owner, buckets))
    timeline = _position_timelines(table.encode(), group, buckets)[partition]
    return Hold(timeline, item_key(POSITION, digest_of(owner)), version, item_key(RECORD), generation)
