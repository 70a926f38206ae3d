"""Cold data as a `pyarrow.dataset`, for all programs that read Arrow datasets. It has exactly a table's live rows.

A dataset is a list of fragments (`live_blocks.py`), each of which looks like an Arrow IPC file in a virtual file
system. The file is created when it is opened: the fragment's blocks are read, verified, and joined
unchanged; only a block with hidden rows is decoded, filtered and encoded again. Each fragment has known minimum and
maximum timestamps and write times, so a filter on these opens only the fragments that it needs.

Memory: one fragment (4 MiB of encoded blocks, 8 from an object store) for each file that Arrow has open
(`fragment_readahead`, 4 by default), as many again for files that it has opened for their schema and will reopen, and
the batches decoded ahead.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.fs as fs

from ...errors import InvalidRequest
from ...former_paths import pickled_by_former_path
from ...model.blocks.block import SCHEMA, decode_block
from ...model.blocks.ipc_file import head_of, message_of, tail_of
from ...model.placement.topology import TablePolicy
from ..requests.item_refusals import text_if_utf8
from .arrow_threads import called_by_arrow, end_scans_at_exit
from .live_blocks import Fragment, LiveBlock, visible_rows

_UNITS = {1: "s", 1_000: "ms", 1_000_000: "us", 1_000_000_000: "ns"}
_PLAIN = pa.ipc.IpcWriteOptions(use_threads=False)

_SEEN_FILES = 4  # Arrow opens a file to read its schema, and soon again to read its rows

ReadBlocks = Callable[[Sequence[LiveBlock]], list[bytes]]


@pickled_by_former_path
class DatasetColumns:
    """Columns of a dataset.

    `text`: `owner` is a string, so all owners must be UTF-8. `times`: `timestamp` and `written` are Arrow timestamps
    (UTC), which requires a table whose timestamps are seconds, milli-, micro- or nanoseconds.
    """

    def __init__(self, policy: TablePolicy, *, text: bool, times: bool) -> None:
        """Raises InvalidRequest."""
        unit = _UNITS.get(policy.per_second)
        if times and unit is None:
            raise InvalidRequest(
                f"times=True: {policy.per_second} units of this table's timestamps make a second; "
                "Arrow supports only seconds, milli-, micro- and nanoseconds"
            )
        types: dict[str, pa.DataType] = {"owner": pa.string()} if text else {}
        if times:
            types |= {"timestamp": pa.timestamp(unit, tz="UTC"), "written": pa.timestamp("us", tz="UTC")}
        self.schema = pa.schema([(field.name, types.get(field.name, field.type)) for field in SCHEMA])
        self._text = text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DatasetColumns) and bool(self.schema == other.schema)

    def __hash__(self) -> int:
        return hash(tuple(self.schema.types))

    def guarantee(self, fragment: Fragment) -> ds.Expression:
        """Return a condition that all rows of a fragment meet."""
        by_time = self._between("timestamp", fragment.oldest, fragment.newest)
        written = fragment.written()
        return by_time if written is None else by_time & self._between("written", *written)

    def _between(self, column: str, first: int, last: int) -> ds.Expression:
        kind = self.schema.field(column).type
        low, high = pa.scalar(first, pa.int64()).cast(kind), pa.scalar(last, pa.int64()).cast(kind)
        return (pc.field(column) >= low) & (pc.field(column) <= high)

    def cast(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Convert rows of a block to these columns. Raises InvalidRequest."""
        if self._text:
            _check_text(batch.column("owner"))
        return batch.cast(self.schema)

    def message(self, block: LiveBlock, data: bytes) -> bytes:
        """Encode the visible rows of a block as a record batch, b"" if none. Raises Corrupt, InvalidRequest."""
        if block.is_whole and not self._text:
            return data  # the types of the columns may differ, but not their bytes
        batch = visible_rows(decode_block(data, block.format).batch, block)
        if not batch.num_rows:
            return b""
        if self._text:
            _check_text(batch.column("owner"))
        if batch.num_rows == block.rows:
            return data
        return message_of(batch, _PLAIN)


def _check_text(owners: pa.Array) -> None:
    try:
        owners.cast(pa.string())
    except pa.ArrowInvalid:
        bad = next(owner for owner in owners.to_pylist() if isinstance(text_if_utf8(owner), bytes))
        raise InvalidRequest(f"text=True, but owner {bad!r} is not UTF-8: omit `text`") from None


def fragment_file(fragment: Fragment, shape: DatasetColumns, read: ReadBlocks) -> pa.Buffer:
    """Create an Arrow IPC file with the live rows of a fragment. Raises Unavailable, Corrupt, InvalidRequest."""
    blocks = fragment.blocks()
    parts = zip(blocks, read(blocks), strict=True)
    messages = [message for block, data in parts if (message := shape.message(block, data))]
    return pa.py_buffer(b"".join([head_of(shape.schema), *messages, tail_of(shape.schema, messages, {})]))


def open_dataset(name: str, fragments: Sequence[Fragment], shape: DatasetColumns, read: ReadBlocks) -> ds.Dataset:
    """Create a dataset of the live rows of these fragments. `name`: of the table."""
    handler = VirtualFiles(name, len(fragments), lambda at: fragment_file(fragments[at], shape, read), _SEEN_FILES)
    filesystem = fs.PyFileSystem(handler)
    kind = ds.IpcFileFormat()
    made = [
        kind.make_fragment(
            handler.path(at),
            filesystem=filesystem,
            partition_expression=shape.guarantee(fragment),
        )
        for at, fragment in enumerate(fragments)
    ]
    return ds.FileSystemDataset(made, shape.schema, kind, filesystem=filesystem)


class VirtualFiles(fs.FileSystemHandler):  # type: ignore[misc]  # pyarrow is untyped
    """A virtual file system of `count` files, which `create` makes when they are opened. `kept`: see `_SEEN_FILES`."""

    def __init__(self, name: str, count: int, create: Callable[[int], pa.Buffer], kept: int) -> None:
        end_scans_at_exit()
        self._name = name
        self._count = count
        self._create = create
        self._kept = kept
        self._lock = threading.Lock()
        self._seen: OrderedDict[int, pa.Buffer] = OrderedDict()  # files that were opened once, kept for the second time

    def path(self, at: int) -> str:
        return f"{self._name}/{at:07d}.arrow"

    @called_by_arrow()
    def open_input_file(self, path: str) -> pa.NativeFile:
        at = self._number(path)
        if at < 0:
            raise FileNotFoundError(path)
        with self._lock:
            data = self._seen.pop(at, None)
        if data is None:
            data = self._create(at)
            with self._lock:
                self._seen[at] = data
                while len(self._seen) > self._kept:
                    self._seen.popitem(last=False)
        return pa.BufferReader(data)

    def open_input_stream(self, path: str) -> pa.NativeFile:
        return self.open_input_file(path)

    def get_file_info(self, paths: list[str]) -> list[fs.FileInfo]:
        kinds = [fs.FileType.File if self._number(path) >= 0 else fs.FileType.NotFound for path in paths]
        return [fs.FileInfo(path, kind) for path, kind in zip(paths, kinds, strict=True)]

    def get_file_info_selector(self, selector: fs.FileSelector) -> list[fs.FileInfo]:
        if selector.base_dir.strip("/") not in ("", self._name):
            return []
        return self.get_file_info([self.path(at) for at in range(self._count)])

    def get_type_name(self) -> str:
        return "timetier-cold"

    def normalize_path(self, path: str) -> str:
        return path

    def __reduce__(self) -> Any:
        raise InvalidRequest(
            "a dataset reads through the connection of this process: create it where it is read, "
            "or use ray_dataset() or cold_ray_dataset()"
        )

    def _number(self, path: str) -> int:
        folder, _, file = path.rpartition("/")
        stem = file.removesuffix(".arrow")
        if folder != self._name or not stem.isdigit() or int(stem) >= self._count:
            return -1
        return int(stem)

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise InvalidRequest("a dataset is read-only: write through the table")

    create_dir = delete_dir = delete_dir_contents = delete_root_dir_contents = delete_file = _refuse
    move = copy_file = open_output_stream = open_append_stream = _refuse
