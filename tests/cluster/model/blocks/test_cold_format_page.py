"""`docs/internals/cold-format.md` is true: its program recovers a cold folder, and a file is as it describes."""

from __future__ import annotations

import json
import re
import shutil
import struct
import subprocess
import sys
import venv
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import google_crc32c
import msgspec
import pyarrow as pa
import pytest
from clusters.clocked_cluster import ClockedCluster, play
from clusters.large_values import large
from clusters.marked_cluster import SETTINGS, START_S, MarkedCluster
from clusters.storage_cluster import NUMBERS, POLICY
from clusters.sync_tiers import SMALL_BLOCKS, tiers_in_thread
from support import virtual_time
from timetier.cluster.model.blocks.block import FileBuilder, PartialWindow, decode_block, read_index
from timetier.cluster.model.blocks.link import Link, encode_link
from timetier.cluster.model.blocks.rows import Rows as BlockRows
from timetier.cluster.model.keys import bucket_of, item_key, split_item_key, split_timeline
from timetier.cluster.model.timelines.heads import HEAD_BYTES, MARKER
from timetier.cluster.operations.sink.plan import CutOffs

PAGE = Path(__file__).parents[4] / "docs" / "internals" / "cold-format.md"
STEP = POLICY.window // 10
OWNERS = [f"owner-{number}" for number in range(9)]
Rows = dict[tuple[bytes, int, bytes], bytes]


def program() -> str:
    """The reader in the page."""
    (found,) = re.findall(r"<!-- recover\.py -->\n```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return str(found)


@pytest.fixture(scope="module")
def sunk(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Rows]:
    """A folder with three cold nodes whose files are of several generations, and what they must hold."""
    folder = tmp_path_factory.mktemp("cold")
    keep_old = replace(SMALL_BLOCKS, orphan_grace_s=3600)
    rows: Rows = {}
    with tiers_in_thread(folder, tables={"t": NUMBERS}) as tiers:
        table = tiers.table()
        for turn in range(3):
            count = 0
            for number, owner in enumerate(OWNERS):
                items = [
                    (owner, at * STEP, b"turn %d of %d" % (turn, at), b"id%d" % (at % 2) if at % 3 else b"\x00\xff")
                    for at in range(turn * 3, 40 - turn)
                    if (at + number + turn) % (turn + 1) == 0
                ]
                table.put_many(items)
                rows.update({(owner.encode(), timestamp, i): value for owner, timestamp, value, i in items})
                count += len(items)
            gone = OWNERS[turn], (6 + turn) * STEP, b"id%d" % ((6 + turn) % 2) if (6 + turn) % 3 else b"\x00\xff"
            table.delete(gone[0], gone[1], id=gone[2])
            rows.pop((gone[0].encode(), gone[1], gone[2]), None)
            tiers.sink_all(count, settings=keep_old)
        for _ in range(3):
            tiers.sink(settings=keep_old)
    return folder, rows


def run_program(folder: Path, source: list[Path], *options: str) -> tuple[int, str, Rows]:
    """Exit status, words, and the rows that the page's program recovers of some folders, each once."""
    script, target = folder / "recover.py", folder / "recovered"
    script.write_text(program())
    target.mkdir(exist_ok=True)
    done = subprocess.run(
        [sys.executable, *options, str(script), str(target), *map(str, source)],
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    found: Rows = {}
    for path in target.glob("*.arrow"):
        assert path.name == "t.arrow"
        with pa.ipc.open_file(str(path)) as reader:
            for row in reader.read_all().to_pylist():
                key = row["owner"], row["timestamp"], row["id"]
                assert key not in found
                found[key] = row["value"]
    return done.returncode, done.stderr, found


class Lingering(MarkedCluster):
    """One bucket with three windows, and no file is ever removed."""

    SETTINGS = replace(SETTINGS, block_rows=2, orphan_grace_s=1e9, merge_windows=())

    async def crowd(self, **settings: Any) -> None:
        keys = (self.key("t", b"%d" % number) for number in range(1_000))
        self.timelines = sorted([key for key in keys if bucket_of(key) == 0][:8], key=split_timeline)
        self.settings = replace(self.SETTINGS, **settings)
        for key in self.timelines:
            await self.put(key, {item_key(at): b"first" for at in (10, 110, 210)})
        await self.sink_all(("t",), 3 * len(self.timelines), settings=self.settings)

    async def change(self, owner: int, items: Mapping[int, bytes | None]) -> None:
        await self.put(self.timelines[owner], {item_key(at): value for at, value in items.items()})
        await self.sink_all(("t",), len(items), settings=self.settings)

    async def merge(self) -> None:
        await self.quiesce()
        settings = replace(self.settings, merge_windows=(3,), merge_every_s=0)
        assert (await self.run(START_S, ("t",), CutOffs(1_000, 1 << 62), settings=settings)).merged_windows == 3

    async def check(self, *more: Path) -> None:
        """Check that the program recovers exactly what the cluster has."""
        pages = await self.pages(self.timelines)
        live = {(split_timeline(key)[2], *split_item_key(row[0])): row[1] for key in pages for row in pages[key][1]}
        assert run_program(self.folder, [self.folder / "cold-0-0", *more]) == (0, "", live)


@pytest.mark.full
@pytest.mark.parametrize("file_bytes", [4_000, 1 << 20], ids=["windows in several files", "in one"])
def test_the_reader_in_the_page_returns_no_deleted_item_of_replaced_files(tmp_path: Path, file_bytes: int) -> None:
    async def body() -> None:
        async with Lingering(tmp_path, buckets=16) as cluster:
            await cluster.crowd(file_bytes=file_bytes)
            await cluster.change(0, {10: None, 20: b"late"})
            await cluster.change(7, {110: None})
            await cluster.check()
            await cluster.wipe(cluster.timelines[3])
            await cluster.merge()
            await cluster.check()
            await cluster.change(6, {10: None, 210: b"second"})
            await cluster.change(1, {210: None})
            await cluster.check()

    virtual_time.run(body())


@pytest.mark.long
def test_files_of_a_merge_that_was_never_linked_hide_no_item(tmp_path: Path) -> None:
    """A copy of the cluster merges, so the original has the files without their link: all of them, or some."""
    orphans = tmp_path / "orphans"

    async def body() -> None:
        for name in ("copy", "original"):
            async with Lingering(tmp_path / name, buckets=16) as cluster:
                await cluster.crowd(file_bytes=4_000)
                await cluster.change(0, {20: b"late"})  # so that this window is a generation ahead of the others
                if name == "copy":
                    before = cluster.cold_files()
                    await cluster.merge()
                    orphans.mkdir()
                    for path in cluster.folder.glob("cold-0-0/*/*.arrow"):
                        if path.name not in before:
                            shutil.copy(path, orphans)
                    continue
                await cluster.change(5, {120: b"after the merge that failed"})
                await cluster.check(orphans)
                first, *_, last = sorted(orphans.iterdir())
                assert b'"replaces"' in first.read_bytes()
                last.unlink()
                await cluster.check(orphans)

    virtual_time.run(body())


@pytest.mark.medium
def test_a_window_that_was_split_is_replaced_by_its_parts(tmp_path: Path) -> None:
    windows = [(0, 30, 4, [3, 13, 14, 23]), (0, 10, 5, [3]), (10, 30, 5, [14, 23]), (10, 30, 6, [14])]
    for number, (start, end, generation, times) in enumerate(windows):
        builder = FileBuilder(f"{number}.arrow", table=b"t", per_second=1, cold_group=0, run="r")
        rows = BlockRows()
        for at in times:
            rows.append(b"alice", item_key(at), b"value", 1, 0)
        builder.add(rows, bucket=7, window_start=start, window_end=end, generation=generation, block_rows=9)
        (tmp_path / builder.file).write_bytes(builder.finish())
    assert run_program(tmp_path, [tmp_path]) == (0, "", {(b"alice", at, b""): b"value" for at in (3, 14)})


@pytest.mark.long
def test_the_reader_in_the_page_recovers_all_items_of_a_cold_folder(sunk: tuple[Path, Rows], tmp_path: Path) -> None:
    folder, rows = sunk
    indices = [read_index(str(path)) for path in (folder / "cold-0-0").rglob("*.arrow")]
    blocks = [block for index in indices for block in index.blocks]
    assert len({block.generation for block in blocks}) > 3
    assert len({block.window_end - block.window_start for block in blocks}) > 1, "some windows are merged"
    status, words, found = run_program(tmp_path, [folder / "cold-0-0"])
    assert (status, words) == (0, "")
    assert found == rows


@pytest.mark.medium
def test_the_reader_in_the_page_joins_large_values_and_names_those_without_parts(tmp_path: Path) -> None:
    rows = {(b"a", -1, b""): large(1), (b"a", 2, b"x"): MARKER.ljust(HEAD_BYTES), (b"a", 3, b""): b"small"}

    async def steps(cluster: ClockedCluster) -> None:
        await cluster.table.put_many([(owner, at, value, item_id) for (owner, at, item_id), value in rows.items()])
        await cluster.sink(before=100)
        assert run_program(tmp_path, [tmp_path / "cold-0-0"]) == (0, "", rows)
        await cluster.table.put_many([("b", 4, large(4)), ("b", 50_000, large(5))])  # all parts have the later time
        await cluster.sink(before=100)
        status, words, found = run_program(tmp_path, [tmp_path / "cold-0-0"])
        assert (status, found) == (1, rows) and "parts of t (b'b', 4, b'')" in words

    play(tmp_path, steps)


@pytest.mark.medium
def test_duckdb_reads_the_files_as_the_page_says(
    sunk: tuple[Path, Rows], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, _ = sunk
    (tmp_path / "DATA").symlink_to(folder)
    monkeypatch.chdir(tmp_path)
    (example,) = re.findall(r"<!-- duckdb -->\n```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    names: dict[str, Any] = {}
    exec(example, names)
    counts: Counter[bytes] = Counter()
    for path in (folder / "cold-0-0" / "disk-0").glob("*.arrow"):
        with pa.ipc.open_file(str(path)) as reader:
            counts.update(reader.read_all()["owner"].to_pylist())
    assert names["found"] == sorted(counts.items())
    assert counts


@pytest.mark.medium
def test_a_window_that_begins_where_one_has_expired_hides_nothing_and_is_not_hidden(tmp_path: Path) -> None:
    """The table's `window` was changed, and the block of the expired one lies on in a file with others."""
    for name, end, generation, timestamps in (("old", 10, 5, [3, 4]), ("new", 100, 1, [20, 30])):
        builder = FileBuilder(f"{name}.arrow", table=b"t", per_second=1, cold_group=0, run=name)
        keys = [item_key(timestamp) for timestamp in timestamps]
        rows = BlockRows([b"alice"] * 2, keys, [b"value"] * 2, [1, 2], [0, 0])
        builder.add(
            rows, bucket=7, window_start=0, window_end=end, generation=generation, block_rows=9, block_bytes=1 << 20
        )
        (tmp_path / builder.file).write_bytes(builder.finish())
    status, words, found = run_program(tmp_path, [tmp_path])
    assert (status, words) == (0, "")
    assert sorted(timestamp for _, timestamp, _ in found) == [3, 4, 20, 30]


def test_the_reader_in_the_page_needs_pyarrow_alone(sunk: tuple[Path, Rows], tmp_path: Path) -> None:
    folder, rows = sunk
    bare = tmp_path / "bare"
    venv.create(bare, symlinks=True)
    site = next(bare.glob("lib/python*/site-packages"))
    for name in ("pyarrow", "pyarrow.libs"):
        package = Path(pa.__file__).parent.with_name(name)
        if package.exists():
            (site / name).symlink_to(package)
    script, target = tmp_path / "recover.py", tmp_path / "recovered"
    script.write_text(program())
    target.mkdir()
    python = [str(bare / "bin" / "python"), "-I"]
    others = "import importlib.util as u, sys; sys.exit(any(map(u.find_spec, ['google_crc32c', 'numpy', 'timetier'])))"
    subprocess.run([*python, "-c", others], check=True, timeout=600)
    subprocess.run([*python, str(script), str(target), str(folder / "cold-0-1")], check=True, timeout=600)
    with pa.ipc.open_file(str(target / "t.arrow")) as reader:
        assert reader.read_all().num_rows == len(rows)


@pytest.mark.long
def test_the_reader_in_the_page_passes_over_damage_and_says_what_is_lost(
    sunk: tuple[Path, Rows], tmp_path: Path
) -> None:
    folder, rows = sunk
    copies = [tmp_path / "one", tmp_path / "two"]
    for copy in copies:
        copy.mkdir()
        for path in (folder / "cold-0-0").rglob("*.arrow"):
            (copy / path.name).write_bytes(path.read_bytes())
    newest = max(copies[0].iterdir(), key=lambda path: max(b.generation for b in read_index(str(path)).blocks))
    block = max(read_index(str(newest)).blocks, key=lambda block: block.generation)
    data = bytearray(newest.read_bytes())
    data[block.offset + block.length - 20] ^= 4
    newest.write_bytes(data)
    other = next(path for path in copies[1].iterdir() if path.name != newest.name)
    other.write_bytes(other.read_bytes()[:-100])
    status, words, found = run_program(tmp_path, copies)
    assert status == 0 and other.name in words
    assert found == rows

    (copies[1] / newest.name).write_bytes(data)
    status, words, found = run_program(tmp_path, copies)
    assert status == 1 and f"{newest.name}, block at {block.offset}" in words
    assert found.items() <= rows.items() and len(found) == len(rows) - block.rows


# ---------------------------------------------------------------- byte by byte


class Flat:
    """A table of a flatbuffer, read by hand: https://flatbuffers.dev/internals"""

    def __init__(self, data: bytes, at: int | None = None) -> None:
        self.data = data
        self.at = struct.unpack_from("<I", data)[0] if at is None else at
        self._fields = self.at - struct.unpack_from("<i", data, self.at)[0]

    def place(self, number: int) -> int:
        """Where a field lies, 0 if it is absent."""
        size = struct.unpack_from("<H", self.data, self._fields)[0]
        slot = 4 + 2 * number
        offset = struct.unpack_from("<H", self.data, self._fields + slot)[0] if slot < size else 0
        return self.at + offset if offset else 0

    def scalar(self, number: int, form: str) -> Any:
        at = self.place(number)
        return struct.unpack_from(form, self.data, at)[0] if at else 0

    def follow(self, number: int) -> int:
        at = self.place(number)
        return at + int(struct.unpack_from("<I", self.data, at)[0])

    def table(self, number: int) -> Flat:
        return Flat(self.data, self.follow(number))

    def structs(self, number: int, form: str) -> list[tuple[Any, ...]]:
        at = self.follow(number)
        count = struct.unpack_from("<I", self.data, at)[0]
        return [struct.unpack_from(form, self.data, at + 4 + n * struct.calcsize(form)) for n in range(count)]


def decoded(message: bytes) -> list[list[Any]]:
    """The columns of a block, by the page alone."""
    assert message[:4] == b"\xff\xff\xff\xff"
    (size,) = struct.unpack_from("<i", message, 4)
    assert size % 8 == 0
    header = Flat(message[8 : 8 + size])
    assert header.scalar(0, "<h") == 4 and header.scalar(1, "<B") == 3  # MetadataVersion.V5, MessageHeader.RecordBatch
    body = message[8 + size :]
    assert header.scalar(3, "<q") == len(body)
    batch = header.table(2)
    rows = batch.scalar(0, "<q")
    assert batch.structs(1, "<qq") == [(rows, 0)] * 6
    places = batch.structs(2, "<qq")
    assert len(places) == 15
    codec = {0: "lz4", 1: "zstd"}[batch.table(3).scalar(0, "<b")] if batch.place(3) else None

    def buffer(number: int) -> bytes:
        offset, length = places[number]
        assert offset % 8 == 0
        data = body[offset : offset + length]
        if codec is None or not data:
            return data
        (plain,) = struct.unpack_from("<q", data)
        return data[8:] if plain == -1 else pa.decompress(data[8:], plain, codec, asbytes=True)

    columns: list[list[Any]] = []
    at = 0
    for kind in ("binary", "int64", "binary", "binary", "int64", "int64"):
        assert not buffer(at), "a validity buffer is empty"
        if kind == "int64":
            columns.append(list(struct.unpack_from(f"<{rows}q", buffer(at + 1))))
            at += 2
        else:
            ends = struct.unpack_from(f"<{rows + 1}i", buffer(at + 1))
            data = buffer(at + 2)
            columns.append([data[low:high] for low, high in zip(ends, ends[1:], strict=False)])  # noqa: RUF007
            at += 3
    return columns


def test_a_file_is_laid_out_as_the_page_says(sunk: tuple[Path, Rows]) -> None:
    folder, _ = sunk
    path = max((folder / "cold-0-2").rglob("*.arrow"), key=lambda path: path.stat().st_size)
    data = path.read_bytes()
    assert data[:8] == b"ARROW1\x00\x00" and data[-6:] == b"ARROW1"
    (size,) = struct.unpack_from("<i", data, len(data) - 10)
    footer = Flat(data[-10 - size : -10])
    places = footer.structs(3, "<qi4xq")
    with pa.ipc.open_file(str(path)) as reader:
        about, text = dict(reader.schema.metadata), reader.metadata[b"timetier.index"]
    assert set(about) == {
        b"timetier.format",
        b"timetier.table",
        b"timetier.timestamp_per_second",
        b"timetier.cold_group",
        b"timetier.run",
        b"timetier.file",
    }
    assert (about[b"timetier.format"], about[b"timetier.table"]) == (b"1", b"t")
    assert about[b"timetier.file"].decode() == path.name
    index = json.loads(text)
    names = ["bucket", "window_start", "window_end", "generation", "rows", "offset", "length", "crc"]
    assert index["columns"] == names and [key for key in index if key != "partial"] == [
        "columns",
        "blocks",
        "head",
        "tail",
    ]
    end = 8 + 8 + struct.unpack_from("<i", data, 12)[0]
    assert f"{google_crc32c.value(data[:end]):08x}" == index["head"]
    for place, row in zip(places, index["blocks"], strict=True):
        block = dict(zip(names, row, strict=True))
        assert block["offset"] == end, "no gaps"
        end += block["length"]
        message = data[block["offset"] : end]
        assert google_crc32c.value(message) == block["crc"]
        (metadata,) = struct.unpack_from("<i", message, 4)
        assert place == (block["offset"], 8 + metadata, block["length"] - 8 - metadata)
        owners, timestamps, ids, values, versions, written = decoded(message)
        rows = decode_block(message).batch
        assert [owners, timestamps, ids, values, versions, written] == [c.to_pylist() for c in rows.columns]
        assert len(owners) == block["rows"]
        assert sorted(set(zip(owners, timestamps, ids, strict=True))) == list(zip(owners, timestamps, ids, strict=True))
        assert all(block["window_start"] <= timestamp < block["window_end"] for timestamp in timestamps)
    assert data[end : end + 8] == b"\xff\xff\xff\xff\x00\x00\x00\x00"
    tail = data[end:]
    assert tail.count(index["tail"].encode()) == 1
    assert f"{google_crc32c.value(tail.replace(index['tail'].encode(), b'0' * 8)):08x}" == index["tail"]


def test_partial_windows_have_the_fields_that_the_page_names() -> None:
    section = PAGE.read_text().partition("## Which rows count")[2].partition("\n## ")[0]
    first_cells = " ".join(re.findall(r"^\| (`.*?) \|", section, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", first_cells)) == set(PartialWindow.__struct_fields__)


def test_links_have_the_elements_that_the_page_names() -> None:
    page = PAGE.read_text()
    link = Link(1, 2, b"t", 0, 10, 1, 10, 20, b"", b"", 0, 0, "run", [])
    assert msgspec.msgpack.decode(encode_link(link))[:4] == [1, 2, b"t", 0]
    text = page[page.index("- link: ") : page.index("- block: ")]
    assert [name for name in re.findall(r"`(\w+)`", text) if name in Link.__struct_fields__] == list(
        Link.__struct_fields__
    )
