"""Errors, grouped by what the caller can do about them. All of them survive pickling.

`Unavailable`      surely not applied: retry, after `retry_after_s` if it is given.
`OutcomeUnknown`   the write may or may not have been applied, and may still be: read before you retry.
`Rejected`         the request can't succeed as it is: change it.
`Corrupt`          stored bytes are damaged in every copy.
`WriteManyError`   some writes of one call did not succeed; it holds the outcome of each.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from inspect import get_annotations
from typing import Any, ClassVar


class TimeTierError(Exception):
    """Base of all errors that TimeTier raises on purpose."""

    # A subclass declares its fields as a dataclass does, `version: int = -1`. They become attributes of each instance,
    # not of the class: `ray.get` raises an instance of a class derived from the error's, which forwards an attribute to
    # the original error only if it does not find it in the class.
    _defaults: ClassVar[dict[str, Any]] = {}

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        declared = {name: vars(cls)[name] for name in get_annotations(cls) if name in vars(cls)}
        for name in declared:
            delattr(cls, name)
        inherited = [getattr(base, "_defaults", {}) for base in reversed(cls.__bases__)]
        cls._defaults = {name: value for fields in (*inherited, declared) for name, value in fields.items()}

    def __init__(self, message: str, **fields: Any) -> None:
        super().__init__(message)
        self.message = message
        self.fields = fields
        vars(self).update(self._defaults | fields)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(type(self), **self.fields), (self.message,), vars(self)

    def __str__(self) -> str:
        return self.message


def _rebuild(kind: type[TimeTierError], message: str, fields: dict[str, Any]) -> TimeTierError:
    """Pickles of 0.9 call this. It goes with the upgrade from that release."""
    return kind(message, **fields)


class Unavailable(TimeTierError):
    """No majority, no node or no capacity at the moment. Surely not applied: retry.

    `retry_after_s`: a hint in seconds, or None. `group`: such as "storage group 2" if the cause is a group that is
    down, else "". If the call requested several items or timelines, `results` has the result or error of each.
    """

    retry_after_s: float | None = None
    group: str = ""
    results: Sequence[Any] = ()


class OutcomeUnknown(TimeTierError):
    """A write was sent, but its outcome is not known in time. It may still be applied. `group`: see `Unavailable`."""

    group: str = ""


class Rejected(TimeTierError):
    """The request can't succeed as it is.

    If the time of one item is the reason, `owner` (text if it is UTF-8), `timestamp` and `id` name that item, and
    `index` is its place in a call of many. Otherwise they are None. `row`, `record`: see `Table.write`.
    """

    owner: str | bytes | None = None
    timestamp: int | None = None
    id: bytes | None = None
    index: int | None = None
    row: int | None = None
    record: Any = None


class VersionConflict(Rejected):
    """A conditional write found another version. `version`: one that the timeline has reached, maybe not its last."""

    version: int = -1


class ItemExists(Rejected):
    """`put(if_absent=True)` found an item, and wrote nothing. `version`: of the timeline at that time."""

    version: int = -1


class Expired(Rejected):
    """An item is older than its table's retention or horizon, so no read would return it. Nothing was written.

    `expired_before`: the earliest timestamp that the timeline takes at present.
    """

    expired_before: int = 0


class KeyReused(Rejected):
    """The idempotency key has written other content to this timeline, so this call wrote nothing there.

    `version`: of that write. Use one key for each write. To get the first answer whatever the content, use a `OnceKey`.
    """

    version: int = -1


class InvalidRequest(Rejected):
    """An argument is invalid; the message names it and says what to pass instead."""


class TooLarge(Rejected):
    """A size limit was exceeded. `limit`: that limit, in the unit that the message names."""

    limit: int = -1


class Unauthorized(Rejected):
    """A gateway got no token, or one that is unknown, revoked or expired."""


class Forbidden(Rejected):
    """The token is valid, but not for this table, owner or verb."""


class ConfigError(Rejected):
    """A configuration file can't be used; the message names file, field, value and remedy."""


class WriteManyError(TimeTierError):
    """Some items of a bulk write failed. The others stay written.

    `results`: per item, in the order of the call, its version or its error. All items of one timeline are written, or
    none. Items that are `Unavailable` can be sent again as they are; read before you retry an `OutcomeUnknown` one. A
    timeline that is `Rejected` has to be changed: see `bad_items`. If all results are `InvalidRequest`, or all are
    `Forbidden`, this error is one too.
    """

    results: Sequence[int | TimeTierError] = ()

    @classmethod
    def of(cls, results: Sequence[int | TimeTierError]) -> WriteManyError:
        """Create the error for these results, with a message that counts them by reason.

        >>> WriteManyError.of([7, Unavailable("no majority"), Unavailable("no majority")])
        WriteManyError('2 of 3 items were not written: 2 Unavailable (first: no majority)')
        """
        failed = [result for result in results if isinstance(result, TimeTierError)]
        kinds = Counter(type(error).__name__ for error in failed)
        counts = ", ".join(f"{count} {kind}" for kind, count in kinds.most_common())
        fate = "were not confirmed" if OutcomeUnknown.__name__ in kinds else "were not written"
        first = failed[0]
        where = "" if first.fields.get("index") is None else f"item {first.fields['index']}: "
        message = f"{len(failed)} of {len(results)} items {fate}: {counts} (first: {where}{first})"
        if len(failed) == len(results) and len(kinds) == 1 and (kind := _OF_ALL_ITEMS.get(type(first))):
            item = {name: value for name, value in first.fields.items() if name in Rejected._defaults}
            return kind(message, results=list(results), **item)
        return WriteManyError(message, results=list(results))

    @property
    def bad_items(self) -> dict[int, Rejected]:
        """The errors of the items that are at fault themselves, by index. Send the rest of their timelines again."""
        return {at: one for at, one in enumerate(self.results) if isinstance(one, Rejected) and one.index == at}

    @property
    def written(self) -> int:
        """Number of items that were written."""
        return sum(not isinstance(result, TimeTierError) for result in self.results)

    @property
    def unavailable(self) -> int:
        """Number of items that were surely not written."""
        return sum(isinstance(result, Unavailable) for result in self.results)

    @property
    def unknown(self) -> int:
        """Number of items whose outcome is unknown."""
        return sum(isinstance(result, OutcomeUnknown) for result in self.results)

    @property
    def rejected(self) -> int:
        """Number of items that can't be written as they are."""
        return sum(isinstance(result, Rejected) for result in self.results)


def _reduced_by_results(error: Any) -> tuple[Any, ...]:
    """Pickle a `WriteManyError` by a name that all releases resolve."""
    if error.results and not error.written:
        return WriteManyError.of, (error.results,), vars(error)
    return TimeTierError.__reduce__(error)


class InvalidItems(InvalidRequest, WriteManyError):
    """Nothing was written. A caller must not need other code for a bad item because it happens to come alone."""

    __reduce__ = _reduced_by_results


class ForbiddenItems(Forbidden, WriteManyError):
    """Like `InvalidItems`."""

    __reduce__ = _reduced_by_results


_OF_ALL_ITEMS: dict[type, type[WriteManyError]] = {InvalidRequest: InvalidItems, Forbidden: ForbiddenItems}


class Corrupt(TimeTierError):
    """Bytes on disk are damaged, and no good copy was found.

    `file`, `offset`: the cold block, "" and -1 if it is none. If the call requested several items or timelines,
    `results` has the result or error of each, in order.
    """

    file: str = ""
    offset: int = -1
    results: Sequence[Any] = ()


def with_results(error: Corrupt | Unavailable, results: Sequence[Any]) -> Corrupt | Unavailable:
    """Return the error of a call that reads many items or timelines, given that of one of them."""
    return type(error)(error.message, **error.fields | {"results": results})


class BadValue(TimeTierError):
    """A stored value is not of the kind that the table was opened with, or a large one lacks parts.

    `owner`, `timestamp`, `id`: of the item; the error can be passed as `before` or `after`. `value`: the stored bytes.
    See `bad_values` of `Store.table`.
    """

    owner: str | bytes = ""
    timestamp: int = 0
    id: bytes = b""
    value: bytes = b""


class ProtocolError(TimeTierError):
    """A peer sent a frame that breaks the protocol. The connection it came by is closed."""
