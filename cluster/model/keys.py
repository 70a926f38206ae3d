"""Keys: encoding of timelines and items as bytes that sort in the right order.

A *timeline key* is `bucket (u32, big endian) | len(table) | table | len(owner) | owner`. It names a timeline in
every message and prefixes its rows in the engine, so all timelines of a bucket lie together. The bucket's own
*system timeline* (its cold links) has an empty table and an empty owner, and so sorts first in its bucket.

An *item key* is `timestamp (i64, sign bit flipped, big endian) | id, with 00 escaped as 00 FF | 00 01`. Comparing
item keys as bytes compares (timestamp, id); the terminator keeps that true when a version follows the key.
Newest first is the exact reverse, so readers walk item keys backwards. A page token is an item key in base64.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import itertools
import operator
import re
import struct
from collections.abc import Sequence
from numbers import Integral
from typing import Any, AnyStr
from uuid import UUID

import xxhash

from ..base.support.identifiers import identifier_bytes
from ..base.support.lazy_numpy import np, npt
from ..errors import InvalidRequest, TooLarge

Identifier = str | bytes | int | UUID
"""An owner, or the id of an item."""
TEXT_OR_BYTES = (str, bytes, bytearray, memoryview)  # no lists, although their elements would pass for owners


class PlainId(bytes):
    """An id that is not from a stored item, although it is bytes. See `TableUnit.put_refusal`."""

    __slots__ = ()


NO_ID: bytes = PlainId()
"""The id of a put whose caller has left it out."""

MAX_OWNER_BYTES = 255
MAX_ID_BYTES = 255
MAX_TABLE_BYTES = 64
MAX_VALUE_BYTES = 1 << 20  # in one row; a larger value is stored in parts, see `heads.py`
MAX_LARGE_VALUE_BYTES = 64 << 20
TABLE_NAME = re.compile(rf"(?!_)[A-Za-z0-9_.-]{{1,{MAX_TABLE_BYTES}}}")
MAX_BATCH_ITEMS = 10_000
MAX_BATCH_BYTES = 16 << 20  # in one entry of a log, without the values that are stored in parts
MAX_CALL_BYTES = 256 << 20

MIN_TIMESTAMP = -(1 << 63)
MAX_TIMESTAMP = (1 << 63) - 1

# The layout of an item's row, which replicas also send as it is: see `replica/state/rows.py`.
TIMESTAMP_BYTES = 8  # at the beginning of an item key
ITEM_KEY_END = b"\x00\x01"
VERSION_BYTES = 8  # follow it in the name of a row
ROW_HEAD_BYTES = 9  # write time and kind, before the value

_PARTS = b"+"  # ends the name of a parts table
_SIGN = 1 << 63
_BUCKET = struct.Struct(">I")
_bucket_bytes_of = operator.itemgetter(slice(_BUCKET.size))
_U64 = struct.Struct(">Q")
_END = b"\x00\x01"
_FILLED_END = _END + b"\x00\x00"
MIN_ITEM_KEY_BYTES = 8 + len(_END)  # length for an item without an id
_MAX_ITEM_KEY_BYTES = 8 + 2 * MAX_ID_BYTES + len(_END)
_PRIORITY_SEED = 0x7133  # independent of the bucket's hash, so that priorities are even within every bucket

PERMUTATIONS: dict[int, list[tuple[int, ...]]] = {n: list(itertools.permutations(range(n))) for n in (1, 3, 5)}


def timeline_hash(table: bytes, owner: bytes) -> int:
    """Return the 64-bit hash of (table, owner); its low bits give the bucket, except in a parts table."""
    return xxhash.xxh3_64_intdigest(bytes((len(table),)) + table + owner)


def timeline_key(table: bytes, owner: bytes, buckets: int) -> bytes:
    """Return the key of a timeline in a cluster with `buckets` (a power of two) buckets."""
    if table[-1:] == _PARTS:
        return parts_timeline(timeline_key(table[:-1], owner, buckets))
    head = bytes((len(table),)) + table
    bucket = xxhash.xxh3_64_intdigest(head + owner) & (buckets - 1)
    return _BUCKET.pack(bucket) + head + bytes((len(owner),)) + owner


def system_timeline(bucket: int) -> bytes:
    """Return the key of a bucket's system timeline, which holds the bucket's cold links."""
    return _BUCKET.pack(bucket) + b"\x00\x00"


def is_system(timeline: bytes) -> bool:
    """Return whether a timeline key names a bucket's system timeline."""
    return len(timeline) == 6


def is_internal(table: bytes | str) -> bool:
    """Return whether a table is internal: applications can't name it, it does not sink and is not listed."""
    return table[:1] in (b"_", "_")


def parts_table(table: AnyStr) -> AnyStr:
    """Return the name of the table that holds the parts of a table's large values. Applications can't name it."""
    return table + (_PARTS if isinstance(table, bytes) else _PARTS.decode())


def is_parts_table(table: bytes | str) -> bool:
    """Return whether a table holds the parts of another table's large values."""
    return table[-1:] == (_PARTS if isinstance(table, bytes) else _PARTS.decode())


def main_table(table: AnyStr) -> AnyStr:
    """Return the table to which a parts table belongs, and any other table itself."""
    return table[:-1] if is_parts_table(table) else table


def parts_timeline(timeline: bytes) -> bytes:
    """Return the timeline with the parts of a timeline's large values. It sorts later within the same bucket."""
    end = 5 + timeline[4]  # of the table
    return timeline[:4] + bytes((timeline[4] + 1,)) + timeline[5:end] + _PARTS + timeline[end:]


def main_timeline(parts: bytes) -> bytes:
    """Return the timeline to which a timeline of parts belongs."""
    end = 5 + parts[4]
    return parts[:4] + bytes((parts[4] - 1,)) + parts[5 : end - 1] + parts[end:]


def bucket_of(timeline: bytes) -> int:
    return int(_BUCKET.unpack_from(timeline)[0])


def bucket_prefix(bucket: int) -> bytes:
    """Return the prefix of all timeline keys of a bucket."""
    return _BUCKET.pack(bucket)


def buckets_of(timelines: Sequence[bytes]) -> npt.NDArray[np.uint32]:
    """Return the buckets of many timeline keys: uint32[n]."""
    joined = b"".join(map(_bucket_bytes_of, timelines))
    return np.frombuffer(joined, dtype=">u4").astype(np.uint32)


def split_timeline(timeline: bytes) -> tuple[int, bytes, bytes]:
    """Split a timeline key into (bucket, table, owner). Raises InvalidRequest if it is invalid."""
    try:
        table_end = 5 + timeline[4]
        table = timeline[5:table_end]
        owner = timeline[table_end + 1 :]
        if len(table) != timeline[4] or len(owner) != timeline[table_end]:
            raise IndexError
    except IndexError:
        raise InvalidRequest(f"{timeline!r} is not a timeline key") from None
    return bucket_of(timeline), table, owner


def table_in(timeline: bytes) -> bytes:
    """Return the table in a timeline key. Raises InvalidRequest."""
    return split_timeline(timeline)[1]


def owner_in(timeline: bytes) -> bytes:
    """Return the owner in a timeline key. Raises InvalidRequest."""
    return split_timeline(timeline)[2]


def has_right_bucket(timeline: bytes, buckets: int) -> bool:
    """Return whether a timeline key names the bucket that its hash gives."""
    bucket, table, owner = split_timeline(timeline)
    return bucket < buckets and (
        is_system(timeline) or timeline_hash(main_table(table), owner) & (buckets - 1) == bucket
    )


def have_right_buckets(timelines: Sequence[bytes], buckets: int) -> list[bool]:
    """Return `has_right_bucket` of many timeline keys, and False for bytes that are no timeline key."""
    found = []
    for timeline in timelines:
        try:
            end = 5 + timeline[4]  # of the table
            is_key = len(timeline) == end + 1 + timeline[end]
        except IndexError:
            is_key = False
        if is_key and timeline[end - 1] == _PARTS[0]:
            found.append(has_right_bucket(timeline, buckets))
        elif is_key and not is_system(timeline):
            digest = xxhash.xxh3_64_intdigest(timeline[4:end] + timeline[end + 1 :]) & (buckets - 1)
            found.append(timeline[:4] == _BUCKET.pack(digest))
        else:
            found.append(is_key and bucket_of(timeline) < buckets)
    return found


def priority_index(timeline: bytes, replicas: int) -> int:
    """Return the index in `PERMUTATIONS[replicas]` of the order in which to try a timeline's replicas."""
    return xxhash.xxh3_64_intdigest(timeline, seed=_PRIORITY_SEED) % len(PERMUTATIONS[replicas])


def priority_indices(timelines: Sequence[bytes], replicas: int) -> list[int]:
    """Return the `priority_index` of many timelines."""
    count, digest = len(PERMUTATIONS[replicas]), xxhash.xxh3_64_intdigest
    return [digest(timeline, _PRIORITY_SEED) % count for timeline in timelines]


def priority(timeline: bytes, replicas: int) -> tuple[int, ...]:
    """Return replica numbers in the order in which to try them; each order is equally frequent."""
    return PERMUTATIONS[replicas][priority_index(timeline, replicas)]


def first_replicas(timelines: Sequence[bytes], replicas: int) -> list[int]:
    """Return the replica of first priority of each timeline, `priority(timeline, replicas)[0]`, in bulk."""
    firsts = [order[0] for order in PERMUTATIONS[replicas]]
    count, digest = len(firsts), xxhash.xxh3_64_intdigest
    return [firsts[digest(timeline, _PRIORITY_SEED) % count] for timeline in timelines]


def digest_seed(secret: str) -> int:
    """Derive the seed of a cluster's timeline digests from its secret, so that users can't construct collisions."""
    return int.from_bytes(hashlib.blake2b(secret.encode(), digest_size=8, person=b"timelines").digest(), "little")


def timeline_digest(timeline: bytes, seed: int) -> bytes:
    """Return the 16-byte digest that represents a timeline key in version requests. `seed`: see `digest_seed`."""
    return xxhash.xxh3_128_digest(timeline, seed)


def item_key(timestamp: int, item_id: bytes = b"") -> bytes:
    """Return the sortable key of an item. `timestamp`: int64; `item_id`: at most 255 bytes."""
    if b"\x00" in item_id:
        item_id = item_id.replace(b"\x00", b"\x00\xff")
    return _U64.pack(timestamp + _SIGN) + item_id + _END


def item_keys(timestamps: npt.NDArray[np.int64]) -> list[bytes]:
    """Return the item keys of many timestamps, with empty ids."""
    width = MIN_ITEM_KEY_BYTES
    keys = np.empty((len(timestamps), width), dtype=np.uint8)
    keys[:, :8] = (timestamps ^ MIN_TIMESTAMP).astype(">i8").view(np.uint8).reshape(-1, 8)
    keys[:, 8:] = np.frombuffer(_END, dtype=np.uint8)
    found: list[bytes] = keys.view(f"V{width}").ravel().tolist()
    return found


def split_item_key(key: bytes) -> tuple[int, bytes]:
    """Split an item key into (timestamp, id)."""
    item_id = key[8:-2]
    if b"\x00" in item_id:
        item_id = item_id.replace(b"\x00\xff", b"\x00")
    return _U64.unpack_from(key)[0] - _SIGN, item_id


def follows_item_key(bound: bytes) -> bool:
    """Return whether a bound of a range is the least byte string above some item key."""
    return len(bound) > MIN_ITEM_KEY_BYTES and bound.endswith(_END + b"\x00")


def split_item_keys(keys: Sequence[bytes]) -> tuple[list[int], list[bytes]]:
    """Split item keys into their timestamps and their ids."""
    return [head - _SIGN for (head,) in map(_U64.unpack_from, keys)], item_ids(keys)


def timestamp_floor(timestamp: int) -> bytes:
    """Return the least byte string that sorts after all item keys of earlier timestamps: a bound for ranges."""
    if timestamp > MAX_TIMESTAMP:
        return b"\xff" * (_MAX_ITEM_KEY_BYTES + 1)
    return _U64.pack(max(timestamp, MIN_TIMESTAMP) + _SIGN)


def item_keys_timestamps(keys: Sequence[bytes]) -> npt.NDArray[np.int64]:
    """Return the timestamps of many item keys: int64[n]."""
    joined = b"".join(keys)
    if len(joined) == MIN_ITEM_KEY_BYTES * len(keys):  # none has an id: the usual case
        starts = np.frombuffer(joined, dtype=np.uint8).reshape(-1, MIN_ITEM_KEY_BYTES)[:, :8]
        raw = np.ascontiguousarray(starts).view(">u8").reshape(-1).astype(np.uint64)
    else:
        raw = np.frombuffer(b"".join([key[:8] for key in keys]), dtype=">u8").astype(np.uint64)
    return (raw ^ np.uint64(_SIGN)).view(np.int64)


def item_ids(keys: Sequence[bytes]) -> list[bytes]:
    """Return the ids of many item keys. If none has an id, which is usual, their total length shows it."""
    if sum(map(len, keys)) == MIN_ITEM_KEY_BYTES * len(keys):
        return [b""] * len(keys)
    return [split_item_key(key)[1] for key in keys]


def encode_token(key: bytes) -> str:
    """Encode an item key as a page token. It never expires, and is valid in every tier."""
    return base64.urlsafe_b64encode(key).decode().rstrip("=")


def encode_tokens(timestamps: Sequence[int]) -> list[str]:
    """Return page tokens for items without an id, `encode_token(item_key(timestamp))`, in bulk."""
    # Each key is padded to 12 bytes, so that all can be encoded in one go; the padding's characters are cut off.
    joined = b"".join([_U64.pack(timestamp + _SIGN) + _FILLED_END for timestamp in timestamps])
    text = base64.urlsafe_b64encode(joined).decode()
    return [text[at : at + 14] for at in range(0, len(text), 16)]


def forward_token(token: str) -> str:
    """Return a page token that is marked as leading to newer items.

    The mark is a second end of the key. No item lies between the two keys, so a release that takes the mark for a part
    of the key continues at the same item.
    """
    return encode_token(decode_token(token) + _END)


def is_forward_token(token: str) -> bool:
    """Return whether a text is the result of `forward_token`."""
    return _has_forward_mark(_token_bytes(token))


def _has_forward_mark(key: bytes) -> bool:
    return key[8:].endswith(_END + _END)  # an id has no such bytes, but a timestamp may


def _token_bytes(token: str) -> bytes:
    try:
        return base64.b64decode(token + "=" * (-len(token) % 4), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        return b""


def decode_token(token: str) -> bytes:
    """Decode a page token to an item key. Raises InvalidRequest if it is invalid."""
    key = _token_bytes(token)
    if _has_forward_mark(key):
        key = key.removesuffix(_END)
    if not 10 <= len(key) <= _MAX_ITEM_KEY_BYTES or key[-2:] != _END:
        raise InvalidRequest(f"before={token!r} is not a page token: pass the `next` of a page, or a timestamp")
    return key


def table_bytes(name: str) -> bytes:
    """Encode the name of a table as bytes. Raises InvalidRequest or TooLarge."""
    if not isinstance(name, str):
        raise InvalidRequest(f"table={name!r} is a {type(name).__name__}: pass str")
    if not name:
        raise InvalidRequest("table is empty: pass its name")
    try:
        raw = str.encode(name)
    except UnicodeEncodeError:
        raise InvalidRequest(f"table={name!r} can't be encoded as UTF-8") from None
    if len(raw) > MAX_TABLE_BYTES:
        raise TooLarge(f"table has {len(raw)} bytes, the limit is {MAX_TABLE_BYTES} bytes", limit=MAX_TABLE_BYTES)
    if not TABLE_NAME.fullmatch(name):
        raise InvalidRequest(f"table={name!r}: use only A-Z a-z 0-9 _ . - and don't start with _")
    return raw


def owner_bytes(owner: Identifier) -> bytes:
    """Return the owner as it is stored. Raises InvalidRequest or TooLarge."""
    if isinstance(owner, str):
        owner = _utf8(owner, "owner")
    elif type(owner) is not bytes:
        owner = _as_stored(owner, "owner")
    if not owner:
        raise InvalidRequest("owner is empty: pass at least one byte")
    if len(owner) > MAX_OWNER_BYTES:
        raise TooLarge(f"owner has {len(owner)} bytes, the limit is {MAX_OWNER_BYTES} bytes", limit=MAX_OWNER_BYTES)
    return owner


def owner_text(owner: bytes) -> str:
    """Return an owner in quotes for messages, with escapes for bytes that are not text."""
    return repr(owner.decode(errors="backslashreplace"))


def _as_stored(given: Any, name: str) -> bytes:
    """Return the bytes of an owner or id that is neither text nor exactly `bytes`, as `timetier load` stores it."""
    if isinstance(given, bytes):
        return _exactly(given)
    if isinstance(given, Integral) and not isinstance(given, bool) and hasattr(given, "__index__"):  # also NumPy's
        given = operator.index(given)
        if given.bit_length() > 8 * MAX_OWNER_BYTES:  # Python would refuse to print it
            raise TooLarge(f"{name} has more than {MAX_OWNER_BYTES} digits", limit=MAX_OWNER_BYTES)
    if isinstance(given, int | UUID) and (stored := identifier_bytes(given)):
        return stored
    raise InvalidRequest(f"{name}={given!r} is a {type(given).__name__}: pass str, bytes, int or UUID")


def _exactly(value: bytes) -> bytes:
    """Return the bytes of an instance of a subclass, such as `numpy.bytes_`, whatever methods the subclass overrides.

    Messages can't hold instances of subclasses, and one that can't be encoded fails all requests of its batch.
    """
    return bytes.__bytes__(value)


def _utf8(text: str, name: str) -> bytes:
    try:
        return str.encode(text)  # a subclass may override `encode`
    except UnicodeEncodeError:
        raise InvalidRequest(f"{name}={text!r} can't be encoded as UTF-8: pass bytes") from None


def check_id(item_id: Identifier) -> bytes:
    """Return the item id as it is stored. Raises InvalidRequest or TooLarge."""
    if isinstance(item_id, str):
        item_id = _utf8(item_id, "id")
    elif type(item_id) is not bytes:
        item_id = bytes(item_id) if type(item_id) is PlainId else _as_stored(item_id, "id")
    if len(item_id) > MAX_ID_BYTES:
        raise TooLarge(f"id has {len(item_id)} bytes, the limit is {MAX_ID_BYTES} bytes", limit=MAX_ID_BYTES)
    return item_id


def check_timestamp(timestamp: int) -> int:
    """Return the timestamp as int64. Raises InvalidRequest."""
    try:
        timestamp = operator.index(timestamp)
    except TypeError:
        raise InvalidRequest(f"timestamp={timestamp!r} is a {type(timestamp).__name__}: pass an int") from None
    if not MIN_TIMESTAMP <= timestamp <= MAX_TIMESTAMP:
        raise InvalidRequest(f"timestamp={timestamp} does not fit in 64 bits")
    return timestamp


def check_value(value: bytes) -> bytes:
    """Return a value of at most 64 MiB as bytes. Raises InvalidRequest or TooLarge."""
    if type(value) is not bytes:
        if not isinstance(value, bytes):
            raise InvalidRequest(f"value is a {type(value).__name__}: pass bytes")
        value = _exactly(value)
    if len(value) > MAX_LARGE_VALUE_BYTES:
        message = f"value has {len(value)} bytes, the limit is {MAX_LARGE_VALUE_BYTES} bytes"
        raise TooLarge(message, limit=MAX_LARGE_VALUE_BYTES)
    return value
