"""Idempotency keys: writes that are retried through another client, which can't know what the first one did (*pure*).

**Ids.** The request ids of a call are a hash of the key, its scope and all that the call writes. So every client gives
a retry the same ids, and another call with that key is simply another write. The time of a key that has one is the
stamp of its ids (`request_stamps.py`).

**What is missing is `seen`**, a version from before the first attempt. There are two ways to do without:

* The key is *taken as new*: the request is sent as any other, and found if one of the last W entries has applied it.
  That always works, but an earlier attempt from before those entries is not noticed.
* The request is sent *without* `seen`. A replica applies it only if its log lacks the id, and the stamp proves that no
  removed entry had it. That never applies it twice, whatever the clocks show, but may end as OutcomeUnknown.

A key that is marked `;retry` goes the second way. So does one whose time is over `NEW_FOR_S` ago, even if it is marked
`;first`: a retry may have overtaken an attempt that was held up.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from hashlib import sha256

import msgspec

from ...errors import InvalidRequest, OutcomeUnknown, TimeTierError, Unavailable
from ...request_stamps import stamp_at, time_of_key
from .write_requests import WriteRequest

NEW_FOR_S = 5.0
MAX_AHEAD_S = 60
KEY_PATTERN = r"^([!-:<-~]{1,255})(;first|;retry)?$"
_KEY = re.compile(KEY_PATTERN)
_HASH_BYTES = 10  # what the stamp leaves of an id

_encode = msgspec.msgpack.Encoder().encode


class IdempotencyKey:
    """The key of one attempt of a call. Equal keys of different `scope` have nothing to do with each other."""

    def __init__(self, text: str, scope: bytes) -> None:
        """Raises InvalidRequest."""
        found = _KEY.fullmatch(text)
        if found is None:
            raise InvalidRequest(
                "Idempotency-Key: pass a UUID, or other 1 to 255 visible ASCII characters without `;`. "
                "Only `;first` or `;retry` may follow"
            )
        self._key, self._attempt, self._scope = found[1].strip('"'), found[2], scope

    def check_time(self, wall_s: float) -> None:
        """Refuse a key from the future: once forgotten, it would fail all retries on its timeline until that date."""
        if (time_of_key(self._key) or 0) > wall_s + MAX_AHEAD_S:
            raise InvalidRequest(
                f"Idempotency-Key: the time in this UUID is over {MAX_AHEAD_S} s ahead of the gateway's clock. "
                "Set the clocks, or use a UUID of version 4"
            )

    def applied_to(self, requests: Sequence[WriteRequest]) -> list[WriteRequest]:
        """Give all requests of a call their ids, and return them."""
        keyed = list(requests)
        writes = [(r.timeline, r.kinds, r.keys, r.values, r.if_version, r.keep_last, r.by_item) for r in keyed]
        digest = int.from_bytes(sha256(_encode((self._scope, self._key, writes))).digest()[:_HASH_BYTES], "big")
        made_s, is_retry = time_of_key(self._key), self._attempt == ";retry"
        stamp = stamp_at(made_s or 0)
        new_until_s = -math.inf if is_retry else math.inf if made_s is None else made_s + NEW_FOR_S
        for index, request in enumerate(keyed):
            request.request_id = stamp + (digest ^ index).to_bytes(_HASH_BYTES, "big")
            request.new_until_s, request.is_retry = new_until_s, is_retry
            request.may_be_retry = self._attempt != ";first"
        return keyed

    def error_for(self, error: TimeTierError) -> TimeTierError:
        """Return the error of the call, given that of this attempt: "surely not applied" speaks for all attempts."""
        if not isinstance(error, Unavailable) or self._attempt == ";first":
            return error
        return OutcomeUnknown(
            f"this attempt failed ({error.message}), but an earlier one with its Idempotency-Key may have been "
            "applied: retry with the same key",
            retry_after_s=error.retry_after_s,
        )
