"""Writes with an idempotency key, which any client may repeat. Replicas remember them: `replica/state/receipts.py`.

Each request has a *tag*: a hash of the key and its scope, and one of what the request writes. A replica that finds the
key in a receipt gives the first answer if the content is the same, and else refuses. So the log of each timeline
decides which attempt is applied.

The request id is a hash of the key, its scope and the whole call. If the call's bytes depend on the table's unit, or on
the order of sets and dicts, it also has an *alias* that does not (`call_digests.py`). A receipt with either answers the
request, whatever its tag. Receipts that release 0.8 has stored know calls only by these two.

Each batch of `Table.write` has a key of its own for its id and alias. Its tags are made from the caller's key, and from
the number of batches that each owner has had before (`idempotency/batch_numbers.py`).

A `OnceKey` has no tag. Its alias is a hash of the key alone. So the first call with it answers all others, and a
replica that finds the alias with another id says that the call has differed. A `work.key` is such a key with two more
rules: see `further_items.py`, and `work_attempts.py`.

An attempt that finds nothing to do still gets an entry, which changes no item. Otherwise a delayed attempt could take
effect after the caller was told that none did.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from itertools import repeat
from operator import add
from types import MappingProxyType
from typing import Any, Self
from uuid import UUID

import msgspec
from msgspec.structs import replace
from xxhash import xxh32_digest

from ...base.support.public_names import public
from ...errors import InvalidRequest, ItemExists, KeyReused, OutcomeUnknown, TimeTierError, Unavailable, VersionConflict
from ...model.keys import split_timeline
from ...model.messages import APPEND, DELETE, ONLY_REPLAY
from ...model.placement.topology import Topology
from ...model.timelines.extents import EXTENTS
from ...model.timelines.fences import NO_GUARD, NO_ITEM_KEY
from ...model.timelines.holds import Hold
from ...model.timelines.id_kinds import ID_BYTES, KEYED, TAG, TAG_KEY_BYTES, without_tag
from .batch import version_conflict
from .further_items import Pieces, as_a_whole
from .request_contents import (
    content_for_timeline,
    content_of,
    extent_of_first,
    has_other_unit,
    in_usual_unit,
    shortened_all,
)
from .work_attempts import Written, all_in_attempt, one_in_attempt
from .write_requests import PlainPuts, UnsureConflict, WriteRequest, are_versions, timelines_in

Outcomes = list[int | TimeTierError]
WriteOne = Callable[[WriteRequest], Awaitable[int]]
ReadVersion = Callable[[bytes], Awaitable[int]]
WriteAll = Callable[[Sequence[WriteRequest]], Awaitable[Outcomes]]

_encode = msgspec.msgpack.Encoder().encode


class IdempotencyKey(str):
    """A checked key, with what a call has to know about it.

    It is a `str` because `OnceKey` is one to programs, and in pickles. So `==` and `hash` see only the text. To compare
    keys, add the `scope`; the other attributes describe a call, not the key.
    """

    scope = ""  # equal keys of another scope have nothing to do with it
    is_first = False  # the caller says that there is no other attempt
    refusal: TimeTierError | None = None  # the call is forbidden by now: it gets an earlier attempt's answer, or this
    digest = b""  # of the call, if it needs one
    unordered_form: Callable[[bytes], bytes | None] | None = None  # of a typed table's values, see `typed/unordered.py`

    # Of a `work.key`.
    origin = b""  # see `work_keys.py`
    hold_in: Callable[[int], Hold] | None = None  # gives its hold in a cluster with that many buckets
    written: Written | None = None  # see `work_attempts.py`
    skipped: int | None = None  # it is the key of one of the `Pieces` of a batch, which follows so many items

    # Of a batch of `Table.write`.
    whole: IdempotencyKey | None = None  # the caller's key
    batch_numbers: Mapping[bytes, int] = MappingProxyType({})  # by owner, how many batches it has had before
    batch_number = 0  # the same for the other owners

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
        changed = str.__new__(type(self), self)  # `copy` takes ten times as long
        vars(changed).update(vars(self), **changes)
        return changed

    def to_bytes(self) -> bytes:
        """Return the key as UTF-8."""
        return self.encode(errors="surrogatepass")

    def request_id_for(self, content: object) -> bytes:
        """Return the id that all attempts of a call with this content share."""
        call = self.scope, self.to_bytes(), content
        return (KEYED + sha256(_encode(call)).digest())[:ID_BYTES]

    def applied_to(self, requests: Sequence[WriteRequest], topology: Topology) -> Sequence[WriteRequest]:
        """Give the requests of a call, at most one for each timeline, their ids. Large values may be heads already."""
        request_id = self._id_for(requests)
        alias = self._alias_for(requests)
        last_ids = self._last_ids(requests, topology)
        if type(requests) is PlainPuts and self.refusal is None and not alias:
            requests.request_id, requests.tags = request_id, last_ids
            return requests
        each = list(requests)
        for request, last in zip(each, last_ids or repeat(b""), strict=False):
            request.request_id, request.alias = request_id, alias + last
            if self.refusal is not None or request.only_replays:
                request.if_version = ONLY_REPLAY
        return each

    def _last_ids(self, requests: Sequence[WriteRequest], topology: Topology) -> list[bytes]:
        """Return for each request what follows its alias; [] for nothing."""
        if type(requests) is PlainPuts:
            contents = map(add, requests.keys, shortened_all(requests.values))
        else:
            contents = map(content_for_timeline, requests)
        if not self.batch_numbers:
            return list(map(self._start_of_tag(self.batch_number).__add__, map(xxh32_digest, contents)))
        batch_numbers = list(map(self.batch_number_of, timelines_in(requests)))
        starts = {batch_number: self._start_of_tag(batch_number) for batch_number in set(batch_numbers)}
        return list(map(add, map(starts.get, batch_numbers), map(xxh32_digest, contents)))

    def batch_number_of(self, timeline: bytes) -> int:
        """Return how many batches of its `Table.write` a timeline has had before this one."""
        return self.batch_numbers.get(split_timeline(timeline)[2], self.batch_number)

    def _start_of_tag(self, batch_number: int) -> bytes:
        key = (self.whole or self).to_bytes()
        return (TAG + sha256(_encode((self.scope, key, batch_number) if batch_number else (self.scope, key))).digest())[
            :TAG_KEY_BYTES
        ]

    def _id_for(self, requests: Sequence[WriteRequest]) -> bytes:
        return self.request_id_for(content_of(requests))

    def _alias_for(self, requests: Sequence[WriteRequest]) -> bytes:
        """Return the alias of a call, b"" if it needs none.

        That of appends without a time is the id that they have in a table of microseconds. So there they need none.
        """
        if self.digest:
            # A digest may come over HTTP. No receipt could answer a call with other appends.
            appends = [(one.timeline, one.kinds.count(APPEND)) for one in requests if APPEND in one.kinds]
            return self.request_id_for(("call", self.digest, appends))
        if type(requests) is PlainPuts or not any(APPEND in one.kinds and has_other_unit(one) for one in requests):
            return b""
        usual = [replace(one, keys=in_usual_unit(one.keys)) for one in requests]
        return self.request_id_for(content_of(usual))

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


@public
class OnceKey(IdempotencyKey):
    """An `idempotency_key` that stands for one write to a timeline, whatever its content: `OnceKey("reply/42")`.

    Later calls with it write nothing to that timeline, not even further items, and get the first one's answer.
    `Table.write` does not take such a key. `Work.key` has other rules for further items.
    """

    _differed: list[bool]  # shared with the copies that a call makes

    def __new__(cls, key: str | UUID) -> Self:
        made = super().__new__(cls, str(IdempotencyKey.of(key or "")))
        made._differed = [False]
        return made

    @property
    def differed(self) -> bool:
        """Whether the last call with this object got the answer of a call with other arguments, which came first."""
        return self._differed[0]

    def _id_for(self, requests: Sequence[WriteRequest]) -> bytes:
        # Calls that are equal by their digests must not count as different.
        return self._of_group().request_id_for(("once", self.digest or content_of(requests)))

    def _alias_for(self, requests: Sequence[WriteRequest]) -> bytes:
        return self._of_group().request_id_for("once")

    def _last_ids(self, requests: Sequence[WriteRequest], topology: Topology) -> list[bytes]:
        if self.hold_in is None:
            return []
        hold = self.hold_in(topology.buckets)
        if not EXTENTS.is_open(topology.cluster_version):
            return [hold.listed()] * len(requests)
        return [replace(hold, extent=extent_of_first(one, len(one.keys))).listed() for one in requests]

    def _of_group(self) -> IdempotencyKey:
        key = IdempotencyKey(sha256(self.origin).hexdigest()) if self.origin else self
        if self.skipped:
            key = IdempotencyKey(key.request_id_for(("after", self.skipped)).hex()).with_(scope=key.scope)
        return key

    def note_answer(self, *, differed: bool) -> None:
        if not self.skipped:
            self._differed[0] = differed


def after_doubt(error: TimeTierError, if_version: int = -1) -> TimeTierError:
    """Return the error of a keyed write of which an earlier attempt may have been applied, or may still be.

    Only the timeline's log speaks for all attempts. It has the receipts behind `ItemExists` and `KeyReused`, and it
    never returns to a version that it has passed. But it may yet reach an `if_version` that lies ahead.
    """
    is_passed = isinstance(error, VersionConflict) and error.version > if_version
    if is_passed or isinstance(error, ItemExists | KeyReused | OutcomeUnknown):
        return error
    advice = "The write may or may not have been applied: read before you retry"
    return OutcomeUnknown(f"{_cause_in(error)}. {advice}", **_group_in(error))


def _group_in(error: TimeTierError) -> dict[str, str]:
    """Return the field that names a group that is down, if the error has it."""
    return {"group": group} if (group := error.fields.get("group")) else {}


def _cause_in(error: TimeTierError) -> str:
    return error.message.replace("; the write was not applied", "")


def nothing_instead_of(request: WriteRequest) -> WriteRequest:
    """Return an attempt of a keyed request that changes nothing. It ends with `is_unchanged` unless another has won."""
    if_version = ONLY_REPLAY if request.if_version == ONLY_REPLAY else -1
    return WriteRequest(
        request.timeline, bytes((DELETE,)), [NO_ITEM_KEY], [b""], if_version, request.request_id, alias=request.alias
    )


async def write_one_once(
    write: WriteOne, read_version: ReadVersion, topology: Topology, request: WriteRequest, key: IdempotencyKey
) -> int:
    """Apply a request under a key, by a function that sends requests. Return its version, or raise its error.

    `read_version`: a strong read, whose result `write` then passes on as seen.
    """
    if key.hold_in is not None and key.skipped is None:
        send = partial(_one_in_pieces, partial(write_one_once, write, read_version, topology), request, key)
        return await one_in_attempt(key.written, topology.cluster_id, request, send)
    (attempt,) = key.applied_to([request], topology)
    is_in_doubt = False
    try:
        try:
            version = await write(attempt)
        except UnsureConflict:
            is_in_doubt = True
            attempt = nothing_instead_of(request)
            attempt.alias = without_tag(attempt.alias)  # it ends this call, and leaves the key to one that succeeds
            version = await write(attempt)
        except VersionConflict as conflict:
            if key.is_first or not attempt.alias or conflict.version <= attempt.if_version:
                raise
            version = await _later_answer(conflict, write, read_version, attempt)
    except TimeTierError as error:
        raise after_doubt(key.error_for(error)) if is_in_doubt else key.error_for(error) from None
    key.note_answer(differed=attempt.differed)
    if attempt.is_unchanged:
        raise version_conflict(request.timeline, version, request.if_version)
    return version


async def _later_answer(
    conflict: VersionConflict, write: WriteOne, read_version: ReadVersion, request: WriteRequest
) -> int:
    """Return the answer of a call that has used the key after the version of a conflict. Without one, raise that.

    A replica that lags can tell that a condition has failed for good, and still lack such a receipt.
    """
    current = await read_version(request.timeline)
    if current > conflict.version:
        # It can't be applied any more, so no value has to travel again.
        request.values, request.guard, request.known_size_bytes = [b""] * len(request.keys), NO_GUARD, -1
        try:
            return await write(request)
        except VersionConflict as again:
            if again.version < current:
                request.if_version = ONLY_REPLAY  # which a majority decides, at the price of a Prepare
                with suppress(VersionConflict):
                    return await write(request)
    raise conflict


async def write_all_once(
    write: WriteAll, topology: Topology, requests: Sequence[WriteRequest], key: IdempotencyKey
) -> Outcomes:
    """Do the same as `write_one_once` for the requests of one call. Return the version or the error of each."""
    if key.hold_in is not None and key.skipped is None:
        send = partial(_all_in_pieces, partial(write_all_once, write, topology), key)
        return await all_in_attempt(key.written, topology.cluster_id, requests, send)
    try:
        outcomes = await write(attempts := key.applied_to(requests, topology))
    except TimeTierError as error:
        raise key.error_for(error) from None
    key.note_answer(differed=type(attempts) is not PlainPuts and any(one.differed for one in attempts))
    if are_versions(outcomes):
        return outcomes
    outcomes = [one if isinstance(one, int) else key.error_for(one) for one in outcomes]
    if key.refusal is not None and all(one is key.refusal for one in outcomes):
        raise key.refusal
    if isinstance(first := outcomes[0], KeyReused) and all(isinstance(one, KeyReused) for one in outcomes):
        raise first
    return outcomes


async def _one_in_pieces(
    write: Callable[[WriteRequest, IdempotencyKey], Awaitable[int]], request: WriteRequest, key: IdempotencyKey
) -> int:
    async def write_all(requests: Sequence[WriteRequest], its_key: IdempotencyKey) -> Outcomes:
        return [await write(requests[0], its_key)]

    if isinstance(outcome := as_a_whole((await _all_in_pieces(write_all, key, [request]))[0]), TimeTierError):
        raise outcome
    return outcome


async def _all_in_pieces(
    write: Callable[[Sequence[WriteRequest], IdempotencyKey], Awaitable[Outcomes]],
    key: IdempotencyKey,
    requests: Sequence[WriteRequest],
) -> Outcomes:
    """Write the requests of a call under a `work.key`, and then their further items."""
    ways = [Pieces(request) for request in requests]
    while left := [way for way in ways if way.next is not None]:
        skipped = min(way.answered for way in left)
        due = [way for way in left if way.answered == skipped]
        try:
            outcomes = await write([way.next for way in due if way.next], key.with_(skipped=skipped))
        except TimeTierError as error:
            if not skipped:
                raise
            outcomes = [error] * len(due)
        for way, outcome in zip(due, outcomes, strict=True):
            way.take(outcome)
    # One that only asks for the answer of an earlier attempt has none, unless all its items have.
    pairs = zip(ways, requests, strict=True)
    return [as_a_whole(way.outcome()) if key.refusal or one.only_replays else way.outcome() for way, one in pairs]
