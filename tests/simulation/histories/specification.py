"""The sequential specification that a history is compared with: which results each operation may have.

It is a map of items and a version, which each log entry increases by one. Several writes may share an entry and so a
version, provided that they overlap, since an entry is chosen at one instant. The state between two of them is never
visible, so a read *closes* the entry. A conditional write is alone in its entry. A missing version is not checked.

An appended item comes behind all items of its instant, so it replaces none.

A write with `keep_last` is one operation like any other. An erase that finds nothing to delete may be a read. It
neither counts nor deletes the items from `FAR_AHEAD` on.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import NamedTuple

from .history import (
    FAR_AHEAD,
    Conflict,
    Count,
    Counted,
    Done,
    Expire,
    Get,
    Item,
    Key,
    Mutation,
    Operation,
    Page,
    ReadPage,
    Seen,
    Write,
)

NEVER = float("inf")
CLOSED = -NEVER


class Row(NamedTuple):
    """An item of the plain timeline. `version` None: unknown, matches any."""

    key: Key
    value: str
    version: int | None


class State(NamedTuple):
    """The plain timeline: rows in ascending order of their keys.

    `open_until`: a write called later can't be in the last entry, since a write of the entry had returned by then.
    `horizon`: items with an older timestamp have expired.
    """

    version: int = 0
    open_until: float = CLOSED
    rows: tuple[Row, ...] = ()
    horizon: float = -NEVER


EMPTY = State()


def reported_version(operation: Operation) -> int | None:
    """Return the version of the timeline in a result, None if there is none."""
    result = operation.result
    return result.version if isinstance(result, (Done, Conflict, Item, Page)) else None


def reports_versions(operation: Operation) -> bool:
    """Return whether an operation or its result contains any version."""
    if isinstance(operation.arguments, Write) and operation.arguments.if_version is not None:
        return True
    result = operation.result
    seen = result.items if isinstance(result, Page) else (result.item,) if isinstance(result, Item) else ()
    return reported_version(operation) is not None or any(
        item is not None and item.version is not None for item in seen
    )


def after(state: State, operation: Operation, gaps: bool = False) -> list[State]:
    """Return the possible states of the plain timeline after an operation with this result; none if it is wrong."""
    arguments, result = operation.arguments, operation.result
    if isinstance(arguments, Expire):
        horizon = arguments.before if arguments.lowers else max(state.horizon, arguments.before)
        return [state._replace(rows=tuple(row for row in state.rows if row.key[0] >= horizon), horizon=horizon)]
    if isinstance(arguments, Write) and not isinstance(result, Conflict):
        if not _come_last(state.rows, arguments.mutations) or not _finds_its_item(state.rows, arguments):
            return []
        states = _after_write(state, operation, arguments, gaps)
        return _shortened(state, states, operation, arguments, gaps) if arguments.keep_last else states
    looked = _look(state, reported_version(operation), gaps)
    if looked is None:
        return []
    if isinstance(arguments, Write):
        if gaps and reported_version(operation) is None and arguments.if_version == looked.version:
            looked = looked._replace(version=looked.version + 1)  # the conflict shows a version that the history lacks
        fits = arguments.if_version is not None and arguments.if_version != looked.version
    elif isinstance(arguments, Get):
        fits = isinstance(result, Item) and _has_item(looked.rows, arguments.key, result)
    elif isinstance(arguments, Count):
        fits = isinstance(result, Counted) and _number_of(looked.rows, arguments) == result.number
    else:
        fits = isinstance(result, Page) and _has_page(looked.rows, arguments, result)
    return [looked] if fits else []


def _shortened(before: State, states: list[State], operation: Operation, write: Write, gaps: bool) -> list[State]:
    """Return the states after a write with `keep_last`, given those after the same write without."""
    if not any(mutation.action == "erase" for mutation in write.mutations):
        shortened = [state._replace(rows=_kept(state.rows, write.keep_last)) for state in states]
        return states + [short for short, state in zip(shortened, states, strict=True) if short != state]
    span = tuple(row for row in before.rows if write.mutations[0].changes(row.key))
    kept = _kept(span, write.keep_last)
    states = [state._replace(rows=tuple(sorted([*state.rows, *kept], key=lambda row: row.key))) for state in states]
    looked = _look(before, reported_version(operation), gaps)
    if kept == span and looked is not None and write.if_version in (None, looked.version):
        states.append(looked)
    return states


def _kept(rows: tuple[Row, ...], keep_last: int) -> tuple[Row, ...]:
    counted = bisect_left(rows, FAR_AHEAD, key=lambda row: row.key[0])
    return rows[max(0, counted - keep_last) :]


def _finds_its_item(rows: tuple[Row, ...], write: Write) -> bool:
    if write.if_exists is None or not write.mutations:
        return True
    values = [row.value for row in rows if row.key == write.mutations[0].key]
    return bool(values) == write.if_exists and write.replaced in (None, *values)


def _come_last(rows: tuple[Row, ...], mutations: tuple[Mutation, ...]) -> bool:
    """Return whether each appended item comes behind the others of its instant."""
    if all(mutation.action != "append" for mutation in mutations):
        return True
    last: dict[int, str] = {row.key[0]: row.key[1] for row in rows}  # rows are in order
    for mutation in mutations:
        if mutation.action == "wipe":
            last.clear()
        elif mutation.action in ("put", "append") and mutation.key is not None:
            timestamp, item_id = mutation.key
            if mutation.action == "append" and item_id <= last.get(timestamp, ""):
                return False
            last[timestamp] = max(item_id, last.get(timestamp, ""))
    return True


def _number_of(rows: tuple[Row, ...], asked: Count) -> int:
    low = 0 if asked.low is None else bisect_left(rows, asked.low, key=lambda row: row.key)
    high = len(rows) if asked.high is None else bisect_left(rows, asked.high, key=lambda row: row.key)
    return max(0, high - low)


def _look(state: State, version: int | None, gaps: bool) -> State | None:
    """Return the state that a read finds, with its entry closed; None if it can't be at that version."""
    if version is None or version == state.version:
        return state._replace(open_until=CLOSED)
    if gaps and version > state.version:
        return state._replace(version=version, open_until=CLOSED)
    return None


def _after_write(state: State, operation: Operation, write: Write, gaps: bool) -> list[State]:
    version = reported_version(operation)
    until = NEVER if operation.returned_at is None or operation.is_unknown else operation.returned_at
    claim = version if version is not None or gaps else state.version + 1
    states: list[State] = []
    if write.if_version is not None:
        reachable = state.version == write.if_version or (gaps and state.version < write.if_version)
        if reachable and version in (None, write.if_version + 1):
            states.append(_apply(state, write, write.if_version + 1, CLOSED, write.if_version + 1))
        return states
    if version in (None, state.version + 1) or (gaps and version is not None and version > state.version):
        states.append(_apply(state, write, version or state.version + 1, until, claim))
    if operation.called_at <= state.open_until and version in (None, state.version):
        claim = version if gaps else state.version
        states.append(_apply(state, write, state.version, min(until, state.open_until), claim))
    return states


def _apply(state: State, write: Write, version: int, open_until: float, claim: int | None) -> State:
    """Return the state after a write, at `version`.

    `claim`: version of the written rows, None if `version` is only a lower bound.
    """
    changed = {row.key: row for row in state.rows}
    for mutation in write.mutations:
        if mutation.key is None:
            changed.clear()
        elif mutation.action == "erase":
            changed = {key: row for key, row in changed.items() if not mutation.changes(key)}
        elif mutation.action in ("put", "append") and mutation.key[0] >= state.horizon:
            changed[mutation.key] = Row(mutation.key, mutation.value, claim)
        else:
            changed.pop(mutation.key, None)
    return State(version, open_until, tuple(sorted(changed.values(), key=lambda row: row.key)), state.horizon)


def _has_item(rows: tuple[Row, ...], key: Key, result: Item) -> bool:
    position = bisect_left(rows, key, key=lambda row: row.key)
    row = rows[position] if position < len(rows) and rows[position].key == key else None
    return row is None if result.item is None else row is not None and _same(row, result.item)


def _has_page(rows: tuple[Row, ...], asked: ReadPage, page: Page) -> bool:
    """Return whether a page has the newest items before its bound, without a gap.

    It must have all of them, or those down to its last one.
    """
    high = len(rows) if asked.before is None else bisect_left(rows, asked.before, key=lambda row: row.key)
    low = high - len(page.items)
    if asked.down_to is not None:
        complete = low == bisect_left(rows, asked.down_to, key=lambda row: row.key)
    else:
        complete = low == 0 or (low > 0 and page.more)
    return (
        complete
        and len(page.items) <= asked.limit
        and all(_same(row, seen) for row, seen in zip(reversed(rows[low:high]), page.items, strict=True))
    )


def _same(row: Row, seen: Seen) -> bool:
    versions_fit = row.version is None or seen.version is None or row.version == seen.version
    return row.key == seen.key and row.value == seen.value and versions_fit
