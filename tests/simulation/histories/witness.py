"""Finds the few operations that show why a history is not linearizable, and draws them.

Only reductions that preserve the proof are applied, so that nothing in the remaining history is wrong because of what
was removed:

- what was called after some instant is cut off, and what was in flight then becomes unknown;
- reads are removed, since a correct history stays correct without them;
- all items but one or two are removed, from writes and from pages; versions may have gaps then;
- a write is removed if another one had overwritten it before any remaining read;
- operations before an instant at which nothing was in flight are replaced by the one state in which they end.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations

import msgspec

from .history import (
    Conflict,
    Count,
    Counted,
    Done,
    Expire,
    Get,
    Item,
    Key,
    Operation,
    Page,
    ReadPage,
    Refused,
    Unknown,
    Write,
)
from .linearizability import ends, linearizable
from .specification import CLOSED, EMPTY, State, reported_version

EFFORT = 20_000  # configurations examined per attempt to shrink the witness
TRIES = 300  # maximum number of pairs of items that are tried
SHOWN = 40  # maximum number of operations in a drawing


def find_witness(operations: Sequence[Operation], *, gaps: bool = False, effort: int = EFFORT) -> str:
    """Return a drawing of a small part of one timeline's history that is not linearizable by itself."""
    operations = _first_bad_prefix(operations, gaps, effort)
    shortens = any(isinstance(op.arguments, Write) and op.arguments.keep_last for op in operations)
    for keys in () if shortens else _choices_of_keys(operations):  # what `keep_last` deletes depends on all items
        projected = [part for operation in operations if (part := _project(operation, keys)) is not None]
        if _is_bad(projected, gaps=True):
            shrunk = _shrink(projected, gaps=True)
            names = " and ".join(_show_key(key) for key in keys)
            note = f"of item {names}" if keys else "by versions alone"
            return f"no order of these explains their results ({note}; other writes may lie between):\n" + draw(shrunk)
    start, operations = (EMPTY, operations) if gaps else _cut_start(operations)
    shrunk = _shrink(operations, gaps=gaps, start=start)
    return f"no order of these explains their results; before them: {show_state(start)}\n" + draw(shrunk)


def _is_bad(operations: Sequence[Operation], *, gaps: bool = False, start: State = EMPTY, effort: int = EFFORT) -> bool:
    return linearizable(operations, gaps=gaps, start=start, effort=effort) is False


def _first_bad_prefix(operations: Sequence[Operation], gaps: bool, effort: int) -> list[Operation]:
    """Return the operations called before the first return at which the history was no longer linearizable."""
    returns = sorted({op.returned_at for op in operations if op.returned_at is not None})
    low, high = 0, len(returns) - 1
    while low < high:
        middle = (low + high) // 2
        if _is_bad(_until(operations, returns[middle]), gaps=gaps, effort=effort):
            high = middle
        else:
            low = middle + 1
    return _until(operations, returns[high])


def _until(operations: Sequence[Operation], instant: float) -> list[Operation]:
    """Return the history up to an instant; a read in flight then is left out, a write is unknown."""
    kept: list[Operation] = []
    for operation in sorted(operations, key=lambda op: op.called_at):
        if operation.called_at > instant or isinstance(operation.result, Refused):
            continue
        if operation.returned_at is not None and operation.returned_at <= instant:
            kept.append(operation)
        elif isinstance(operation.arguments, Write | Expire) and not isinstance(operation.result, Conflict):
            kept.append(msgspec.structs.replace(operation, result=Unknown(), returned_at=None))
    return kept


def _choices_of_keys(operations: Sequence[Operation]) -> Iterator[tuple[Key, ...]]:
    """Yield no item at all (versions may suffice), then each item, then pairs of them."""
    keys: set[Key] = set()
    for operation in operations:
        if isinstance(operation.arguments, Write):
            mutations = operation.arguments.mutations
            keys.update(m.key for m in mutations if m.key is not None and m.action != "erase")
        elif isinstance(operation.arguments, Get):
            keys.add(operation.arguments.key)
        elif isinstance(operation.result, Page):
            keys.update(seen.key for seen in operation.result.items)
    yield ()
    for key in sorted(keys):
        yield (key,)
    for pair, _ in zip(combinations(sorted(keys), 2), range(TRIES), strict=False):
        yield pair


def _project(operation: Operation, keys: tuple[Key, ...]) -> Operation | None:
    """Return an operation restricted to some items; None if it has no information then."""
    arguments, result = operation.arguments, operation.result
    told = reported_version(operation) is not None
    if isinstance(arguments, Expire):
        return operation
    if isinstance(arguments, Write):
        mutations = tuple(m for m in arguments.mutations if m.key is None or any(map(m.changes, keys)))
        if not mutations and not told:
            return None
        return msgspec.structs.replace(operation, arguments=msgspec.structs.replace(arguments, mutations=mutations))
    if isinstance(arguments, Get):
        if arguments.key in keys:
            return operation
        empty = ReadPage(arguments.key, 0, arguments.key)
        looked = Page((), False, reported_version(operation))
        return msgspec.structs.replace(operation, arguments=empty, result=looked) if told else None
    if not isinstance(result, Page):
        return None
    assert isinstance(arguments, ReadPage)
    down_to = arguments.down_to or (result.items[-1].key if result.more and result.items else None)
    covered = [
        key
        for key in keys
        if (down_to is None or key >= down_to) and (arguments.before is None or key < arguments.before)
    ]
    if not covered and not told:
        return None
    # A bound below every key stands for "all the rest".
    asked = ReadPage(arguments.before, arguments.limit, down_to or (-(1 << 63), ""))
    seen = tuple(seen for seen in result.items if seen.key in keys)
    return msgspec.structs.replace(operation, arguments=asked, result=Page(seen, result.more, result.version))


def _shrink(operations: Sequence[Operation], *, gaps: bool = False, start: State = EMPTY) -> list[Operation]:
    """Remove operations, the latest first, as long as the rest is still a proof."""
    kept = list(operations)
    removed = True
    while removed:
        removed = False
        for operation in reversed(list(kept)):
            rest = [op for op in kept if op is not operation]
            hidden = gaps and isinstance(operation.arguments, Write) and _is_hidden(operation, rest)
            free = not operation.is_write or hidden
            if free and _is_bad(rest, gaps=gaps, start=start):
                kept, removed = rest, True
    return kept


def _is_hidden(write: Operation, rest: Sequence[Operation]) -> bool:
    """Return whether no read in `rest` can have seen the changes of a write: each came after a later write.

    Sound only if versions may have gaps.
    """
    assert isinstance(write.arguments, Write)
    if any(
        mutation.action in ("put", "append") and _is_seen(mutation.value, rest)
        for mutation in write.arguments.mutations
    ):
        return False  # it could be removed, but it shows where a value is from
    if write.is_unknown or write.returned_at is None:
        return not write.arguments.mutations
    keys = [None if mutation.action == "erase" else mutation.key for mutation in write.arguments.mutations]
    return all(_is_overwritten(write.returned_at, key, rest) for key in keys)


def _is_overwritten(returned_at: float, key: Key | None, rest: Sequence[Operation]) -> bool:
    """Return whether each operation that may see an item was called after it was overwritten.

    Only writes that were called after `returned_at` count.
    """
    overwritten_at = min(
        (
            other.returned_at
            for other in rest
            if isinstance(other.arguments, Write)
            and isinstance(other.result, Done)
            and other.called_at > returned_at
            and other.returned_at is not None
            and any(m.key is None or (key is not None and m.changes(key)) for m in other.arguments.mutations)
        ),
        default=None,
    )
    if key is None:
        return False  # a wipe hides all items, and they may have been overwritten at different times
    return overwritten_at is not None and all(
        other.called_at > overwritten_at or not _may_see(other, key) for other in rest
    )


def _is_seen(value: str, rest: Sequence[Operation]) -> bool:
    for operation in rest:
        result = operation.result
        if isinstance(result, Item) and result.item is not None and result.item.value == value:
            return True
        if isinstance(result, Page) and any(seen.value == value for seen in result.items):
            return True
    return False


def _may_see(operation: Operation, key: Key) -> bool:
    if isinstance(operation.arguments, Get):
        return operation.arguments.key == key
    return isinstance(operation.arguments, ReadPage | Count)


def _cut_start(operations: Sequence[Operation]) -> tuple[State, list[Operation]]:
    """Replace as many operations as possible at the start by the one state in which they end."""
    ordered = sorted(operations, key=lambda op: op.called_at)
    for place in range(len(ordered) - 1, 0, -1):
        before, after = ordered[:place], ordered[place:]
        if any(op.returned_at is not None and op.returned_at >= after[0].called_at for op in before):
            continue
        found = ends(before, effort=EFFORT)
        if found is not None and len(found) == 1:
            (state, left), *_ = found
            state = state._replace(open_until=CLOSED)
            rest = [before[index] for index in left] + after
            if _is_bad(rest, start=state):
                return state, rest
    return EMPTY, ordered


# ---- pictures


def draw(operations: Sequence[Operation]) -> str:
    """Draw a line per operation, in order of their calls: client, when it was open, request and result.

    Time runs to the right, a column for each instant at which something was called (`[`) or returned (`]`).
    """
    ordered = sorted(operations, key=lambda op: op.called_at)
    left_out = max(len(ordered) - SHOWN, 0)
    ordered = ordered[left_out:]
    instants = sorted({op.called_at for op in ordered} | {op.returned_at for op in ordered if op.returned_at})
    column = {instant: place for place, instant in enumerate(instants)}
    width = max((len(op.client) for op in ordered), default=0)
    lines = [f"  ({left_out} earlier operations are not shown)"] if left_out else []
    for op in ordered:
        low = column[op.called_at]
        high = len(instants) if op.returned_at is None else column[op.returned_at]
        bar = " " * low + "[" + "-" * (high - low - 1) + (">" if op.returned_at is None else "]" if high > low else "")
        lines.append(f"  {op.client:{width}} {bar:{len(instants) + 1}} {show_operation(op)}")
    return "\n".join(lines)


def show_operation(operation: Operation) -> str:
    """Return an operation and its result as text."""
    return f"{_show_arguments(operation)} -> {_show_result(operation)}"


def show_state(state: State) -> str:
    """Return version and items of a timeline as text, newest first."""
    rows = ", ".join(f"{_show_key(row.key)}={row.value!r}" for row in reversed(state.rows))
    return f"version {state.version}, " + (rows or "no item")


def _show_key(key: Key) -> str:
    return f"{key[0]}:{key[1]}" if key[1] else str(key[0])


def _show_arguments(operation: Operation) -> str:
    arguments = operation.arguments
    if isinstance(arguments, Get):
        return f"{operation.kind} {_show_key(arguments.key)}"
    if isinstance(arguments, Expire):
        return f"{operation.kind} before {arguments.before}"
    if isinstance(arguments, ReadPage):
        below = f" before {_show_key(arguments.before)}" if arguments.before is not None else ""
        down_to = f" down to {_show_key(arguments.down_to)}" if arguments.down_to is not None else ""
        return f"{operation.kind}{below}{down_to}, limit {arguments.limit}"
    if isinstance(arguments, Count):
        bounds = [_show_key(key) if key is not None else "" for key in (arguments.low, arguments.high)]
        return f"{operation.kind} [{bounds[0]}, {bounds[1]})"
    changes = ", ".join(
        mutation.action
        if mutation.key is None
        else f"-[{_show_key(mutation.key)}, {_show_key(mutation.end) if mutation.end is not None else ''})"
        if mutation.action == "erase"
        else f"{_show_key(mutation.key)}={mutation.value!r}"
        if mutation.action in ("put", "append")
        else f"-{_show_key(mutation.key)}"
        for mutation in arguments.mutations
    )
    condition = f" if version {arguments.if_version}" if arguments.if_version is not None else ""
    keep = f", keep last {arguments.keep_last}" if arguments.keep_last else ""
    return f"{operation.kind} {changes or 'of other items'}{keep}{condition}"


def _show_result(operation: Operation) -> str:
    result = operation.result
    version = reported_version(operation)
    at = f" at version {version}" if version is not None else ""
    if isinstance(result, Item):
        return (_show_seen(result.item.key, result.item.value, result.item.version) if result.item else "nothing") + at
    if isinstance(result, Page):
        items = ", ".join(_show_seen(seen.key, seen.value, seen.version) for seen in result.items)
        return f"[{items}{' ...' if result.more else ''}]{at}"
    if isinstance(result, Counted):
        return f"{result.number} items"
    if isinstance(result, Done):
        return f"done{at}"
    if isinstance(result, Conflict):
        return f"conflict{at}"
    return "refused" if isinstance(result, Refused) else "unknown"


def _show_seen(key: Key, value: str, version: int | None) -> str:
    return f"{_show_key(key)}={value!r}" + (f" (of {version})" if version is not None else "")
