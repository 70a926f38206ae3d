"""The ground truth of a run: every entry that any replica considered chosen, and the resulting timelines.

It is collected by observing the replicas, so it has information that no client has: which entry applied which request.
An entry has one value for ever, on all replicas and over all their boots, and a request id is in one entry only.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from timetier.cluster.model.messages import ERASE, PUT, WIPE, BootId
from timetier.cluster.model.timelines.deleted_spans import DeletedSpan, span_of
from timetier.cluster.model.timelines.id_kinds import TAG, keyed_id_of, without_holds

from ..trace import show_key, show_timeline

Report = Callable[[str, str], None]
"""Called with the name of a violated guarantee, and a description of the violation."""


@dataclass(frozen=True)
class Entry:
    """One chosen entry. `keys` None: only the request ids are known, from a state transfer.

    `jumped_from`: the version before it, if it is the first after a restore.
    """

    request_ids: tuple[bytes, ...]
    origin: BootId | None = None
    written: int = 0
    kinds: bytes = b""
    keys: tuple[bytes, ...] | None = None
    values: tuple[bytes, ...] = ()
    jumped_from: int | None = None

    def accepted_as(self, version: int) -> int:
        """Return the number under which it was accepted, given its version."""
        return version if self.jumped_from is None else self.jumped_from + 1

    def __str__(self) -> str:
        ids = " ".join(request_id[-2:].hex() for request_id in self.request_ids)
        if self.keys is None:
            return f"requests [{ids}]"
        names = "pdw?e"
        shown = [
            f"{names[kind]}:{show_key(key)}={value[:24]!r}"
            for kind, key, value in zip(self.kinds, self.keys, self.values, strict=True)
        ]
        return f"origin {self.origin} requests [{ids}] {', '.join(shown)}"


@dataclass
class Row:
    """An item as of some version."""

    version: int
    value: bytes


@dataclass
class History:
    """The chosen entries of one timeline, and its items at each version.

    `jump_to`: the version at which it last went on after an accepted loss, 0 for none. It has an empty entry.
    `forgotten`: the versions whose idempotency keys such a loss has taken. `order`: in which the entries of all
    timelines were first known to be chosen.
    """

    entries: dict[int, Entry] = field(default_factory=dict)
    applied: dict[bytes, int] = field(default_factory=dict)
    states: dict[int, dict[bytes, Row]] = field(default_factory=lambda: {0: {}})
    jump_to: int = 0
    forgotten: set[int] = field(default_factory=set)
    order: dict[int, int] = field(default_factory=dict)

    @property
    def version(self) -> int:
        """The last version whose content is known."""
        return next(reversed(self.states))

    def items(self, version: int) -> dict[bytes, Row]:
        """Return items by key, as of a version up to `version`. One that a jump has left out is as the last before."""
        if version not in self.states and version < max(self.jump_to, self.version):
            version = max(known for known in self.states if known < version)
        return self.states[version]

    def was_open_at_loss(self, version: int) -> bool:
        """Return whether a version followed the last one applied before a jump. Only a reader may know its items."""
        return version < self.jump_to and version not in self.states and version - 1 in self.states

    def is_accepted(self, key: bytes, version: int) -> bool:
        """Return whether a row is among those with which the timeline went on after a loss, whatever it was before."""
        row = self.states[self.jump_to].get(key)
        return row is not None and row.version == version

    def up_to(self, version: int) -> History:
        """Return a copy that ends with this version."""
        return History(
            {number: entry for number, entry in self.entries.items() if number <= version},
            {request_id: number for request_id, number in self.applied.items() if number <= version},
            {number: dict(items) for number, items in self.states.items() if number <= version},
            self.jump_to if self.jump_to <= version else 0,
        )

    def note_row(self, version: int, kind: int, key: bytes, value: bytes) -> None:
        """Let an entry have a row that an accepted loss has kept, even if nobody knew it to be chosen."""
        entry = self.entries.get(version, Entry((), keys=()))
        if entry.keys is not None and key not in entry.keys:
            kinds = entry.kinds + bytes((kind,))
            self.entries[version] = replace(entry, kinds=kinds, keys=(*entry.keys, key), values=(*entry.values, value))

    def forget_keys(self, is_lost: Callable[[int], bool]) -> None:
        """Let the requests with an idempotency key be applied again whose version has lost its receipt."""
        lost = {request_id: at for request_id, at in self.applied.items() if keyed_id_of(request_id) and is_lost(at)}
        self.forgotten.update(lost.values())
        self.forgotten.update(at for at, entry in self.entries.items() if not entry.request_ids and is_lost(at))
        self.applied = {request_id: at for request_id, at in self.applied.items() if request_id not in lost}

    def jump(self, version: int, items: dict[bytes, Row]) -> None:
        """Go on with other items, at a version above all."""
        self.jump_to = version
        self.entries[version] = Entry((), keys=())
        self.states[version] = items

    def keys_of_values(self) -> dict[bytes, bytes]:
        """Return the key of the item that each value was written to."""
        return {
            value: key
            for entry in self.entries.values()
            if entry.keys is not None
            for key, value in zip(entry.keys, entry.values, strict=True)
        }

    def _next_version(self) -> int:
        last = next(reversed(self.entries), 0)
        return last if last and self.entries[last].jumped_from == self.version else self.version + 1

    def advance(self) -> None:
        """Compute the states that follow from the known entries."""
        while (entry := self.entries.get(version := self._next_version())) is not None and entry.keys is not None:
            items = dict(self.states[self.version])
            for kind, key, value in zip(entry.kinds, entry.keys, entry.values, strict=True):
                if kind == WIPE:
                    # Within one entry a wipe hides only items older than the entry.
                    items = {name: row for name, row in items.items() if row.version == version}
                elif kind == ERASE:
                    span = DeletedSpan(*span_of(key), version)
                    items = {
                        name: row for name, row in items.items() if row.version == version or not span.covers(name)
                    }
                elif kind == PUT:
                    items[key] = Row(version, value)
                else:
                    items.pop(key, None)
            self.states[version] = items


class Truth:
    """All timelines by key."""

    def __init__(self, report: Report, *, keys_expire: bool = False) -> None:
        self._keys_expire = keys_expire  # then the workload has to judge whether a key may write again
        self.timelines: dict[bytes, History] = {}
        self._report = report
        self._order = itertools.count()

    def of(self, timeline: bytes) -> History:
        """Return the history of a timeline, empty if it has no chosen entry."""
        return self.timelines.setdefault(timeline, History())

    def chosen(self, who: str, timeline: bytes, number: int, entry: Entry) -> None:
        """Record and check an entry that a replica considers chosen."""
        history = self.of(timeline)
        history.order.setdefault(number, next(self._order))
        known = history.entries.get(number)
        where = f"entry {number} of {show_timeline(timeline)}"
        if known is None or (known.keys is None and entry.keys is not None):
            if known is not None and known.request_ids != entry.request_ids:
                self._report("one value per entry", f"{where}: {who} has {entry}, chosen was {known}")
            history.entries[number] = entry
            history.advance()
        elif entry.keys is None:
            if entry.request_ids != known.request_ids:
                self._report("one value per entry", f"{where}: {who} has {entry}, chosen was {known}")
        elif entry != known:
            self._report("one value per entry", f"{where}: {who} has {entry}, chosen was {known}")
        for listed in without_holds(list(entry.request_ids)):
            is_tag = listed.startswith(TAG)
            request_id = keyed_id_of(listed) if is_tag else listed
            before = history.applied.setdefault(request_id, number)
            if before != number and not (self._keys_expire and keyed_id_of(listed)):
                self._report(
                    "a key writes once" if is_tag else "a request is applied once",
                    f"{show_timeline(timeline)}: request {request_id.hex()} is in entries {before} and {number}",
                )
