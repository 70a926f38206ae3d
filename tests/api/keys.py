"""Idempotency keys: any write can be made under one, and be repeated after any other steps."""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import pytest
from timetier.cluster.access.requests.keyed_writes import OnceKey
from timetier.cluster.errors import ItemExists, KeyReused, OutcomeUnknown, VersionConflict, WriteManyError

from .cluster import Shape
from .model import parts_of, raw
from .writes import Writes

_NEVER_REACHED = 10**9  # a version


class _Keyed(NamedTuple):
    """A call that was applied. `make`: makes it again, by the present client."""

    make: partial[Any]
    answer: Any


def _has_tag(make: partial[Any]) -> bool:
    """Return whether other content under the key of a call is refused."""
    return not isinstance(make.keywords["idempotency_key"], OnceKey)


class Keys(Writes):
    """`keyed`: the calls whose keys the cluster must still know."""

    def __init__(self, shape: Shape) -> None:
        self.keyed: list[_Keyed] = []
        self._keyed_at_backup: list[_Keyed] = []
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
        method = make.args[1]
        if not _has_tag(make):
            return
        with pytest.raises(KeyReused):
            self._with_other_content(make)
        if not (method.endswith("_many") or method in ("pop", "write") or make.keywords.get("if_absent")):
            assert make(if_version=if_version) == answer

    def write_in_attempts(self, key: OnceKey) -> None:
        """Write a batch under a `work.key` that has written nothing to its timeline. It grows with each attempt."""
        table, items = self.store.table("plain"), [("further", number % 2, b"%d" % number) for number in range(4)]
        versions = []
        for count, (owner, timestamp, value) in enumerate(items[:3], 1):
            attempt = key.with_(written={})
            versions.append(self.model.write("plain", owner, {(timestamp, b""): value}))
            assert table.put_many(items[:count], idempotency_key=attempt) == versions
            with pytest.raises(KeyReused, match="`part`"):
                table.put(owner, 9, b"a second write", idempotency_key=attempt)
        with pytest.raises(WriteManyError) as raised:
            table.put_many([("further", 0, b"other"), *items[1:]], idempotency_key=key.with_(written={}))
        *answered, left_out = raised.value.results
        assert answered == versions and isinstance(left_out, KeyReused)
        self.wait()  # or late messages would count towards the cost of the next call

    def _with_other_content(self, make: partial[Any], **options: Any) -> None:
        table, method, first = make.args[:3]
        owner, key = first[0][0] if method.endswith(("_many", "write")) else first, make.keywords["idempotency_key"]
        super()._call(table, "delete", owner, 0, id="never", idempotency_key=key, **options)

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
        self._keyed_at_backup.clear()

    def backup(self) -> None:
        super().backup()
        self._keyed_at_backup = list(self.keyed)

    def restore(self, **changes: Any) -> None:
        """The keys of the backup's writes hold, and later ones are free. A backup lacks items popped before a wipe."""
        saved = {id(one) for one in self._keyed_at_backup}
        lost = [one.make for one in self.keyed if id(one) not in saved and _has_tag(one.make)]
        super().restore(**changes)
        kept = [one for one in self._keyed_at_backup if not self._may_be_left_out(one)]
        self.keyed = [one for one in kept if not self._has_lost_its_item(one)]
        for make in lost:
            with pytest.raises(VersionConflict):
                self._with_other_content(make, if_version=_NEVER_REACHED)

    def _may_be_left_out(self, call: _Keyed) -> bool:
        """Keys go with the timeline of an erased owner. A call for several owners may have had that one."""
        table, _, whose = call.make.args[:3]
        owners = {owner for its_table, owner in self.left_out if its_table == table}
        return raw(whose) in owners if isinstance(whose, str | bytes) else bool(owners)

    def _has_lost_its_item(self, call: _Keyed) -> bool:
        table, method, owner = call.make.args[:3]
        if method != "pop" or call.answer is None:
            return False
        try:
            assert call.make() == call.answer
        except OutcomeUnknown:
            assert self.model.timeline(table, owner).spans, "only the deletion of more than one item takes it"
            return True
        return False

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
