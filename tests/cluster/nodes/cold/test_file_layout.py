"""Every byte of a cold file is covered by a checksum that the file itself has."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest
from fakes.cold_model import cold_file
from timetier.cluster.errors import Corrupt
from timetier.cluster.model.blocks.block import read_index
from timetier.cluster.nodes.cold.file_layout import FileLayout, Piece, parts_to_read, read_layout

DATA = cold_file("a.arrow")


def layout_of(data: bytes) -> FileLayout:
    return read_layout(lambda offset, length: data[offset : offset + length], len(data))


def is_good(data: bytes, file: str = "a.arrow") -> bool:
    """Whether a file is what its name says and all of its pieces are right."""
    try:
        layout = layout_of(data)
        layout.check_name(file)
    except Corrupt:
        return False
    return all(piece.fits(data[piece.offset : piece.end]) for piece in (layout.head, *layout.blocks))


def test_a_file_is_its_head_its_blocks_and_its_tail_without_a_gap() -> None:
    layout = layout_of(DATA)
    assert (layout.name, layout.size) == ("a.arrow", len(DATA))
    pieces = [layout.head, *layout.blocks, Piece(layout.tail_at, len(layout.tail), 0)]
    assert pieces[0].offset == 0
    assert [piece.end for piece in pieces] == [*[piece.offset for piece in pieces[1:]], len(DATA)]
    assert [(b.offset, b.length, b.crc) for b in layout.blocks] == [e[5:8] for e in read_index(DATA).blocks]
    assert is_good(DATA)


def test_whoever_reads_arrow_reads_a_sealed_file(tmp_path: Path) -> None:
    path = tmp_path / "a.arrow"
    path.write_bytes(DATA)
    assert pa.ipc.open_file(str(path)).read_all().num_rows == 360
    assert read_index(str(path)) == read_index(DATA)


@pytest.mark.medium
def test_a_bit_that_flips_anywhere_in_a_file_is_noticed() -> None:
    layout = layout_of(DATA)
    places = [*range(layout.head.length), *range(layout.tail_at, len(DATA)), *range(0, len(DATA), 97)]
    for at in places:
        damaged = bytearray(DATA)
        damaged[at] ^= 1 << (at % 8)
        assert not is_good(bytes(damaged)), f"bit {at % 8} of byte {at}"


def test_a_file_cut_anywhere_is_noticed() -> None:
    for size in [*range(40), *range(40, len(DATA), 53), len(DATA) - 1]:
        assert not is_good(DATA[:size]), size
    assert not is_good(DATA + b"\x00")


def test_a_good_file_under_the_name_of_another_is_noticed() -> None:
    other = cold_file("b.arrow")
    assert is_good(other, "b.arrow")
    assert not is_good(other, "a.arrow")
    with pytest.raises(Corrupt, match=r"named a\.arrow has the content of b\.arrow"):
        layout_of(other).check_name("a.arrow")


@pytest.mark.medium
def test_a_large_tail_takes_a_second_read() -> None:
    data = cold_file("a.arrow", owners=700, each=50)
    layout = layout_of(data)
    assert len(layout.blocks) == 700
    reads = []

    def read(offset: int, length: int) -> bytes:
        reads.append((offset, length))
        return data[offset : offset + length]

    assert read_layout(read, len(data)) == layout
    assert 1 <= len(reads) <= 3


def test_runs_of_pieces_cover_head_and_blocks_and_are_bounded() -> None:
    layout = layout_of(DATA)
    longest = max(piece.length for piece in (layout.head, *layout.blocks))
    for most in (1, longest, 3 * longest, 1 << 30):
        runs = list(parts_to_read(layout, most))
        assert [piece for run in runs for piece in run] == [layout.head, *layout.blocks]
        assert all(run[-1].end - run[0].offset <= most or len(run) == 1 for run in runs)
