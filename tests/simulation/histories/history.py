"""Histories: the calls of clients, with times and results. Stored as JSON lines, one file per process.

An operation is called at one instant and returns at another; it must appear to take effect at one instant between the
two (`linearizability.py` checks that). A write whose outcome is unknown may take effect at any time after its call, or
never, so it has no `returned_at`. A write that was refused has certainly not taken effect.

Times are seconds of one clock for all processes: `time.monotonic` on one machine, virtual time in a simulation.
Timelines are strings, item keys are `(timestamp, id)`. Ids and values are text: bytes as Latin-1, which keeps their
order and is easy to read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import IO, Literal

import msgspec

FAR_AHEAD = 3_000_000_000_000_000  # 2065 in microseconds: only callers give such times, no clock of a test

Key = tuple[int, str]


class Mutation(msgspec.Struct, frozen=True, array_like=True):
    """One change of a write. `key` is None for a wipe, `value` is empty for all but a put and an append.

    The answer has the key of an append; None if there was no answer. An erase deletes from `key` on, up to but
    without `end` (None: to the newest item).
    """

    action: Literal["put", "delete", "wipe", "append", "erase"]
    key: Key | None = None
    value: str = ""
    end: Key | None = None

    def changes(self, key: Key) -> bool:
        """Return whether it writes or deletes an item."""
        if self.action == "erase":
            return self.key is not None and self.key <= key and (self.end is None or key < self.end)
        return self.key is None or self.key == key


class Seen(msgspec.Struct, frozen=True, array_like=True):
    """An item as returned by a read. `version`: of the timeline when the item was written, None if not reported."""

    key: Key
    value: str
    version: int | None = None


# ---- what was asked for


class Write(msgspec.Struct, frozen=True, tag=True):
    """Mutations that are applied atomically, in that order; with `if_version`, only at that version of the timeline.

    `keep_last`: an erase keeps this many of the newest items of its span; appends keep either all items, or this many.
    `if_exists`: only if the item of its one mutation exists, or does not. `replaced`: the value that it says was there.
    """

    mutations: tuple[Mutation, ...]
    if_version: int | None = None
    keep_last: int = 0
    if_exists: bool | None = None
    replaced: str | None = None


class Get(msgspec.Struct, frozen=True, tag=True):
    """Read one item."""

    key: Key


class ReadPage(msgspec.Struct, frozen=True, tag=True):
    """Read the newest `limit` items that are strictly older than `before` (None: no bound).

    `down_to`: lower bound, inclusive, from which on the page must be complete: of a span or a feed, or in a witness,
    where most items are left out.
    """

    before: Key | None
    limit: int
    down_to: Key | None = None


class Count(msgspec.Struct, frozen=True, tag=True):
    """Count the items with low <= key < high (None: no bound)."""

    low: Key | None = None
    high: Key | None = None


class Expire(msgspec.Struct, frozen=True, tag=True):
    """Hide items with a timestamp below `before` from all later reads, including items written later.

    Clients never do this: it is recorded by the code that knows when a retention horizon was chosen. `lowers`: it
    replaces a higher one, whose items stay gone.
    """

    before: int
    lowers: bool = False


# ---- what came back


class Done(msgspec.Struct, frozen=True, tag=True):
    """A write was applied. `version`: of the timeline after it, None if not reported."""

    version: int | None = None


class Conflict(msgspec.Struct, frozen=True, tag=True):
    """A conditional write failed because the timeline was at another version: `version`, if reported."""

    version: int | None = None


class Unknown(msgspec.Struct, frozen=True, tag=True):
    """A write may have been applied, may still be applied later, or never."""


class Refused(msgspec.Struct, frozen=True, tag=True):
    """A write was certainly not applied, or a read has no answer."""


class Item(msgspec.Struct, frozen=True, tag=True):
    """Answer to `Get`: the item or None. `version`: of the timeline, if reported."""

    item: Seen | None
    version: int | None = None


class Page(msgspec.Struct, frozen=True, tag=True):
    """Answer to `ReadPage`. `more`: there is a continuation token; then a page may hold fewer items than its limit."""

    items: tuple[Seen, ...]
    more: bool
    version: int | None = None


class Counted(msgspec.Struct, frozen=True, tag=True):
    """Answer to `Count`."""

    number: int


Arguments = Write | Get | ReadPage | Count | Expire
Result = Done | Conflict | Unknown | Refused | Item | Page | Counted


class Operation(msgspec.Struct):
    """One call of a client. `kind`: name for readers (`put_many`); `number`: distinguishes the calls of one client.

    `result` None: in flight when the record ended, so unknown. `returned_at` None: may take effect at any later time.
    """

    client: str
    timeline: str
    kind: str
    arguments: Arguments
    result: Result | None
    called_at: float
    returned_at: float | None
    number: int = 0

    @property
    def is_write(self) -> bool:
        """Whether it may change the timeline: a refused write and one with a conflict may not."""
        return isinstance(self.arguments, Write | Expire) and not isinstance(self.result, (Conflict, Refused))

    @property
    def is_unknown(self) -> bool:
        """Whether its outcome is unknown: it may take effect at any time after its call, or never."""
        return self.result is None or isinstance(self.result, Unknown)


def put(timestamp: int, value: str | bytes, item_id: str | bytes = "") -> Mutation:
    """Return a mutation that writes an item."""
    return Mutation("put", key_of(timestamp, item_id), text_of(value))


def delete(timestamp: int, item_id: str | bytes = "") -> Mutation:
    """Return a mutation that deletes an item."""
    return Mutation("delete", key_of(timestamp, item_id))


def append(value: str | bytes, key: Key | None = None) -> Mutation:
    """Return a mutation that adds an item behind those of its instant. `key`: where the store has put it."""
    return Mutation("append", key, text_of(value))


def wipe() -> Mutation:
    """Return a mutation that deletes all items of a timeline."""
    return Mutation("wipe")


def erase(low: Key, end: Key | None) -> Mutation:
    """Return a mutation that deletes the items with low <= key < end."""
    return Mutation("erase", low, "", end)


def key_of(timestamp: int, item_id: str | bytes = "") -> Key:
    """Return the key of an item."""
    return (timestamp, text_of(item_id))


def key_after(key: Key) -> Key:
    """Return the least key above another."""
    return (key[0], key[1] + "\0")


def text_of(value: str | bytes) -> str:
    """Return bytes as text that sorts in the same order."""
    return value.decode("latin-1") if isinstance(value, bytes) else value


class Recorder:
    """Records operations as they happen, in memory and, if `path` is given, in a file as JSON lines.

    Times are made strictly increasing, so the order of events in this process is preserved even if its clock does not
    advance, as virtual clocks do. An operation is written when it is called and again when it returns, so the calls of
    a killed process are not lost.
    """

    def __init__(self, clock: Callable[[], float], path: Path | None = None) -> None:
        self.operations: list[Operation] = []
        self._clock = clock
        self._last = -math.inf
        self._file: IO[bytes] | None = path.open("ab") if path is not None else None
        self._encoder = msgspec.json.Encoder()

    def call(self, client: str, timeline: str, kind: str, arguments: Arguments) -> Operation:
        """Record a call. Pass the returned operation to `returned` with its result."""
        operation = Operation(client, timeline, kind, arguments, None, self._now(), None, len(self.operations))
        self.operations.append(operation)
        self._write(operation)
        return operation

    def happened(self, client: str, timeline: str, kind: str, arguments: Arguments, since: float) -> None:
        """Record an event that is known to have happened between `since` and now."""
        number = len(self.operations)
        self.operations.append(Operation(client, timeline, kind, arguments, Done(), since, self._now(), number))
        self._write(self.operations[-1])

    def returned(self, operation: Operation, result: Result) -> None:
        """Record the result of an operation."""
        operation.result = result
        operation.returned_at = None if isinstance(result, Unknown) else self._now()
        self._write(operation)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _now(self) -> float:
        now = self._clock()
        self._last = now if now > self._last else math.nextafter(self._last, math.inf)
        return self._last

    def _write(self, operation: Operation) -> None:
        if self._file is not None:
            self._file.write(self._encoder.encode(operation) + b"\n")
            self._file.flush()  # to the operating system: killing this process loses nothing


def save_history(operations: Iterable[Operation], path: Path) -> None:
    """Write operations as JSON lines."""
    encoder = msgspec.json.Encoder()
    with path.open("wb") as file:
        for operation in operations:
            file.write(encoder.encode(operation) + b"\n")


def load_history(paths: Sequence[Path]) -> list[Operation]:
    """Merge the operations of several files, in order of their calls.

    Each file is from one process. If two lines describe the same operation, the later one counts; a last line that was
    truncated by a kill is ignored. Raises ValueError with file and line if any other line can't be read.
    """
    decoder = msgspec.json.Decoder(Operation)
    merged: list[Operation] = []
    for path in paths:
        known: dict[tuple[str, int, float], Operation] = {}
        lines = path.read_bytes().split(b"\n")
        for number, line in enumerate(lines, 1):
            if not line:
                continue
            try:
                operation = decoder.decode(line)
            except msgspec.DecodeError as error:
                if number == len(lines):
                    break  # no newline after it: the process was killed while it wrote
                raise ValueError(f"{path}:{number}: no operation: {error}") from None
            known[operation.client, operation.number, operation.called_at] = operation
        merged.extend(known.values())
    return sorted(merged, key=lambda operation: operation.called_at)
