"""The timelines that have changed, in order, so that each is visited once its changes are old (*pure*).

| row | value |
|---|---|
| `T boot number` | when it was written, and keys of timelines; at most one row per engine batch |
| `N swept` | the key up to which the timelines of a folder without `T` rows were visited; b"" when all were |

A row is in the same batch as the changes that it lists, and is deleted after its timelines were visited
(`upkeep/old_entries.py`), so a crash loses nothing. The names come from the journal, which collects them anyway. A
timeline is listed once per *generation*. That ends after a share of `log_keep_s`, and before one of its rows is taken.
"""

from __future__ import annotations

import struct
from itertools import filterfalse, islice
from typing import NamedTuple

import msgspec

from ....model.messages import boot_of
from .journal import Journal
from .replica_state import ReplicaState
from .row_kinds import FACT, META, TRIM_QUEUE, end_of

SWEPT_KEY = FACT + b"swept"
GENERATIONS = 8  # in `log_keep_s`
MAX_NOTED = 200_000  # names of the present generation that are remembered as already listed
_AT_ONCE = 250  # timelines of a batch, unless one row has more
_PLACE = struct.Struct(">QQ")
_TIME = struct.Struct("<q")
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[bytes])


def visit_key(boot: int, number: int) -> bytes:
    return TRIM_QUEUE + _PLACE.pack(boot, number)


class DueTimelines(NamedTuple):
    """Timelines to visit. `rows`: those that list them; none in the sweep, which resumes at `cursor`."""

    timelines: list[bytes]
    rows: list[bytes]
    cursor: bytes = b""


class _Row(NamedTuple):
    """A row of the queue, without its timelines."""

    name: bytes
    time_us: int


class TrimQueue:
    """The queue of one replica.

    `visiting`: the timeline that is being visited, b"" once its state is replaced.
    `unclean_states`: how many states were installed that may have left hidden rows.
    """

    def __init__(self, core: ReplicaState, journal: Journal) -> None:
        self.visiting = b""
        self.unclean_states = 0
        self._core = core
        self._journal = journal
        self._number = 0
        self._pending: list[bytes] = []
        self._noted: set[bytes] = set()
        self._generation: _Row | None = None  # its first row
        self._head: _Row | None = _Row(TRIM_QUEUE, 0)  # the oldest row, or a place before it; None for no row
        self._hurried_to = b""  # rows up to this one are due whatever their age
        swept = core.engine.get(SWEPT_KEY)
        self._is_new = swept is None and next(core.engine.scan(META, end_of(META)), None) is None
        self._swept = b"" if self._is_new else META if swept is None else swept

    # ---- what changes

    def note(self, timeline: bytes) -> None:
        """Schedule a visit to a timeline for when `log_keep_s` has passed."""
        self._pending.append(timeline)

    def replaced(self, timeline: bytes, *, is_clean: bool) -> None:
        """Record that an incoming state replaces a timeline's rows. `is_clean`: none of them is hidden then."""
        self.unclean_states += not is_clean
        if timeline == self.visiting:
            self.visiting = b""

    def write_row(self) -> None:
        """Write the row of this batch; called before each commit, and before the journal writes its own."""
        if not (self._pending or self._journal.pending):
            return
        engine, now_us = self._core.engine, self._core.wall_us()
        self._limit_generation(now_us)
        fresh = dict.fromkeys(filterfalse(self._noted.__contains__, self._pending + self._journal.pending))
        self._pending = []
        if not fresh:
            return
        self._noted.update(fresh)
        self._number += 1
        row = _Row(self._last_name(), now_us)
        engine.put(row.name, _TIME.pack(now_us) + _encoder.encode(list(fresh)))
        self._generation, self._head = self._generation or row, self._head or row
        if self._is_new:
            self._is_new = False
            engine.put(SWEPT_KEY, b"")

    @property
    def _generation_us(self) -> float:
        return self._core.settings.log_keep_s * 1e6 / GENERATIONS

    def _last_name(self) -> bytes:
        return visit_key(boot_of(self._core.boot_id), self._number)

    def _limit_generation(self, now_us: int) -> None:
        if self._generation is not None and (
            abs(now_us - self._generation.time_us) >= self._generation_us or len(self._noted) >= MAX_NOTED
        ):
            self._end_generation()

    def _end_generation(self) -> None:
        self._generation = None
        self._noted.clear()
        self._journal.end_generation()

    # ---- what is due

    def hurry(self) -> None:
        """Make everything due that has changed so far."""
        self._core.engine.commit()
        self._hurried_to = self._last_name()

    @property
    def is_hurried(self) -> bool:
        """Whether something is left of what `hurry` has made due."""
        return bool(self._hurried_to)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is to be visited, now or later."""
        return self._head is None and not (self._swept or self._pending or self._journal.pending)

    def _is_due(self, name: bytes, time_us: int, now_us: int) -> bool:
        if self._hurried_to:  # under steady writes other rows keep getting old, and the hurry would never end
            return name <= self._hurried_to
        # A row also stands for the changes in the rest of its generation. One more generation allows for clock skew.
        wait_us = (GENERATIONS + 2) * self._generation_us
        return name == TRIM_QUEUE or abs(now_us - time_us) >= wait_us

    def take(self) -> DueTimelines | None:
        """Return the next timelines that are due, None if there are none. They are returned again until `done`."""
        due = self._take_rows() or self._take_meta_rows()
        if due is None:
            self._hurried_to = b""
        return due

    def _take_rows(self) -> DueTimelines | None:
        now_us = self._core.wall_us()
        self._limit_generation(now_us)  # also here: the journal passes on no name twice in a generation
        if self._head is None or not self._is_due(*self._head, now_us):
            return None
        timelines: dict[bytes, None] = {}
        rows: list[bytes] = []
        head = None
        # Before the head lie RocksDB's tombstones.
        for name, row in self._core.engine.scan(self._head.name, end_of(TRIM_QUEUE)):
            (time_us,) = _TIME.unpack_from(row)
            head = head or _Row(name, time_us)
            if max(len(timelines), len(rows)) >= _AT_ONCE or not self._is_due(name, time_us, now_us):
                break
            timelines.update(dict.fromkeys(_decoder.decode(row[_TIME.size :])))
            rows.append(name)
        self._head = head
        if rows and self._generation is not None and rows[-1] >= self._generation.name:
            self._end_generation()
        return DueTimelines(list(timelines), rows) if rows else None

    def _take_meta_rows(self) -> DueTimelines | None:
        if not self._swept:
            return None
        names = [name for name, _ in islice(self._core.engine.scan(self._swept, end_of(META)), _AT_ONCE)]
        return DueTimelines([name[1:] for name in names], [], names[-1] + b"\x00" if len(names) == _AT_ONCE else b"")

    def done(self, due: DueTimelines) -> None:
        """Record that timelines were visited."""
        for name in due.rows:
            self._core.engine.delete(name)
        if not due.rows:
            self._swept = due.cursor
            self._core.engine.put(SWEPT_KEY, due.cursor)
