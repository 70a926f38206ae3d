"""Blocks with stripes are plain Arrow, give the same rows as those without, and cost little space."""

from __future__ import annotations

import math
import random
import struct
from pathlib import Path

import duckdb
import google_crc32c
import msgspec
import polars
import pyarrow as pa
import pyarrow.dataset
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from timetier.cluster.errors import Corrupt
from timetier.cluster.model.blocks.block import SCHEMA, FileBuilder, OwnerRows, decode_block, encode_blocks
from timetier.cluster.model.blocks.ipc_file import message_of
from timetier.cluster.model.blocks.open_block import OpenBlock
from timetier.cluster.model.blocks.rows import Rows, batch_of
from timetier.cluster.model.blocks.stripes import Stripes, open_message
from timetier.cluster.model.blocks.striping import StripeLimits, Striping
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, item_key

STRANGERS = (b"\x00" * 9, b"aaaaaaaaa", b"\xff" * 255)


def rows_of(seed: int) -> Rows:
    """Owners with 1 to 900 rows, of which some are prefixes of others; in some cases without ids, or values."""
    rng, rows = random.Random(seed), Rows()
    owners = {bytes(rng.choices(b"\x00ab\xff", k=rng.randint(1, 5))) for _ in range(60)}
    for owner in sorted(owners):
        ids = [bytes(rng.choices(b"\x00\x01\xff", k=rng.randrange(4) * (seed % 2))) for _ in range(5)]
        keys = {item_key(rng.randrange(-500, 500), rng.choice(ids)) for _ in range(rng.choice([1, 3, 20, 20, 900]))}
        for key in sorted(keys):
            size = rng.randrange(120) if seed % 3 and owner[0] else 0
            rows.append(owner, key, rng.randbytes(size), rng.randrange(1, 2**62), rng.randrange(-(2**63), 2**63))
    return rows


def stripes_in(data: bytes) -> int:
    found = open_message(data)
    return len(found) if isinstance(found, Stripes) else 0


def with_stripes(rows: Rows, raw_bytes: int) -> bytes:
    ((_, data),) = encode_blocks(rows, 0, len(rows), 1 << 30, Striping(StripeLimits(raw_bytes, 0, math.inf)))
    return data


def assert_reads_like_whole(data: bytes, rows: Rows) -> None:
    whole, opened = decode_block(message_of(batch_of(rows, SCHEMA))), OpenBlock(data)
    assert decode_block(data).all_rows() == rows
    for owner in [*whole.owners(), *STRANGERS]:
        assert OwnerRows(opened.columns_of(owner), owner).rows_of(owner) == whole.rows_of(owner)
        for limit in (1, 2, 20, 10_000):
            assert opened.newest_rows(owner, limit) == whole.rows_of(owner, limit=limit)


names = st.lists(st.sampled_from(b"\x00\x01a\xff"), max_size=3).map(bytes)
places = st.tuples(names.filter(bool), st.sampled_from([MIN_TIMESTAMP + 1, -1, 0, 1, 255, MAX_TIMESTAMP]), names)


@given(st.dictionaries(places, st.binary(max_size=30), min_size=1, max_size=40), st.integers(1, 300))
@settings(max_examples=150, deadline=None, derandomize=True)
def test_any_rows_read_alike_in_stripes_of_any_size(items: dict[tuple[bytes, int, bytes], bytes], size: int) -> None:
    rows = Rows()
    for number, ((owner, timestamp, item_id), value) in enumerate(sorted(items.items())):
        rows.append(owner, item_key(timestamp, item_id), value, number + 1, -number)
    assert_reads_like_whole(with_stripes(rows, size), rows)


@pytest.mark.parametrize("seed", range(4))
def test_usual_blocks_have_stripes_and_read_like_those_of_any_other_encoding(seed: int) -> None:
    blocks = [data for _, data in encode_blocks(rows_of(seed), 0, 8_192, 256 << 10)]
    assert max(map(stripes_in, blocks)) > 2
    for data in blocks:
        whole = decode_block(data)
        others = [message_of(whole.batch, pa.ipc.IpcWriteOptions(compression=name)) for name in ("zstd", "lz4", None)]
        assert len(data) < 1.2 * len(others[0])
        for one in [data, *others]:
            assert_reads_like_whole(one, whole.all_rows())


def test_a_page_of_an_owner_who_fills_the_block_takes_one_stripe() -> None:
    rows, rng = Rows(), random.Random(1)
    for at in range(2_000):
        rows.append(b"busy", item_key(at), rng.randbytes(100), at + 1, at)
    ((_, data),) = encode_blocks(rows, 0, 4_096, 256 << 10)
    opened = OpenBlock(data)
    assert opened.newest_rows(b"busy", 20)[0][0] == item_key(1_999)
    assert 0 < opened.decompressed < rows.raw_bytes() / 5


def test_others_read_a_file_with_stripes(tmp_path: Path) -> None:
    rows, builder = rows_of(1), FileBuilder("f.arrow", table=b"t", per_second=1, cold_group=0, run="r")
    first, *_ = builder.add(rows, bucket=0, window_start=-500, window_end=500, generation=1, block_rows=4_096)
    (path := tmp_path / "f.arrow").write_bytes(data := builder.finish())
    assert stripes_in(data[first.offset : first.offset + first.length]) > 2
    expected = batch_of(rows, SCHEMA).to_pylist()
    assert pa.ipc.open_file(path).read_all().to_pylist() == expected
    assert pa.ipc.open_stream(data[8:]).read_all().to_pylist() == expected
    assert polars.read_ipc(path).to_dicts() == polars.scan_ipc(path).collect().to_dicts() == expected
    blocks = pyarrow.dataset.dataset(path, format="arrow")  # noqa: F841
    assert duckdb.execute("select * from blocks").fetchall() == [tuple(row.values()) for row in expected]


def posts(distinct: int, size: int = 200) -> Rows:
    """Return a full block of values that don't compress, of which so many differ."""
    rows, values = Rows(), [random.Random(number).randbytes(size) for number in range(distinct)]
    for at in range(240_000 // (size + 20)):
        rows.append(b"inbox", item_key(at), values[at % distinct], at + 1, at)
    return rows


def test_values_that_repeat_far_apart_get_no_stripes_and_a_table_may_change() -> None:
    striping, repeating, varied = Striping(), posts(300), posts(2_000)

    def have_stripes(rows: Rows) -> list[bool]:
        return [stripes_in(encode_blocks(rows, 0, 4_096, 256 << 10, striping)[0].data) > 0 for _ in range(24)]

    assert not any(have_stripes(repeating))
    assert all(have_stripes(varied)[8:])
    assert not any(have_stripes(repeating)[16:])


def test_a_block_of_few_large_values_gets_no_stripes() -> None:
    ((_, data),) = encode_blocks(rows := posts(100, 5_000), 0, 4_096, 256 << 10)
    assert data == message_of(batch_of(rows, SCHEMA))


def index_at(data: bytes) -> int:
    """Return where a block with stripes has the length of its index: after its last buffer."""
    found = open_message(data)
    assert isinstance(found, Stripes)
    return data.rindex(msgspec.msgpack.encode(found._index)) - 4


def even_rows(first_value: int = 0) -> Rows:
    """Rows whose stripes are all of one size, so that no length gives a wrong one away."""
    rows = Rows()
    for number in range(24):
        rows.append(b"o%d" % (number // 3), item_key(number), b"%03d" % (first_value + number), number + 1, number)
    return rows


def assert_error_or_right_rows(data: bytes, rows: Rows) -> int:
    """Return the number of errors."""
    whole, errors = decode_block(message_of(batch_of(rows, SCHEMA))), 0
    for owner in [*whole.owners(), b"o3x"]:
        try:
            assert OpenBlock(data).newest_rows(owner, 100) == whole.rows_of(owner)
            assert OwnerRows(OpenBlock(data).columns_of(owner), owner).rows_of(owner) == whole.rows_of(owner)
        except Corrupt:
            errors += 1
    return errors


def test_any_wrong_byte_of_the_index_gives_an_error_and_never_other_rows() -> None:
    data = with_stripes(rows := even_rows(), 90)
    assert stripes_in(data) == 4 and not assert_error_or_right_rows(data, rows)
    rng, end = random.Random(1), len(data.rstrip(b"\x00"))
    for at in range(index_at(data), end):
        changed = bytearray(data)
        changed[at] ^= 1 << rng.randrange(8)
        assert assert_error_or_right_rows(bytes(changed), rows)


def test_the_index_of_another_block_gives_an_error() -> None:
    data, other = with_stripes(even_rows(100), 90), with_stripes(even_rows(200), 90)
    assert len(data) == len(other) and (at := index_at(data)) == index_at(other)
    assert assert_error_or_right_rows(data[:at] + other[at:], even_rows(100)) == 9


def test_the_index_is_laid_out_as_the_manual_says() -> None:
    data = with_stripes(even_rows(), 90)
    at, body = index_at(data), data[8 + struct.unpack_from("<i", data, 4)[0] :]
    index = data[at + 4 : at + 4 + struct.unpack_from("<i", data, at)[0]]
    firsts, lasts, starts = msgspec.msgpack.decode(index)
    assert (firsts, lasts) == ([b"o0", b"o2", b"o4", b"o6"], [b"o1", b"o3", b"o5", b"o7"])
    table, checksums = list(struct.iter_unpack("<18i", starts)), struct.unpack_from("<4I", data, at + 4 + len(index))
    for first, end, checksum in zip(table[:-1], table[1:], checksums, strict=True):
        spans = [(body[first[n] : end[n]], end[9 + n] - first[9 + n]) for n in range(9)]
        parts = [pa.decompress(frame, size, "zstd", asbytes=True) for frame, size in spans if size]
        assert google_crc32c.value(index + b"".join(parts)) == checksum


@pytest.mark.parametrize("stripe_bytes", [4_000, 1 << 30])
def test_a_block_that_is_cut_short_is_corrupt(stripe_bytes: int) -> None:
    data = with_stripes(rows := rows_of(1), stripe_bytes)
    for length in (0, 7, 100, 500, len(data) // 2, len(data) - 16):
        with pytest.raises(Corrupt):
            OpenBlock(data[:length]).columns_of(rows.owners[0])
