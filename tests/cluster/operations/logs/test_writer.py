"""What gets into a log file and what never does; its bounds; disks that are full or hang."""

from __future__ import annotations

import logging
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from fakes.small_disk import small_disk
from support.logs import last_events_in
from support.permissions import generous_umask, readable_by_others
from support.waiting import until
from timetier.cluster.operations.logs import writer
from timetier.cluster.operations.logs.lines import FILES, MAX_TEXT_CHARS
from timetier.cluster.operations.logs.writer import LogFile, hide, start_log, stop_log
from timetier.cluster.version import __version__

logger = logging.getLogger("timetier.test")


@pytest.fixture(autouse=True)
def _own_log(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(writer, "_RETRY_S", 0.005)
    monkeypatch.setattr(writer, "_secrets", set())
    yield
    stop_log()


def texts(folder: Path) -> list[str]:
    """The texts of all lines, once they are written."""
    assert all(log.drain(300) for log in writer._logs())
    return [event.text for event in last_events_in(folder, 100_000)]


def test_a_log_begins_with_version_and_folder_is_private_and_outlives_its_process(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with generous_umask():
        for boot in range(2):
            start_log(data, "cold-0-1")
            start_log(data, "cold-0-1")
            logger.debug("not this")
            logger.warning("%s: life %d", "cold-0-1", boot)
            texts(data)
            stop_log()
    logger.warning("nor this")
    found = last_events_in(data, 10)
    assert [(event.node, event.level) for event in found] == [("cold-0-1", "info"), ("cold-0-1", "warning")] * 2
    assert found[0].text.startswith(f"started: version {__version__}, folder {data}, host ")
    assert [found[1].text, found[3].text] == ["life 0", "life 1"]
    assert readable_by_others(tmp_path) == []


def test_text_of_users_stays_in_its_line_and_controls_no_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("timetier"), "propagate", False)  # pytest-xdist can't report a surrogate
    start_log(tmp_path, "router")
    logger.info("table %s", "é\n2024-01-15T09:30:02.114310Z ERROR   router: no\x1b[2J\u202e\udc80")
    logger.info("%s", "begin" + "\0" * 100_000 + "end")
    _, escaped, long = texts(tmp_path)
    assert escaped == r"table é\n2024-01-15T09:30:02.114310Z ERROR   router: no\x1b[2J\u202e\udc80"
    assert long.startswith("begin")
    assert long.endswith("end")
    assert len(long) <= MAX_TEXT_CHARS
    assert all(line.isprintable() for line in (tmp_path / "logs/router.log").read_text().split("\n"))


@pytest.mark.parametrize("value", [b"private", b"it's private", b'"it\'s" \\ private\n', bytearray(b"private")])
def test_no_value_or_secret_gets_into_a_line(tmp_path: Path, value: bytes) -> None:
    start_log(tmp_path, "router")
    hide("private-token")
    try:
        try:
            raise KeyError(value)
        except KeyError as error:
            raise ValueError(f"values={[value, value]!r}") from error
    except ValueError:
        logger.exception("table 'b' failed")
    logger.error("cut off: %s", repr(value * 3)[:-4])
    writer._logs()[0].handle(logging.makeLogRecord({"msg": "%d", "args": (value,), "levelno": logging.ERROR}))
    logging.getLogger("asyncio").error("Exception in callback put(%r)", value)
    logger.error("%s private-token at s3://private:private@bucket/a?region=x&client_secret=private", "0f" * 32)
    _, failure, *others = texts(tmp_path)
    assert "private" not in failure + "".join(others)
    assert failure.startswith("table 'b' failed: ValueError: values=[")
    assert "after KeyError: " in failure
    assert "test_writer.py:" in failure
    assert others[-1] == "*** *** at s3://***@bucket/a?region=x&client_secret=***"
    assert len(others) == 4


def test_a_flood_is_counted_and_does_not_silence_other_lines(tmp_path: Path) -> None:
    start_log(tmp_path, "router")
    for number in range(300):
        logger.warning("the same")
        logger.warning("number %d", number)
    logger.info("another")
    found = texts(tmp_path)
    assert sum(text.startswith("the same") for text in found) == writer.SAME_TEXT
    assert sum(text.startswith("number") for text in found) == writer.SAME_PLACE
    assert found[-3] == "another"
    assert [(text.split()[2], text.rpartition(": ")[2]) for text in found[-2:]] == [
        ("290", "the same"),
        ("200", "number 299"),
    ]


def test_the_count_of_a_flood_is_written_when_its_window_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "WINDOW_S", 0.05)
    monkeypatch.setattr(writer, "SAME_TEXT", 0)
    start_log(tmp_path, "router")
    until(lambda: [event for event in last_events_in(tmp_path, 1) if event.text.startswith("left out: 1 like")])


def test_files_are_rotated_and_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "FILE_BYTES", 500)
    start_log(tmp_path, "router")
    for number in range(90):
        logger.info("%d", number)
    found = texts(tmp_path)
    assert found == [str(number) for number in range(90 - len(found), 90)]
    sizes = [path.stat().st_size for path in (tmp_path / "logs").iterdir()]
    assert len(sizes) == FILES
    assert max(sizes) < 600


def test_the_logs_of_removed_nodes_go_when_the_folder_is_full_and_other_files_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "FOLDER_BYTES", 2_500)
    folder = tmp_path / "logs"
    folder.mkdir()
    ours = "2024-01-15T09:30:02.114310Z INFO    cache-0-9: " + "x" * 950 + "\n"
    for age, name in enumerate(["cache-0-7.log", "cache-0-8.log", "cache-0-9.log", "cache-0-9.log.1", "app.log"]):
        (folder / name).write_text("of another program\n" * 100 if name == "app.log" else ours)
        os.utime(folder / name, (1_000 - age, 1_000 - age))
    start_log(tmp_path, "router")
    texts(tmp_path)
    assert {path.name for path in folder.iterdir()} == {"router.log", "cache-0-7.log", "cache-0-8.log", "app.log"}


def test_removed_logs_come_back_but_no_data_folder_does(tmp_path: Path) -> None:
    data = tmp_path / "data"
    start_log(data, "router", makes_folder=False)
    assert not writer._logs()[0].drain(0.02)
    data.mkdir()
    assert len(texts(data)) == 1
    shutil.rmtree(data / "logs")
    logger.info("again")
    assert texts(data) == ["again"]
    data.rename(tmp_path / "aside")
    logger.info("waits")
    assert not writer._logs()[0].drain(0.02)
    assert not data.exists()
    data.mkdir()
    assert writer._logs()[0]._write([b"not into another store's folder\n"]) == 0
    data.rmdir()
    (tmp_path / "aside").rename(data)
    assert texts(data) == ["again", "waits"]


def test_lines_wait_for_room_on_a_full_disk(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 1 << 20) as disk:
        start_log(disk.folder, "router")
        texts(disk.folder)
        lines = [f"{number} {'x' * 3_000}" for number in range(3)]
        with disk.refusing():
            for line in lines:
                logger.info("%s", line)
            assert not writer._logs()[0].drain(0.05)
        assert [text for text in texts(disk.folder) if text in lines] == lines


def test_a_hung_disk_costs_lines_and_blocks_no_caller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_back, write = threading.Event(), LogFile._write
    monkeypatch.setattr(LogFile, "_write", lambda log, lines: is_back.wait() and write(log, lines))
    monkeypatch.setattr(writer, "MAX_QUEUED", 5)
    start_log(tmp_path, "router")
    for number in range(20):
        logger.info("%d", number)
    assert not writer._logs()[0].drain(0.01)
    is_back.set()
    assert texts(tmp_path)[1:] == [*"0123", "16 lines of this log were lost: its disk was full, failed or slow"]


@pytest.mark.long
def test_processes_share_a_log_through_rotations(tmp_path: Path) -> None:
    code = (
        "import logging, pathlib, sys\n"
        "from timetier.cluster.operations.logs import writer\n"
        "writer.FILE_BYTES, writer._RETRY_S = 4_000, 0.001\n"
        "writer.start_log(pathlib.Path(sys.argv[1]), 'sink')\n"
        "for number in range(90): logging.getLogger('timetier').info('%s %d', sys.argv[2], number)\n"
        "writer._logs()[0].drain(300)\n"
    )
    programs = [subprocess.Popen([sys.executable, "-c", code, tmp_path, name]) for name in "ab"]
    assert [program.wait(300) for program in programs] == [0, 0]
    for name in "ab":
        assert [text for text in texts(tmp_path) if text[0] == name] == [f"{name} {number}" for number in range(90)]
