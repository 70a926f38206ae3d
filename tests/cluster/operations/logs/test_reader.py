"""Merging logs by time, and following them."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.logs import last_events_in
from timetier.cluster.operations.logs import reader
from timetier.cluster.operations.logs.lines import Event
from timetier.cluster.operations.logs.reader import Merger, Query, read_folder


def write(data: Path, name: str, *times: int, level: str = "info") -> Path:
    path = data / "logs" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.writelines(f"{Event(time, name.partition('.')[0], level, 'text').line()}\n" for time in times)
    return path


def read(merger: Merger, *folders: Path) -> list[int]:
    found = [read_folder(folder, merger.query, merger.places) for folder in folders]
    return [event.time_us for event in merger.merge(found)]


@pytest.mark.parametrize(
    ("query", "times"),
    [
        (Query(), [1, 2, 3, 4, 5, 6, 7, 8]),
        (Query(last=3), [6, 7, 8]),
        (Query(last=0), []),
        (Query(last=9), [1, 2, 3, 4, 5, 6, 7, 8]),
        (Query(since_us=4), [4, 5, 6, 7, 8]),
        (Query(("storage-1",), last=3), [3, 5, 8]),
        (Query(("storage", "mover")), [1, 2, 3, 5, 7, 8]),
        (Query(("stor",)), []),
        (Query(level="warning", last=1), [4]),
    ],
)
def test_machines_and_files_are_merged_by_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, query: Query, times: list[int]
) -> None:
    monkeypatch.setattr(reader, "_CHUNK_BYTES", 70)  # a line and a bit
    a, b = tmp_path / "a", tmp_path / "b"
    write(a, "storage-1-0.log.1", 1, 3)
    write(a, "storage-1-0.log", 5, 8)
    write(b, "storage-10-0.log", 2, 7)
    write(b, "block-mover.log", 4, level="error")
    write(b, "block-mover.log", 6)
    assert read(Merger(query), a, b, a, tmp_path / "none") == times


def test_following_shows_each_line_once_through_rotation_removal_and_unfinished_lines(tmp_path: Path) -> None:
    path = write(tmp_path, "router.log", 1, 2)
    merger = Merger(Query(last=1))
    assert read(merger, tmp_path) == [2]
    merger.follow(0)
    assert read(merger, tmp_path) == []
    write(tmp_path, "router.log", 3).rename(f"{path}.2")
    write(tmp_path, "router.log.1", 4, 5)
    path.touch()
    assert read(merger, tmp_path) == [3, 4, 5]
    for time in (6, 7):
        line = f"{Event(time, 'router', 'info', 'text').line()}\n"
        with path.open("ab", buffering=0) as file:
            file.write(line[:-3].encode())
            assert read(merger, tmp_path) == []
            file.write(line[-3:].encode())
        assert read(merger, tmp_path) == [time]
    assert read(merger) == [], "its machine is away"
    assert read(merger, tmp_path) == []
    path.unlink()
    write(tmp_path, "router.log", 8)
    assert read(merger, tmp_path) == [8]


def test_a_damaged_file_gives_the_lines_that_it_has_and_controls_no_terminal(tmp_path: Path) -> None:
    path = write(tmp_path, "router.log", 1)
    with path.open("ab") as file:
        file.write(b"\0\0\xff\n2024-13-45T09:30:02.114310Z INFO    router: x\n")
        file.write(b"2024-01-15T09:30:02.114310Z INFO    router: \x1b[2J\n")
    assert [event.text for event in last_events_in(tmp_path, 9)] == ["text", r"\x1b[2J"]
