"""Idempotency keys: any write can be made under one, and be repeated after any other steps."""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import pytest
from timetier.cluster.client.keyed_writes import OnceKey
from timetier.cluster.errors import ItemExists, KeyReused, OutcomeUnknown

from .cluster import Shape
from .model import parts_of
from .writes import Writes


class _Keyed(NamedTuple):
    """A call that was applied. `make`: makes it again, by the present client."""

    make: partial[Any]
    answer: Any


class Keys(Writes):
    """`keyed`: the calls whose keys the cluster must still know."""

    def __init__(self, shape: Shape) -> None:
        self.keyed: list[_Keyed] = []
        super().__init__(shape)

    def with_key(self, key: str, method: str, /, *arguments: Any, **options: Any) -> None:
        """Take a step of `Writes` that makes one call, under a new key."""
        self._key, known, versions = key, len(self.keyed), self._versions()
        try:
            getattr(self, method)(*arguments, **options)
        finally:
            self._key = None
        if self._versions() == versions:  # an empty batch or span is no write: it tells the present version
            del self.keyed[known:]

    def repeat(self, number: int) -> None:
        """Repeat one of the `keyed` calls. It gets its first answer, and the model stays as it is."""
        call = self.keyed[number]
        try:
            again = call.make()
        except ItemExists as exists:
            again = ItemExists, exists.version
        assert again == call.answer

    def reuse(self, number: int, if_version: int) -> None:
        """Use the key of one of the `keyed` calls with other content, and with another version. Neither writes."""
        make, answer = self.keyed[number]
        table, method, first = make.args[:3]
        if method == "write" or isinstance(key := make.keywords["idempotency_key"], OnceKey):
            return
        is_many = method.endswith("_many")
        with pytest.raises(KeyReused):
            super()._call(table, "delete", first[0][0] if is_many else first, 0, id="never", idempotency_key=key)
        if not (is_many or method == "pop" or make.keywords.get("if_absent")):
            assert make(if_version=if_version) == answer

    def drop_table(self, table: str) -> None:
        """A drop also takes the parts that were kept for the answers of `pop`."""
        super().drop_table(table)
        pops = [one for one in self.keyed if one.make.args[:2] == (table, "pop") and one.answer]
        for call in [one for one in pops if parts_of([one.answer.value])]:
            with pytest.raises(OutcomeUnknown, match="erased"):
                call.make()
            self.keyed.remove(call)

    def pass_days(self, days: int) -> None:
        super().pass_days(days)
        self.keyed.clear()

    def restore(self, **changes: Any) -> None:
        super().restore(**changes)
        self.keyed.clear()

    def _versions(self) -> int:
        return sum(timeline.version for timeline in self.model.timelines.values())

    def _call(self, table: str, method: str, /, *arguments: Any, **options: Any) -> Any:
        if self._key is None:
            return super()._call(table, method, *arguments, **options)
        make = partial(super()._call, table, method, *arguments, **options, idempotency_key=self._key)
        try:
            answer = make()
        except ItemExists as exists:
            self.keyed.append(_Keyed(make, (ItemExists, exists.version)))
            raise
        self.keyed.append(_Keyed(make, answer))
        return answer
