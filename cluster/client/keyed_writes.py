"""Writes with an idempotency key, which any client may repeat. Replicas remember them: `replica/state/receipts.py`.

The request id is a hash of the key, its scope and all that the call writes. So all attempts have the same id, and the
log of each timeline decides which of them is applied. Another call with that key is simply another write.

What a call writes may differ between its attempts: by the table's unit, and by the order of sets and dicts. Then it has
an *alias* too, a second id that depends on neither (`call_digests.py`), and replicas recognise it by either one. The
alias does not replace the id, because that is all that a client of cluster version 2 sends.

The alias of a `OnceKey` is a hash of the key alone. So the first call with it answers all others, and a replica that
finds the alias with another id says that the call has differed.

An attempt that finds nothing to do still gets an entry, which changes no item. Otherwise a delayed attempt could take
effect after the caller was told that none did.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from hashlib import sha256
from typing import Any, Self
from uuid import UUID

import msgspec
from msgspec.structs import replace

from ..errors import InvalidRequest, ItemExists, OutcomeUnknown, TimeTierError, Unavailable, VersionConflict
from ..keys import MAX_VALUE_BYTES
from ..messages import APPEND, DELETE, ONLY_REPLAY
from ..timelines.fences import NO_ITEM_KEY
from ..timelines.heads import HEAD_BYTES, Head, checksum_of, fingerprint
from ..timelines.request_stamps import KEYED
from .times import MICROSECONDS
from .transport.batch import version_conflict
from .transport.write_requests import PlainPuts, UnsureConflict, WriteRequest, mutations_in, timelines_in

Outcomes = list[int | TimeTierError]
WriteOne = Callable[[WriteRequest], Awaitable[int]]
WriteAll = Callable[[Sequence[WriteRequest]], Awaitable[Outcomes]]

_HASH_BYTES = 16 - len(KEYED)
_USUAL_UNIT = MICROSECONDS.to_bytes(4, "big")  # the key of an append without a time
_encode = msgspec.msgpack.Encoder().encode


class IdempotencyKey(str):
    """A checked key. Equal keys of another `scope` have nothing to do with it.

    `is_first`: the caller says that there is no other attempt. `refusal`: if set, the call is not allowed any more; it
    gets the answer of an earlier attempt, or else this error. `digest`: of the call, if it needs one. `unordered_form`:
    of the stored values of a typed table, see `typed/unordered.py`. `origin`: see `work_keys.py`.
    """

    scope = ""
    origin = b""
    is_first = False
    refusal: TimeTierError | None = None
    digest = b""
    unordered_form: Callable[[bytes], bytes | None] | None = None

    @classmethod
    def of(cls, key: str | UUID | None) -> Self | None:
        """Check the argument `idempotency_key`. Raises InvalidRequest."""
        if key is None or isinstance(key, cls):
            return key
        if not isinstance(key, str | UUID) or not key:
            raise InvalidRequest(f"idempotency_key={key!r}: pass a str that is not empty, or a UUID")
        return cls(key)

    def with_(self, **changes: Any) -> Self:
        """Return a copy with other attributes."""
        changed = copy(self)
        vars(changed).update(changes)
        return changed

    def to_bytes(self) -> bytes:
        """Return the key as UTF-8."""
        return self.encode(errors="surrogatepass")

    def request_id_for(self, content: object) -> bytes:
        """Return the id that all attempts of a call with this content share."""
        call = self.scope, self.to_bytes(), content
        return KEYED + sha256(_encode(call)).digest()[:_HASH_BYTES]

    def applied_to(self, requests: Sequence[WriteRequest]) -> Sequence[WriteRequest]:
        """Give the requests of a call, at most one for each timeline, their id. Large values may be heads already."""
        request_id = self._id_for(requests)
        alias = self._alias_for(requests)
        if type(requests) is PlainPuts and self.refusal is None and not alias:
            requests.request_id = request_id
            return requests
        each = list(requests)
        for request in each:
            request.request_id, request.alias = request_id, alias
            if self.refusal is not None:
                request.if_version = ONLY_REPLAY
        return each

    def _id_for(self, requests: Sequence[WriteRequest]) -> bytes:
        return self.request_id_for(_content_of(requests))

    def _alias_for(self, requests: Sequence[WriteRequest]) -> bytes:
        """Return the alias of a call, b"" if it needs none.

        That of appends without a time is the id that they have in a table of microseconds. So there they need none.
        """
        if self.digest:
            # A digest may come over HTTP. No receipt could answer a call with other appends.
            appends = [(one.timeline, one.kinds.count(APPEND)) for one in requests if APPEND in one.kinds]
            return self.request_id_for(("call", self.digest, appends))
        if type(requests) is PlainPuts or not any(APPEND in one.kinds and _has_other_unit(one) for one in requests):
            return b""
        usual = [
            replace(one, keys=[_USUAL_UNIT if len(key) == len(_USUAL_UNIT) else key for key in one.keys])
            for one in requests
        ]
        return self.request_id_for(_content_of(usual))

    def note_answer(self, *, differed: bool) -> None:
        """Record whether a call with this key was answered in the place of one with another id."""

    def error_for(self, error: TimeTierError) -> TimeTierError:
        """Return the error of the call, given that of this attempt: "surely not applied" speaks for all attempts."""
        if self.refusal is not None and isinstance(error, VersionConflict):
            return self.refusal
        if not isinstance(error, Unavailable) or self.is_first:
            return error
        return OutcomeUnknown(
            f"this attempt failed ({_cause_in(error)}), but another one with its idempotency key may have been "
            "applied: retry with the same key",
            retry_after_s=error.retry_after_s,
            **_group_in(error),
        )


class OnceKey(IdempotencyKey):
    """An `idempotency_key` that stands for one write to a timeline, whatever its content: `OnceKey("reply/42")`.

    The first call with it is applied. Later calls write nothing to that timeline and get the first one's answer, for
    `storage.keys_for` (24 hours). If they append more items than the first, its last position is repeated for these.
    `Table.write` does not take such a key.
    """

    _differed: list[bool]  # shared with the copies that a call makes

    def __new__(cls, key: str | UUID) -> Self:
        made = super().__new__(cls, str(IdempotencyKey.of(key or "")))
        made._differed = [False]
        return made

    @property
    def differed(self) -> bool:
        """Whether the last call with this object was not applied, because a call with other arguments came first."""
        return self._differed[0]

    def _id_for(self, requests: Sequence[WriteRequest]) -> bytes:
        # Calls that are equal by their digests must not count as different.
        return self._of_group().request_id_for(("once", self.digest or _content_of(requests)))

    def _alias_for(self, requests: Sequence[WriteRequest]) -> bytes:
        return self._of_group().request_id_for("once")

    def _of_group(self) -> IdempotencyKey:
        return IdempotencyKey(sha256(self.origin).hexdigest()) if self.origin else self

    def note_answer(self, *, differed: bool) -> None:
        self._differed[0] = differed


def after_doubt(error: TimeTierError, if_version: int = -1) -> TimeTierError:
    """Return the error of a keyed write of which an earlier attempt may have been applied, or may still be.

    Only the timeline's log speaks for all attempts. It has the receipt of an `ItemExists`, and it never returns to a
    version that it has passed. But it may yet reach an `if_version` that lies ahead.
    """
    is_passed = isinstance(error, VersionConflict) and error.version > if_version
    if is_passed or isinstance(error, ItemExists | OutcomeUnknown):
        return error
    advice = "The write may or may not have been applied: read before you retry"
    return OutcomeUnknown(f"{_cause_in(error)}. {advice}", **_group_in(error))


def _group_in(error: TimeTierError) -> dict[str, str]:
    """Return the field that names a group that is down, if the error has it."""
    return {"group": group} if (group := error.fields.get("group")) else {}


def _cause_in(error: TimeTierError) -> str:
    return error.message.replace("; the write was not applied", "")


def _has_other_unit(request: WriteRequest) -> bool:
    return any(len(key) == len(_USUAL_UNIT) and key != _USUAL_UNIT for key in request.keys)


def _content_of(requests: Sequence[WriteRequest]) -> object:
    """Return all that a call writes. Ids made from it are on disk, so it must stay the same in later releases."""
    first = requests[0]
    columns: Sequence[object]
    if len(requests) == 1:
        columns, values = (first.timeline, first.if_version, first.kinds, first.keys), first.values
    else:
        conditions, counts, kinds, keys, values = mutations_in(requests, range(len(requests)))
        columns = timelines_in(requests), conditions, counts, kinds, keys
    values = [shortened(one) if len(one) == HEAD_BYTES or len(one) > MAX_VALUE_BYTES else one for one in values]
    return columns, values, first.keep_last, first.by_item


def shortened(value: bytes) -> bytes:
    """Return the same bytes for a large value and for the head of any upload of it."""
    is_large = len(value) > MAX_VALUE_BYTES
    return fingerprint(Head(b"", 0, 0, len(value), checksum_of(value)).encode() if is_large else value)


def nothing_instead_of(request: WriteRequest) -> WriteRequest:
    """Return an attempt of a keyed request that changes nothing. It ends with `is_unchanged` unless another has won."""
    if_version = ONLY_REPLAY if request.if_version == ONLY_REPLAY else -1
    return WriteRequest(
        request.timeline, bytes((DELETE,)), [NO_ITEM_KEY], [b""], if_version, request.request_id, alias=request.alias
    )


async def write_one_once(write: WriteOne, request: WriteRequest, key: IdempotencyKey) -> int:
    """Apply a request under a key, by a function that sends requests. Return its version, or raise its error."""
    (attempt,) = key.applied_to([request])
    is_in_doubt = False
    try:
        try:
            version = await write(attempt)
        except UnsureConflict:
            is_in_doubt = True
            version = await write(attempt := nothing_instead_of(request))
    except TimeTierError as error:
        raise after_doubt(key.error_for(error)) if is_in_doubt else key.error_for(error) from None
    key.note_answer(differed=attempt.differed)
    if attempt.is_unchanged:
        raise version_conflict(request.timeline, version, request.if_version)
    return version


async def write_all_once(write: WriteAll, requests: Sequence[WriteRequest], key: IdempotencyKey) -> Outcomes:
    """Do the same as `write_one_once` for the requests of one call. Return the version or the error of each."""
    try:
        outcomes = await write(attempts := key.applied_to(requests))
    except TimeTierError as error:
        raise key.error_for(error) from None
    key.note_answer(differed=type(attempts) is not PlainPuts and any(one.differed for one in attempts))
    outcomes = [one if isinstance(one, int) else key.error_for(one) for one in outcomes]
    if key.refusal is not None and all(one is key.refusal for one in outcomes):
        raise key.refusal
    return outcomes
