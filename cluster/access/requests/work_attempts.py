"""Refuses a second write that one attempt at some work makes to a timeline under one `work.key`.

To the store it looks like a repetition with another value, which gets the first answer. Only the worker knows that it
is the same attempt, so its `Work` remembers the extent of what each key has written.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from ...errors import ItemExists, KeyReused, TimeTierError
from ...model.keys import split_timeline
from ...model.timelines.extents import items_in
from .batch import describe_timeline
from .further_items import Outcome
from .request_contents import extent_of_first
from .write_requests import WriteRequest

T = TypeVar("T")

Written = dict[tuple[str, bytes, bytes], tuple[bytes, int]]
"""By cluster, table and owner: the extent of a key's write, and its version or -1. Plain, since keys are pickled."""


class _Write:
    """One request of an attempt."""

    def __init__(self, written: Written, cluster_id: str, request: WriteRequest) -> None:
        _, table, owner = split_timeline(request.timeline)
        self._written, self._place = written, (cluster_id, table, owner)
        self._request = replace(request)  # sending changes a request
        self._extent = extent_of_first(request, len(request.keys))

    def refusal(self) -> KeyReused | None:
        """Return its error, if the key has written something else than its first items."""
        extent, version = self._written.get(self._place, (self._extent, -1))
        if extent == self._extent or extent == extent_of_first(self._request, items_in(extent)):
            return None
        return KeyReused(
            f"{describe_timeline(self._request.timeline)}: this attempt at the work makes two different writes under "
            'one key, which writes only one of them. Give each its own `part`: work.key(change, part="fee")',
            version=version,
        )

    def note(self, answer: object) -> KeyReused | None:
        """Note that it has used the key. Return its error if another one has done so meanwhile."""
        if (refusal := self.refusal()) is None:
            self._written[self._place] = self._extent, int(answer) if isinstance(answer, int) else -1
        return refusal


async def one_in_attempt(
    written: Written | None, cluster_id: str, request: WriteRequest, send: Callable[[], Awaitable[T]]
) -> T:
    """Return what `send` returns for a request. `written`: of its key, None for other keys. Raises KeyReused."""
    if written is None:
        return await send()
    write = _Write(written, cluster_id, request)
    if refusal := write.refusal():
        raise refusal
    try:
        answer = await send()
    except ItemExists as exists:  # which has used the key too
        raise write.note(exists.version) or exists from None
    if refusal := write.note(answer):
        raise refusal
    return answer


async def all_in_attempt(
    written: Written | None,
    cluster_id: str,
    requests: Sequence[WriteRequest],
    send: Callable[[Sequence[WriteRequest]], Awaitable[list[Outcome]]],
) -> list[Outcome]:
    """Do the same for the requests of one call, and return the outcome of each. Raises KeyReused if all are refused."""
    if written is None:
        return await send(requests)
    each = list(requests)
    writes = [_Write(written, cluster_id, request) for request in each]
    outcomes: dict[int, Outcome] = {at: refusal for at, write in enumerate(writes) if (refusal := write.refusal())}
    if not (allowed := [at for at in range(len(each)) if at not in outcomes]):
        raise next(one for one in outcomes.values() if isinstance(one, KeyReused))
    for at, outcome in zip(allowed, await send([each[at] for at in allowed]), strict=True):
        outcomes[at] = outcome if isinstance(outcome, TimeTierError) else writes[at].note(outcome) or outcome
    return [outcomes[at] for at in range(len(each))]
