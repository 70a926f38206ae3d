"""Result of `explain` for one timeline, and for its items at one instant: plain data, for people and for JSON.

Times named `_us` are microseconds since 1970; timestamps and window bounds are in the table's unit.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from ...base.support.formatting import count, duration, instant, size, text_fields
from ...base.support.public_names import public
from ...former_paths import pickled_by_former_path

# Where an item is stored.
STORAGE = "storage"
COLD = "cold"
BOTH = "storage and cold"  # sunk, and not evicted yet
NOWHERE = "nowhere"

# What readers see of it.
LIVE = "live"
DELETED = "deleted"
EXPIRED = "expired"
ABSENT = "absent"  # there is nothing
UNKNOWN = "unknown"  # a block that may hold it can't be read

# A replica of the storage group.
AGREES = "agrees"
LAGS = "lags"
NO_ANSWER = "no answer"

# A copy of a block.
PRESENT = "present"  # the file is there; its bytes were not read
INTACT = "intact"  # read and checked
DAMAGED = "damaged"
MISSING = "missing"


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class ReplicaView:
    """A replica of the timeline's storage group, in the order in which it is asked.

    `version`: up to which it has applied the timeline, None if it did not respond. `has_open_entry`: it has accepted
    the next entry, and does not know whether that was chosen. `rows`: how many rows of the requested items it has in
    the storage tier (None if no instant was given). `reason`: why it did not respond, or details of `state`.
    """

    node: str
    state: str
    version: int | None
    has_open_entry: bool
    rows: int | None
    reason: str


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class CopyView:
    """One copy of a block. `disk`: ordinal, None if unknown.

    `url`: the folder in an object store that has the only copy, which `node` has looked at; "" for a copy on a disk.
    """

    node: str
    state: str
    disk: int | None
    reason: str
    url: str = ""


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class BlockView:
    """A block of a cold file. `rows`: of all owners in it."""

    file: str
    offset: int
    length: int
    crc: int
    rows: int
    copies: list[CopyView]


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class LinkView:
    """A cold link that names the owner. `rows`, `raw_bytes`: of all owners. `live`: not expired as a whole.

    `sunk_version`: rows of the owner up to this version may be evicted because of it, 0 for none.
    """

    window_start: int
    window_end: int
    generation: int
    run: str
    rows: int
    raw_bytes: int
    live: bool
    sunk_version: int
    blocks: list[BlockView]


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class WindowView:
    """Rows of the owner in the storage tier within one window; see `messages.WindowInfo`."""

    start: int
    end: int
    items: int
    tombstones: int
    hidden: int
    nbytes: int
    oldest: int
    newest: int
    first_written_us: int
    last_written_us: int


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class RowView:
    """One version of an item. `place`: `storage`, or the file and offset of its block. `fate`: what became of it."""

    version: int
    written_us: int
    kind: str
    size_bytes: int
    place: str
    fate: str


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class ItemView:
    """One item at the requested instant.

    `tier`: where it is stored; `state`: what readers see; `reason`: why, in words. `version`, `written_us`,
    `size_bytes`: of what readers see or, if it was deleted, of the deletion; None if there is nothing.
    `may_sink_at_us`: from when on the sink may take it, None if there is nothing to sink; `may_sink`: the same in
    words, with the reason. `not_evicted_at`: replicas that still have rows which a cold link covers. `rows`: all
    versions, newest first.
    """

    timestamp: int
    id: bytes
    tier: str
    state: str
    reason: str
    version: int | None
    written_us: int | None
    size_bytes: int | None
    may_sink_at_us: int | None
    may_sink: str
    not_evicted_at: list[str]
    rows: list[RowView]
    blocks: list[BlockView]


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class SinkOutlook:
    """When the sink runs next, according to the Router. `schedule`: in words, "" if unknown.

    `next_at_us`: None if unknown, or if the sink only runs by hand. `waits`: what an item may wait for after it may
    sink, in words.
    """

    schedule: str = ""
    next_at_us: int | None = None
    last_run: str = ""
    last_state: str = ""
    last_ended_us: int | None = None
    last_error: str = ""
    waits: str = ""
    reason: str = "the Router was not asked"


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class SpanView:
    """A deleted span: items of a version up to `version`, from the timestamp `first` to `last`; None: without end."""

    first: int | None
    last: int | None
    version: int


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class ErasureView:
    """Deleted, replaced and expired values of a timeline that are still to be erased.

    `storage_rows`: such rows in the most advanced replica. `cold_rows`: in blocks that links name, which are in
    `cold_files`. `unread_blocks`: blocks that may have more. Dead blocks and the files of RocksDB are not searched:
    they keep a value for `within_s` at most (`erase_within`), and no cold file has one that was deleted before
    `erased_before_us`. Both are None until the sink has recorded them.

    The rows include deleted parts of large values. `unneeded_parts`: those that no item has, and that the sink has yet
    to delete, with those of uploads under way; None if they were not counted.
    """

    storage_rows: int = 0
    cold_rows: int = 0
    cold_files: list[str] = field(default_factory=list)
    unread_blocks: int = 0
    erased_before_us: int | None = None
    within_s: float | None = None
    unneeded_parts: int | None = 0

    def in_words(self) -> list[str]:
        """Return the same as sentences without a full stop."""
        places = [f"{count(self.storage_rows, 'row')} in the storage tier"] if self.storage_rows else []
        if self.cold_rows:
            places.append(f"{count(self.cold_rows, 'row')} in {count(len(self.cold_files), 'cold file')}")
        if self.unneeded_parts != 0:
            parts = "maybe parts" if self.unneeded_parts is None else count(self.unneeded_parts, "part")
            places.append(f"{parts} of large values that no item has")
        if self.unread_blocks:
            places.append(f"maybe rows in {count(self.unread_blocks, 'unread block')}")
        since = "" if self.erased_before_us is None else f" since {instant(self.erased_before_us)}"
        within = "erase_within" if self.within_s is None else duration(self.within_s)
        lines = [
            f"still to be erased: {', '.join(places) or 'no row in the storage tier or in a live block'}",
            f"old blocks may keep what was deleted, replaced or has expired{since}",
        ]
        remedy = f"with scheduled sinks no file keeps it longer than {within}; `timetier sink --purge` erases it now"
        return [*lines, remedy] if places else lines


@pickled_by_former_path
@dataclass(frozen=True, slots=True)
class LargeValuesView:
    """Where the parts of a timeline's large values are: `storage_bytes` in one replica, and in cold `blocks`."""

    storage_bytes: int
    blocks: list[BlockView]

    def in_words(self) -> str:
        """Return the same as a sentence without a full stop."""
        cold = f"{size(sum(block.length for block in self.blocks))} in {count(len(self.blocks), 'cold block')}"
        lacking = sorted({copy.node for block in self.blocks for copy in block.copies if copy.state == MISSING})
        problem = f"; files are missing on {', '.join(lacking)}" if lacking else ""
        return f"large values take another {size(self.storage_bytes)} in the storage tier, and {cold}{problem}"


@public
@dataclass(frozen=True, slots=True)
class Explanation:
    """Everything known about one timeline.

    `version`: the greatest one found; `proven`: a majority has confirmed that it is the last one. `open_entry`: an
    entry after it that was accepted by some replica and is not known to be chosen, None if there is none.
    `wiped_version`: items up to this version are all deleted, as by `delete_timeline`; `deleted_spans`: those
    deleted by `delete_range`. `horizon`: items with earlier timestamps have expired, None without retention.
    `cold_after`, `window`, `retention`: the table's policy; `to_erase`: what files still have of deleted items;
    `per_second`: units of its timestamps per second. `windows`: oldest first; `links`: newest first; `links_left_out`:
    number of links omitted. `items`: empty if no instant was given. `lookalikes`: other owners with items that look the
    same but are other bytes, in quotes and with escapes. `large_values`: None if it never had any.
    """

    table: str
    owner: bytes
    asked_at_us: int
    bucket: int
    storage_group: int
    cold_group: int
    version: int
    proven: bool
    open_entry: int | None
    wiped_version: int
    horizon: int | None
    per_second: int
    cold_after: int
    window: int
    retention: int
    replicas: list[ReplicaView]
    cache_nodes: list[str]
    windows: list[WindowView]
    windows_left_out: bool
    links: list[LinkView]
    links_left_out: int
    items: list[ItemView]
    next_sink: SinkOutlook = field(default_factory=SinkOutlook)
    lookalikes: list[str] = field(default_factory=list)
    deleted_spans: list[SpanView] = field(default_factory=list)
    to_erase: ErasureView = field(default_factory=ErasureView)
    large_values: LargeValuesView | None = None

    def to_json(self) -> dict[str, Any]:
        """Return the fields as an object for JSON; bytes that are not UTF-8 become `owner_base64` and `id_base64`."""
        found: dict[str, Any] = _plain(asdict(self))
        return found


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        plain: dict[str, Any] = {}
        for name, part in value.items():
            if isinstance(part, bytes):
                plain |= text_fields(name, part)
            else:
                plain[name] = _plain(part)
        return plain
    if isinstance(value, list):
        return [_plain(part) for part in value]
    return value
