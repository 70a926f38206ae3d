"""Content of a backup. docs/internals/backup-format.md describes it for readers without TimeTier.

    URI/NAME/manifest.json            written last: without it the backup is incomplete, and does not count
    URI/NAME/timelines-00001.arrow    a row for each timeline (or installment of one): version, request ids, receipts
    URI/NAME/items-00001.arrow        the items of these timelines in the storage tier, in the same order
    URI/NAME/cold-files.arrow         the cold files that the links name
    URI/NAME/groups-00001.arrow       positions of a consumer group, or records of erased owners
    URI/NAME/lease.*                  empty files, see `leases.py`
    URI/cold/FILE.arrow               unchanged cold files, shared by all backups of this folder

Parts are numbered, in no order; files with the same number belong together. A bucket's own timeline (table and owner
empty) comes before the others of its bucket; its items are the cold links. The footer of a file of timelines may have
their fingerprints (`reuse.py`), which no restore needs; their summaries of deletions, without which consumers do more
work (`messages/deletion_summary.py`); and the greatest stamps of request ids that were left out, without which a first
write takes a further round trip (`timelines/id_kinds.py`).
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Annotated, Any, NamedTuple

import google_crc32c
import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ....errors import Corrupt, InvalidRequest, Unavailable
from ....infra.object_stores.access import UriAccess
from ....model.blocks.stored_rows import item_columns, parents
from ....model.config import defaults
from ....model.keys import have_right_buckets
from ....model.messages import TimelineState
from ....model.messages.backup import WITHOUT_OLD_IDS
from ....model.placement.bucket_set import Mask
from ....model.placement.topology import TablePolicy, Topology
from ....model.timelines.deleted_spans import DeletedSpan
from ....model.timelines.erasures import ERASURE_IDS
from ....model.timelines.id_kinds import LAST_STAMP
from .columns import cells, filled_lists, kept_ids, place_columns, row_keys_of, rows_of
from .redacted_uri import RedactedUri
from .target import BackupFile, Target

# Format 4 had no receipts of idempotency keys, 3 no `consumers`, 2 no large values, and 1 no deleted spans.
NEWEST_FORMAT = 5
YOUNG_S = defaults.STORAGE_LOG_KEEP_FOR_S  # a timeline that was last written longer before a backup loses its ids
MANIFEST = "manifest.json"
COLD_FOLDER = "cold"
WRITER_PREFIX = "writer."  # of the files of `writer.py`
COPIED, REFERENCED = "copied", "referenced"
RENUMBERED = -1  # as `first_cold_groups`: no cluster has this shape, so every restore rewrites the links
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9._-]{0,79}")
PART_NAME = re.compile(r"(timelines|items|groups)-[0-9]+\.arrow|cold-files\.arrow")
_BATCH_ROWS = 16_384
_PLACE = ["bucket", "table", "owner"]  # the columns that name a timeline
_FINGERPRINTS_KEY = b"timetier.fingerprints"
_DELETIONS_KEY = b"timetier.deletions"
_FORGOTTEN_KEY: Annotated[bytes, WITHOUT_OLD_IDS] = b"timetier.forgotten"
_DOUBTFUL_KEY = b"timetier.doubtful"  # the keys of such timelines; see `TimelineState`

TIMELINES = pa.schema(
    [
        ("bucket", pa.uint32()),
        ("table", pa.string()),
        ("owner", pa.binary()),
        ("version", pa.int64()),
        ("wiped", pa.int64()),
        ("items", pa.int64()),  # rows of it in the items of this part
        ("before", pa.int64()),  # rows of it in earlier parts
        ("more", pa.bool_()),  # it continues in the next part
        ("request_entries", pa.list_(pa.int64())),
        ("request_ids", pa.list_(pa.list_(pa.binary()))),  # parallel to `request_entries`
        ("deleted_spans", pa.list_(pa.struct([("low", pa.binary()), ("high", pa.binary()), ("version", pa.int64())]))),
    ]
)
_TIMELINES_1 = pa.schema(list(TIMELINES)[:-1])  # of format 1
_TIMELINES_5 = TIMELINES.append(pa.field("receipts", pa.binary()))
_FORGOTTEN = pa.field("forgotten", pa.int64())  # stored in the footer
ITEMS = pa.schema(
    [
        ("bucket", pa.uint32()),
        ("table", pa.string()),
        ("owner", pa.binary()),
        ("timestamp", pa.int64()),
        ("id", pa.binary()),
        ("deleted", pa.bool_()),
        ("value", pa.binary()),
        ("version", pa.int64()),
        ("written", pa.int64()),
    ]
)
COLD_FILES = pa.schema([("file", pa.string()), ("size", pa.int64()), ("crc32c", pa.uint32()), ("group", pa.int32())])
GROUP_ROWS = pa.schema([("partition", pa.uint8()), ("id", pa.binary()), ("value", pa.binary())])


class BackupPart(msgspec.Struct, frozen=True):
    """Two files that belong together, and their content; a split timeline counts in the part where it begins."""

    timelines: BackupFile
    items: BackupFile
    timeline_count: int
    item_count: int


class ColdFile(msgspec.Struct, frozen=True):
    """A cold file that links name. `group`: its cold group."""

    name: str
    size: int
    crc: int
    group: int

    def stored_at(self, place: str) -> BackupFile:
        """Return the file as it is stored under `place` in the folder of backups."""
        return BackupFile(place, self.size, self.crc)


class MissingFile(msgspec.Struct, frozen=True):
    """A cold file that a survivor's links name, and how many `rows` they had in it."""

    file: str
    table: str
    rows: int
    reason: str


class LostValue(msgspec.Struct, frozen=True):
    """An item whose large value lacks parts. `owner`: as `owner_text` has it."""

    table: str
    owner: str
    timestamp: int


class DamagedTimeline(msgspec.Struct, frozen=True):
    """A timeline that a survivor could not read whole. Without `table`: the bucket's links, or unknown timelines."""

    bucket: int
    table: str
    owner: str


class UnlinkedFile(msgspec.Struct, frozen=True):
    """A cold file that a survivor does not know. `rows`: taken from it. `problem`: why it may have more, or ""."""

    file: str
    table: str
    rows: int
    problem: str


class Losses(msgspec.Struct, frozen=True):
    """What a backup from survivors lacks.

    `survivors`: by storage group, the one replica that was read. `behind`: an earlier backup that has more, or "".
    `last_writes_us`: by storage group, the time of the last write that its survivor has.
    """

    survivors: dict[int, str]
    cold_files: list[MissingFile]
    large_values: list[LostValue]
    behind: str
    unreadable: list[DamagedTimeline] | msgspec.UnsetType = msgspec.UNSET
    unlinked_files: list[UnlinkedFile] | msgspec.UnsetType = msgspec.UNSET
    last_writes_us: dict[int, int] | msgspec.UnsetType = msgspec.UNSET


class GroupRow(NamedTuple):
    """An item of the groups' state. For a position, `id` is the digest of an owner, and `value` a big-endian int64."""

    partition: int
    id: bytes
    value: bytes


class SavedGroup(msgspec.Struct, frozen=True):
    """A consumer group, and the files with its `positions`."""

    table: str
    name: str
    generation: str
    created_us: int
    positions: list[BackupFile]


class SavedGroups(msgspec.Struct, frozen=True):
    """The consumer `groups`, and the files with the records of `consumers/erased_owners.py`."""

    groups: list[SavedGroup]
    erased: list[BackupFile]

    @property
    def files(self) -> list[BackupFile]:
        return [file for group in self.groups for file in group.positions] + self.erased


class KnownFolder(msgspec.Struct, frozen=True):
    """A folder's `uri` without credentials, and what the environment has added to it: see `UriAccess`."""

    uri: str
    server: str
    needs_credentials: bool

    @classmethod
    def of(cls, target: Target) -> KnownFolder:
        uri = RedactedUri(target.uri).usable
        access = UriAccess.to(uri := uri if "://" in uri else target.path)  # a path is absolute
        return cls(uri, access.server, bool(access.settings) or target.names_credentials)

    def open(self) -> Target:
        """Return the folder, without a request to another server or under an identity found by chance. Blocks."""
        access = UriAccess.to(self.uri)
        if access.server != self.server:
            raise Unavailable("the environment names another server for it")
        if self.needs_credentials and not access.settings:
            raise Unavailable("the environment has no credentials for it")
        return Target.of(self.uri)


class Manifest(msgspec.Struct, frozen=True):
    """Description of one backup. Times: microseconds since 1970.

    `cold`: `COPIED` or `REFERENCED`. `tables`, `default_table`: policies of the cluster when the backup was taken.
    `map_checksum`: of the cluster's map from buckets to groups. `first_cold_groups`: see `Topology`; 0: `cold_groups`;
    `RENUMBERED` unless `has_plain_groups`. `expected_us`: the time that the cluster expected, if its clocks had jumped.
    `without_chunks`: set if its cold files are known to have no chunks (`sink/chunks/search.py`). `folders`: all that
    the cluster has written backups to, for its replacement.
    """

    format: int
    name: str
    program: str
    cluster_id: str
    namespace: str
    began_us: int
    ended_us: int
    buckets: int
    map_checksum: str
    storage_groups: int
    storage_replicas: int
    cold_groups: int
    cold_replicas: int
    tables: dict[str, TablePolicy]
    default_table: TablePolicy | None
    cold: str
    parts: list[BackupPart]
    cold_files: BackupFile
    timelines: int
    items: int
    storage_bytes: int
    cold_file_count: int
    cold_bytes: int
    first_cold_groups: int = 0
    expected_us: int | msgspec.UnsetType = msgspec.UNSET  # left out: see `restore_name`
    without_chunks: bool | msgspec.UnsetType = msgspec.UNSET
    losses: Losses | msgspec.UnsetType = msgspec.UNSET
    consumers: SavedGroups | msgspec.UnsetType = msgspec.UNSET
    folders: Annotated[list[KnownFolder] | msgspec.UnsetType, ERASURE_IDS] = msgspec.UNSET

    @property
    def saved_groups(self) -> SavedGroups:
        return SavedGroups([], []) if self.consumers is msgspec.UNSET else self.consumers

    @property
    def is_from_survivors(self) -> bool:
        """Whether it may lack writes that were acknowledged before it began."""
        return self.losses is not msgspec.UNSET

    @property
    def cold_shape(self) -> tuple[int, int, str]:
        """What decides where cold blocks are; see `Topology.cold_shape`."""
        return self.cold_groups, self.first_cold_groups or self.cold_groups, self.map_checksum

    @property
    def restore_name(self) -> str:
        """Name that identifies a restore of exactly this backup."""
        return f"{self.name}-{google_crc32c.value(msgspec.json.encode(self)):08x}"


class _Checksummed(msgspec.Struct):
    crc32c: int
    backup: msgspec.Raw


def has_plain_groups(topology: Topology) -> bool:
    """Return whether the cold groups have consecutive numbers from 0, as those of one store, of whichever kind."""
    return [placement.start for placement in topology.placements] == [0]


def check_backup_name(name: str) -> str:
    """Return `name` if it is a valid name for a backup. Raises InvalidRequest."""
    if not _NAME.fullmatch(name) or name == COLD_FOLDER:
        raise InvalidRequest(f"name={name!r}: pass 1 to 80 of A-Z a-z 0-9 . _ -, beginning with a letter or digit")
    return name


def encode_manifest(manifest: Manifest) -> bytes:
    body = msgspec.json.format(msgspec.json.encode(manifest), indent=1)
    return msgspec.json.encode(_Checksummed(int(google_crc32c.value(body)), msgspec.Raw(body)))


def decode_manifest(data: bytes, file: str) -> Manifest:
    """Decode the manifest's file. Raises Corrupt, naming the file; InvalidRequest for a later format."""
    try:
        outer = msgspec.json.decode(data, type=_Checksummed)
        if int(google_crc32c.value(bytes(outer.backup))) != outer.crc32c:
            raise Corrupt(f"{file} is damaged: its checksum does not match")
        version = msgspec.json.decode(outer.backup, type=_Format).format
        if version > NEWEST_FORMAT:
            raise InvalidRequest(
                f"{file} has format {version}, this program reads up to {NEWEST_FORMAT}: use a later version"
            )
        return msgspec.json.decode(outer.backup, type=Manifest)
    except msgspec.MsgspecError as error:
        raise Corrupt(f"{file} is damaged: {error}") from None


class _Format(msgspec.Struct):
    format: int


# ---------------------------------------------------------------- parts


@dataclass(frozen=True, slots=True, eq=False)
class PartTables:
    """States as two Arrow tables. `fingerprints`: of each state, with its `TimelineState.nbytes`.

    `deletions`: of each state, see `TimelineState`. `timelines` has its `forgotten` as a last column.
    """

    timelines: Any
    items: Any
    fingerprints: list[tuple[bytes, int]]
    deletions: list[bytes]

    @classmethod
    def decode(cls, timelines: bytes, items: bytes, name: str) -> PartTables:
        """Decode the files of a part that has fingerprints. Raises Corrupt."""
        heads = _read_heads(timelines, name)
        deletions = _read_deletions(timelines, len(heads))
        return cls(heads, _read_table(items, ITEMS, name), read_fingerprints(timelines), deletions)

    @property
    def nbytes(self) -> int:
        return int(self.timelines.get_total_buffer_size() + self.items.get_total_buffer_size())

    def item_counts(self) -> npt.NDArray[np.int64]:
        return np.asarray(self.timelines["items"].to_numpy())

    def take(self, rows: list[int]) -> PartTables:
        """Return a copy of some states, at least one. A slice would carry bytes of other rows into a file."""
        breaks = [at for at in range(1, len(rows)) if rows[at] != rows[at - 1] + 1]
        spans = [(rows[start], rows[end - 1] + 1) for start, end in itertools.pairwise([0, *breaks, len(rows)])]
        starts = np.concatenate([[0], np.cumsum(self.item_counts())])
        items = _copy(self.items, starts[np.array(spans)].tolist())
        fingerprints, deletions = [self.fingerprints[row] for row in rows], [self.deletions[row] for row in rows]
        return PartTables(_copy(self.timelines, spans), items, fingerprints, deletions)


class SavedTimeline(NamedTuple):
    """Some columns of `TIMELINES`. `wiped`: the version up to which it was emptied."""

    table: str
    owner: bytes
    version: int
    wiped: int
    items: int


class StoredState(NamedTuple):
    """A whole state in a `row` of tables, with the number of its `items` and its `TimelineState.nbytes`."""

    timeline: bytes
    tables: PartTables
    row: int
    items: int
    size: int


def encode_part(states: Sequence[TimelineState | StoredState]) -> tuple[bytes, bytes]:
    """Encode (timelines, items) of a part as Arrow files."""
    tables = _tables_of([state for state in states if isinstance(state, TimelineState)])
    if stored := dict.fromkeys(state.tables for state in states if isinstance(state, StoredState)):
        sources, fresh = [tables, *stored], itertools.count()
        starts = dict(zip(stored, itertools.accumulate(len(one.timelines) for one in sources), strict=False))
        tables = PartTables(
            pa.concat_tables([one.timelines for one in sources]),
            pa.concat_tables([one.items for one in sources]),
            [fingerprint for one in sources for fingerprint in one.fingerprints],
            [summary for one in sources for summary in one.deletions],
        ).take([starts[one.tables] + one.row if isinstance(one, StoredState) else next(fresh) for one in states])
    has_any = any(fingerprint for fingerprint, _ in tables.fingerprints)
    footer = {_FINGERPRINTS_KEY: msgspec.json.encode(tables.fingerprints)} if has_any else {}
    if any(tables.deletions):
        footer[_DELETIONS_KEY] = msgspec.json.encode(tables.deletions)
    if doubtful := [state.timeline for state in states if isinstance(state, TimelineState) and state.is_doubtful]:
        footer[_DOUBTFUL_KEY] = msgspec.json.encode(doubtful)
    if (forgotten := tables.timelines["forgotten"].to_numpy()).min(initial=LAST_STAMP) < LAST_STAMP:
        footer[_FORGOTTEN_KEY] = msgspec.json.encode(forgotten.tolist())
    return _encode(tables.timelines.drop_columns("forgotten"), footer or None), _encode(tables.items)


def _tables_of(states: Sequence[TimelineState]) -> PartTables:
    fields = zip(*map(msgspec.structs.astuple, states), strict=True) if states else itertools.repeat(())
    of = dict(zip(TimelineState.__struct_fields__, fields, strict=False))
    entries = list(itertools.chain.from_iterable(of["request_ids"]))
    offsets = np.cumsum([0, *map(len, of["request_ids"])], dtype=np.int32)
    columns = [
        *place_columns(of["timeline"]),
        *(of["version"], of["wiped"], list(map(len, of["rows"])), of["before"], of["more"]),
        pa.ListArray.from_arrays(offsets, pa.array(list(map(itemgetter(0), entries)), pa.int64())),
        pa.ListArray.from_arrays(offsets, pa.array(list(map(itemgetter(1), entries)), pa.list_(pa.binary()))),
        *(of["deleted_spans"], of["receipts"], of["forgotten"]),
    ]
    timelines = pa.Table.from_arrays(columns, schema=_TIMELINES_5.append(_FORGOTTEN))
    row_keys, rows = (list(itertools.chain.from_iterable(of[name])) for name in ("row_keys", "rows"))
    places = _places_of_items(timelines)
    items = pa.table({name: places[name] for name in _PLACE} | item_columns(row_keys, rows), schema=ITEMS)
    fingerprints = list(zip(of["fingerprint"], map(TimelineState.nbytes, states), strict=True))
    return PartTables(timelines, items, fingerprints, list(of["deletions"]))


def _places_of_items(timelines: Any) -> Any:
    """Return the columns that name the timeline of each item."""
    return timelines.select(_PLACE).take(parents(timelines["items"]))


def decode_part(
    timelines: bytes, items: bytes, name: str, buckets: int, ids_since_us: int | None = None, only: Mask | None = None
) -> Iterator[TimelineState]:
    """Yield the states of a part. Raises Corrupt, naming it, if its files don't match each other.

    `ids_since_us`: timelines that were last written before then come without their request ids. `only`: the buckets
    that are wanted, None for all.
    """
    heads = _read_heads(timelines, name)
    heads = heads.append_column("deletions", pa.array(_read_deletions(timelines, len(heads)), pa.binary()))
    table = _read_table(items, ITEMS, name)
    if only is not None:
        heads, table = _of_buckets(heads, only), _of_buckets(table, only)
    counts = heads["items"].to_numpy()
    keys = list(map(_key_of, *(cells(heads[column]) for column in _PLACE)))
    if counts.sum() < len(table):
        raise Corrupt(f"{name} of the backup is damaged: it has items without a timeline")
    has_counts = counts.min(initial=0) >= 0 and counts.sum() == len(table)
    if not (
        has_counts and table.select(_PLACE).equals(_places_of_items(heads)) and all(have_right_buckets(keys, buckets))
    ):
        raise Corrupt(f"{name} of the backup is damaged: its items don't match its timelines")
    row_keys = row_keys_of(table)
    rows = rows_of(table)
    ids = kept_ids(heads, table, ids_since_us)
    spans = filled_lists(heads["deleted_spans"]) if "deleted_spans" in heads.schema.names else {}
    columns = "version", "wiped", "before", "more", "items", "deletions", "receipts"
    facts = zip(keys, *(cells(heads[column]) for column in columns), strict=True)
    doubtful = msgspec.json.decode(_list_in_footer(timelines, _DOUBTFUL_KEY), type=set[bytes])
    start = 0
    for at, (key, version, wiped, before, more, count, deletions, receipts) in enumerate(facts):
        end = start + count
        yield TimelineState(
            key,
            version,
            wiped,
            ids.request_ids.get(at, []),
            before,
            more,
            row_keys[start:end],
            rows[start:end],
            tuple(DeletedSpan(**span) for span in spans[at]) if at in spans else (),
            forgotten=ids.forgotten[at],
            deletions=deletions,
            receipts=receipts,
            is_doubtful=key in doubtful,
        )
        start = end


def _of_buckets(table: Any, only: Mask) -> Any:
    wanted = only.take(table["bucket"].to_numpy(), mode="clip")  # a bucket beyond the last is found to be damage later
    return table if wanted.all() else table.filter(wanted)


def buckets_in(target: Target, part: BackupPart) -> set[int]:
    """Return the buckets of which a part has anything. Raises Corrupt."""
    return set(read_timelines(target.read(part.timelines), part.timelines.name)["bucket"].unique().to_pylist())


def read_timelines(timelines: bytes, name: str) -> Any:
    """Return a part's file of timelines as an Arrow table, without their receipts. Raises Corrupt."""
    return _read_table(timelines, TIMELINES, name)


def _read_heads(timelines: bytes, name: str) -> Any:
    """Do the same with the receipts, which are null before format 5, and with `TimelineState.forgotten`."""
    heads = _read_table(timelines, _TIMELINES_5, name)
    if "receipts" not in heads.schema.names:
        heads = heads.append_column("receipts", pa.nulls(len(heads), pa.binary()))
    stamps = msgspec.json.decode(_list_in_footer(timelines, _FORGOTTEN_KEY), type=list[int])
    return heads.append_column(_FORGOTTEN, pa.array(stamps or np.full(len(heads), LAST_STAMP), pa.int64()))


def key_at(timelines: Any, row: int) -> bytes:
    """Return the key of a timeline in such a table."""
    return _key_of(*(timelines[name][row].as_py() for name in _PLACE))


def read_fingerprints(timelines: bytes) -> list[tuple[bytes, int]]:
    """Return `PartTables.fingerprints` from an intact file of timelines; [] if it has none."""
    return msgspec.json.decode(_list_in_footer(timelines, _FINGERPRINTS_KEY), type=list[tuple[bytes, int]])


def _read_deletions(timelines: bytes, count: int) -> list[bytes]:
    """Return `PartTables.deletions` from an intact file of `count` timelines."""
    return msgspec.json.decode(_list_in_footer(timelines, _DELETIONS_KEY), type=list[bytes]) or [b""] * count


def _list_in_footer(data: bytes, key: bytes) -> bytes:
    with pa.ipc.open_file(pa.BufferReader(data)) as reader:
        return bytes((reader.metadata or {}).get(key, b"[]"))


def saved_timelines(target: Target, parts: Iterable[BackupPart]) -> Iterator[SavedTimeline]:
    """Yield the timelines that begin in some parts. Blocks, reads no items, and raises Corrupt."""
    for part in parts:
        timelines = read_timelines(target.read(part.timelines), part.timelines.name)
        for batch in timelines.select(["before", *SavedTimeline._fields]).to_batches():
            yield from (SavedTimeline(**row) for row in batch.to_pylist() if not row.pop("before"))


def _key_of(bucket: int, table: str, owner: bytes) -> bytes:
    encoded = table.encode()
    return bucket.to_bytes(4, "big") + bytes((len(encoded),)) + encoded + bytes((len(owner),)) + owner


# ---------------------------------------------------------------- cold files


def encode_cold_files(files: Iterable[ColdFile]) -> bytes:
    """Encode the list of cold files as an Arrow file."""
    return _encode_rows(list(map(msgspec.structs.astuple, files)), COLD_FILES)


def read_cold_files(target: Target, manifest: Manifest) -> list[ColdFile]:
    """Return the cold files that a backup needs. Blocks, and raises Corrupt."""
    listed = _read_table(target.read(manifest.cold_files), COLD_FILES, manifest.cold_files.name)
    return [ColdFile(*row.values()) for batch in listed.to_batches() for row in batch.to_pylist()]


# ---------------------------------------------------------------- consumer groups


def read_group_rows(target: Target, file: BackupFile) -> list[GroupRow]:
    """Return the rows of one of `SavedGroups.files`. Blocks, and raises Corrupt."""
    return [GroupRow(**row) for row in _read_table(target.read(file), GROUP_ROWS, file.name).to_pylist()]


def encode_group_rows(rows: Sequence[GroupRow]) -> bytes:
    """Encode some rows as an Arrow file."""
    return _encode_rows(rows, GROUP_ROWS)


# ---------------------------------------------------------------- Arrow


def _encode_rows(rows: Sequence[Sequence[Any]], schema: Any) -> bytes:
    columns = [pa.array([row[at] for row in rows], field.type) for at, field in enumerate(schema)]
    return _encode(pa.Table.from_arrays(columns, schema=schema))


def _copy(table: Any, spans: Iterable[Sequence[int]]) -> Any:
    """Return a table of its own with the rows from each start to each end."""
    slices = [table.slice(start, end - start) for start, end in spans if start < end]
    if not slices:
        return table.schema.empty_table()
    columns = [pa.concat_arrays(column.chunks) for column in pa.concat_tables(slices).columns]
    return pa.Table.from_arrays(columns, schema=table.schema)


def _encode(table: Any, footer: dict[bytes, bytes] | None = None) -> bytes:
    sink, options = pa.BufferOutputStream(), pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
    with pa.ipc.new_file(sink, table.schema, options=options, metadata=footer) as writer:
        writer.write_table(table, max_chunksize=_BATCH_ROWS)
    data: bytes = sink.getvalue().to_pybytes()
    return data


def _read_table(data: bytes, schema: Any, name: str) -> Any:
    """Return the content of an Arrow file. Raises Corrupt if it is not one, or has other columns."""
    allowed = (_TIMELINES_5, TIMELINES, _TIMELINES_1) if schema is TIMELINES or schema is _TIMELINES_5 else (schema,)
    try:
        with pa.ipc.open_file(pa.BufferReader(data)) as reader:
            if not any(map(reader.schema.equals, allowed)):
                raise Corrupt(f"{name} of the backup has other columns than format {NEWEST_FORMAT}")
            wanted = list(range(min(len(schema), len(reader.schema))))  # later columns are not even unpacked
        options = pa.ipc.IpcReadOptions(use_threads=False, included_fields=wanted)
        with pa.ipc.open_file(pa.BufferReader(data), options=options) as reader:
            return reader.read_all()
    except (pa.ArrowException, ValueError) as error:
        raise Corrupt(f"{name} of the backup is damaged: {error}") from None
