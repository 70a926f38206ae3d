"""Calls for many owners with bad items: each costs only its own timeline, and is named."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from timetier.cluster.errors import Expired, Forbidden, InvalidRequest, Rejected, WriteManyError

from . import over_http
from .model import DAY_S, Owner, parts_of, policy_of, raw
from .refusals import MISSES, is_too_old, operations_of, refused_instants
from .units import OTHER_UNIT, has_other_unit
from .writes import Writes, key_of

Reason = tuple[type[Rejected], str]
"""The class of an error, and words in its message."""

_FAR_S = 250 * 365 * DAY_S  # beyond the real clock too, by which a gateway goes


class Batches(Writes):
    _outside: dict[int, Reason] | None = None  # the timestamps of the present step that a bound refuses

    def put_fleet(self, owner: Owner, bound: str, method: str) -> None:
        """Write readings of some devices, while a table or a token bounds their times. One device's clock is wrong."""
        now, day = self._now_us(), DAY_S * 1_000_000
        wrong = {"max_ahead": now + 3 * day, "max_behind": now - 3 * day, "token": _FAR_S * 1_000_000}[bound]
        times = [("fleet", now), (owner, now), (owner, wrong), ("fleet/2", now + 1), (owner, wrong + 1)]
        items = [(who, at, b"r") if method == "put_many" else (who, b"r", at) for who, at in times]
        with self._bounded(bound) as reason:
            self._outside = reason and dict.fromkeys([wrong, wrong + 1], reason)
            try:
                getattr(self, method)("plain", items)
            finally:
                self._outside = None

    @contextmanager
    def _bounded(self, bound: str) -> Iterator[Any]:
        if bound == "token":
            with mock.patch.object(over_http, "RIGHTS", replace(over_http.RIGHTS, max_ahead_s=_FAR_S / 4)):
                yield None if self.store is self.direct else (Forbidden, "may not write more than")
            return
        self.heal()
        with self._within_a_day(bound):
            yield InvalidRequest, bound

    @contextmanager
    def _within_a_day(self, bound: str) -> Iterator[None]:
        self.cluster.set_policy("plain", replace(self.model.policy("plain"), **{bound: DAY_S * 1_000_000}))
        self.wait()
        yield
        self._publish_policy("plain")

    def delete_many(self, table: str, keys: Sequence[Any], **options: Any) -> None:
        results = self._write(table, [key[0] for key in keys], len(keys), "delete_many", keys, **options)
        done = [(key, one) for key, one in zip(keys, results or [], strict=False) if isinstance(one, int)]
        deleted = defaultdict(list)
        for (owner, *rest), _ in done:
            deleted[raw(owner)].append(key_of(table, *rest))
        expected = {owner: self.model.write(table, owner, deleted=its) for owner, its in deleted.items()}
        assert all(version == expected[raw(key[0])] for key, version in done)

    def delete_since_digits(self, table: str, owner: Owner, name: str, digits: int) -> None:
        """Delete by a bound that reads as a year or a date. Only a table of other numbers takes it."""
        bound: dict[str, Any] = {name: digits}
        if not policy_of(table).has_times:
            self.delete_range(table, owner, **bound)
            return
        with pytest.raises(InvalidRequest, match="reads as a date"):
            self.store.table(table).delete_range(owner, **bound)

    def _write(self, table: str, owners: list[Owner], size: int, method: str, *arguments: Any, **options: Any) -> Any:
        is_many = method.endswith("_many") and options.get("if_version") is None
        if not is_many or not (bad := self._bad_items(table, method, arguments[0])):
            return super()._write(table, owners, size, method, *arguments, **options)
        items, values = arguments[0], [part for item in arguments[0] for part in item[1:3] if type(part) is bytes]
        reads = len(items) * (method == "delete_many")
        with (
            self._costs(table, [*{*map(raw, owners)}], size + reads, pages=2 + 2 * reads, parts=parts_of(values)),
            pytest.raises(WriteManyError) as failed,
        ):
            self._call(table, method, items, **options)
        self._check_failure(table, method, items, bad, failed.value)
        if self._key:  # a retry gets the same answers, and writes nothing
            with pytest.raises(WriteManyError) as again:
                self._call(table, method, items, **options)
            assert list(map(_outcome, again.value.results)) == list(map(_outcome, failed.value.results))
        self.wait()  # or late messages would count towards the cost of the next call
        return failed.value.results

    def _bad_items(self, table: str, method: str, items: Sequence[Any]) -> dict[int, list[Reason]]:
        """Return why each bad item may be refused."""
        whole, bad = operations_of(method, (items,), {}), {}
        for index, item in enumerate(items):
            owner = raw(item[0])
            (one,) = operations_of(method, ([item],), {})[owner]
            if one.timestamp is None:
                continue
            timestamp, reasons = key_of(table, one.timestamp)[0], list[Reason]()
            if has_other_unit(table, method, ([item],), {}):
                reasons.append((InvalidRequest, OTHER_UNIT))
            if is_too_old(self.model, table, [one], self._now_us()):
                reasons.append((Expired, "have expired"))
            if timestamp in (self._outside or {}):
                reasons.append((self._outside or {})[timestamp])
            if one.kind == "delete" and timestamp in refused_instants(self.model, table, owner, whole[owner]):
                reasons.append((InvalidRequest, MISSES))
            if reasons:
                bad[index] = reasons
        return bad

    def _check_failure(
        self, table: str, method: str, items: Sequence[Any], bad: dict[int, list[Reason]], error: WriteManyError
    ) -> None:
        owners, places = [raw(item[0]) for item in items], [_place(table, method, item) for item in items]
        refused = {owners[index] for index in bad}
        assert [isinstance(one, Exception) for one in error.results] == [owner in refused for owner in owners]
        assert not (error.written and isinstance(error, Rejected)), "it says that nothing was written"
        for owner, result in zip(owners, error.results, strict=True):
            if owner in refused:
                assert isinstance(result, Rejected) and result.index in error.bad_items
                assert (raw(result.owner), result.timestamp, result.id) == places[result.index]
                assert owners[result.index] == owner
        for index, named in error.bad_items.items():
            # An item may be given twice, in two ways. A timeline is told one reason at a time, for all that have it.
            reasons = [reason for at in bad if places[at] == places[index] for reason in bad[at]]
            told = [(kind, words) for kind, words in reasons if isinstance(named, kind) and words in named.message]
            assert told, f"item {index} is refused in vain: {named}"
            assert {at for at in bad if owners[at] == owners[index] and told[0] in bad[at]} <= error.bad_items.keys()


def _place(table: str, method: str, item: Any) -> tuple[Any, ...]:
    if method == "append_many":
        return (raw(item[0]), *key_of(table, item[2])) if item[2:] and item[2] is not None else ()
    return raw(item[0]), *key_of(table, item[1], *item[3 if method == "put_many" else 2 :])


def _outcome(result: Any) -> Any:
    return type(result) if isinstance(result, Exception) else result
