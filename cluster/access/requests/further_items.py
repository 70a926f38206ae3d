"""A batch under a `work.key` that is repeated with more items than it had at first (*pure*).

The receipt of the first attempt answers for the first items. The others become a request of their own, whose key is
made from the `work.key` and the number of items before them. It may meet the receipt of a shorter request in turn. So
all attempts divide a timeline's items at the same places, and its log decides on each piece once.

If the first items differ, the first attempt wins: the further ones only get the answer of an earlier attempt, if any.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from ...errors import KeyReused, TimeTierError, VersionConflict
from ...model.messages import APPEND
from ...model.timelines.extents import items_in
from .batch import describe_timeline
from .request_contents import extent_of_first
from .write_requests import WriteRequest

Outcome = int | TimeTierError


class ItemOutcomes(int):
    """The outcome of a request whose items have not fared alike. As a number it is the last of their versions.

    `each`: the version or error of each item. `of_appends`: those of its appends.
    """

    each: list[Outcome]
    of_appends: list[Outcome]

    @classmethod
    def of(cls, kinds: bytes, each: list[Outcome]) -> Outcome:
        """Return the outcome of a request: a plain one if its items share it."""
        versions = [one for one in each if isinstance(one, int)]
        if not versions or each.count(each[0]) == len(each):
            return each[0]
        made = cls(max(versions))
        made.each, made.of_appends = each, [one for kind, one in zip(kinds, each, strict=True) if kind == APPEND]
        return made


def outcomes_of_items(outcomes: list[Outcome], places: Iterable[int], shared: Iterable[Outcome]) -> list[Outcome]:
    """Return the outcome of each item of a call, given those of its requests, and the request of each item.

    `shared`: for each item, what it gets if the items of its request have fared alike.
    """
    apart = {place: iter(one.each) for place, one in enumerate(outcomes) if isinstance(one, ItemOutcomes)}
    return [next(apart[place]) if place in apart else one for place, one in zip(places, shared, strict=True)]


def as_a_whole(outcome: Outcome) -> Outcome:
    """Return the first error among the items of an outcome, or else the outcome."""
    each = outcome.each if isinstance(outcome, ItemOutcomes) else []
    return next((one for one in each if isinstance(one, TimeTierError)), outcome)


class Pieces:
    """The way of one request through the receipts of earlier attempts.

    `next`: what has to be sent, None at the end. `answered`: the number of items before it.
    """

    def __init__(self, request: WriteRequest) -> None:
        self._request = request
        self._rest = replace(request)  # sending changes a request
        self._each: list[Outcome] = []
        self._appended: list[bytes] = []
        self._has_lost = False
        self.next: WriteRequest | None = request

    @property
    def answered(self) -> int:
        return len(self._each)

    def take(self, outcome: Outcome) -> None:
        """Note the outcome of `next`."""
        sent, rest, self.next = self.next, self._rest, None
        assert sent is not None, "only a request has an outcome"
        if isinstance(outcome, TimeTierError):
            error = self._left_out() if self._has_lost and isinstance(outcome, VersionConflict) else outcome
            self._each += [error] * len(rest.keys)
            self._appended += [b""] * rest.kinds.count(APPEND)
            return
        count, is_same = self._first_attempt(sent)
        self._note(outcome, rest.kinds[:count], sent)
        if count < len(rest.keys):
            self._has_lost |= not is_same
            rest.kinds, rest.keys, rest.values = rest.kinds[count:], rest.keys[count:], rest.values[count:]
            rest.known_size_bytes = -1
            if rest.if_version == outcome - 1:  # it has held for the first items, and nothing else has come between
                rest.if_version = outcome
            self.next = replace(rest, only_replays=rest.only_replays or self._has_lost)

    def _first_attempt(self, sent: WriteRequest) -> tuple[int, bool]:
        """Return for how many items an answer stands, and whether they were the same as now."""
        if sent.differed and (count := items_in(sent.popped)):
            return count, extent_of_first(self._rest, count) == sent.popped
        if sent.differed and set(sent.kinds) == {APPEND} and sent.appended and all(sent.appended):
            return len(set(sent.appended)), True  # without an extent, as from release 0.9, positions tell the number
        return len(sent.keys), True

    def _note(self, version: int, kinds: bytes, sent: WriteRequest) -> None:
        """Add the answer for some items. A replica repeats the last position for appends that have none."""
        positions, last = iter(sent.appended or ()), b""
        for kind in kinds:
            position = next(positions, b"") if kind == APPEND else None
            self._each.append(self._left_out(version) if position and position == last else version)
            if position is not None:
                self._appended.append(b"" if position == last else position)
                last = position

    def _left_out(self, version: int = -1) -> KeyReused:
        return KeyReused(
            f"{describe_timeline(self._request.timeline)}: an earlier attempt has written fewer and other items under "
            "this work.key, so the further ones were left out. Write the items of each change under its own key",
            version=max(version, *(one for one in self._each if isinstance(one, int)), -1),
        )

    def outcome(self) -> Outcome:
        """Return the outcome of the whole request, and give it the positions of its appends."""
        request = self._request
        if request.appended is not None or any(self._appended):
            request.appended = self._appended
        return ItemOutcomes.of(request.kinds, self._each)
