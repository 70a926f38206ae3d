"""Flips one bit in a table file of a local store, follows the manual, and checks that everything works again.

    python -m tests.helpers.programs.flipped_bits --seeds 200
    python -m tests.helpers.programs.flipped_bits --first 17 --seeds 1 --verbose   # with each command and its output

The store has large values, sunk items, a consumer group, tokens and an erased owner. Scrubbing finds the damage, but
nothing may correct it. The steps are those of "Too few good copies" in docs/reference/recovery.md.
Exit status 1 if any seed fails.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import logging
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pyarrow.parquet as pq
from timetier import AsyncLocalStore, LocalStore
from timetier.cluster.model.keys import bucket_of, timeline_key
from timetier.cluster.nodes.storage import life_cycle
from timetier.cluster.nodes.storage.damage import scrubber
from timetier.cluster.nodes.storage.rocksdb.file_checks import TableCheck
from timetier.cluster.operations.backup.archive.format import Losses
from timetier.cluster.operations.backup.archive.reader import read_manifest
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.sink import script
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

BUCKETS = 64
CONFIG = {"buckets": BUCKETS, "tables": {"t": {"timestamp_unit": "s"}}}
# As in a large store, most share their bucket with many others. Else nearly each block would have a bucket's links.
OWNERS = ["o0", "o1", "o2", *(f"u{n}" for n in range(500) if bucket_of(timeline_key(b"t", b"u%d" % n, BUCKETS)) < 3)]
ERASED = "erased"
NODE = "storage-0-0"
OLD_S, RECENT_S = 1_000_000_000, 1_700_000_000
_TAIL_BYTES = 1_500  # of a table file: its filter, index and footer
_MAX_WAIT_S = 30.0

Values = dict[int, bytes]  # by timestamp


@dataclass(slots=True)
class Prepared:
    """A closed store in `folder`. By owner: its `items`, all that was ever `written`, and its last version.

    `waiting`: the values that the group has not got yet.
    """

    folder: Path
    items: dict[str, Values] = field(default_factory=dict)
    written: dict[str, set[tuple[int, bytes]]] = field(default_factory=dict)
    versions: dict[str, int] = field(default_factory=dict)
    waiting: set[bytes] = field(default_factory=set)


class Terminal:
    """Runs commands in this process. `transcript`: each with its output."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.transcript: list[str] = []

    def run(self, *words: object, allowed: tuple[int, ...] = (0,)) -> tuple[int, str]:
        """Return the exit status and the result."""
        with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(io.StringIO()) as notes:
            status = run_command(commands, [*map(str, words), "--data-dir", str(self.folder)])
        said = f"$ timetier {' '.join(map(str, words))} -> {status}\n{notes.getvalue()}{output.getvalue()}"
        self.transcript.append(said)
        assert status in allowed, said
        return status, output.getvalue()

    def json(self, *words: object, allowed: tuple[int, ...] = (0,)) -> tuple[int, dict[str, Any]]:
        status, output = self.run(*words, "--json", allowed=allowed)
        assert output, self.transcript[-1]
        return status, json.loads(output)


def _open(folder: Path) -> LocalStore:
    """Open a store whose nodes run in this process, and so have its patches."""
    return LocalStore.open(lambda: AsyncLocalStore.open(folder, CONFIG, never_forks=True))


def _short_purges() -> contextlib.AbstractContextManager[object]:
    return mock.patch.object(script, "PURGE_GRACE_S", 0.0)


@contextlib.contextmanager
def _short_waits() -> Iterator[None]:
    with (
        mock.patch.multiple(life_cycle, DAMAGED_FOR_S=0.05, REOPEN_S=0.05),
        mock.patch.multiple(scrubber, AFTER_START_S=0.0, LOOK_S=0.1, LEAST_BYTES_PER_S=1 << 30),
        mock.patch.object(TableCheck, "correct_bits", return_value=False),  # as if the damage were wider
        _short_purges(),
    ):
        yield


def _drain(store: LocalStore) -> list[tuple[object, bytes]]:
    found: list[tuple[object, bytes]] = []
    with store.table("t").consume("g", concurrency=50, drain=True, timeout_s=_MAX_WAIT_S) as consumer:
        for work in consumer:
            found += [(work.owner, change.value) for change in work.changes]
            work.done(wait=False)
    return found


# ---------------------------------------------------------------- the store


def prepare(folder: Path) -> Prepared:
    """Fill a store in two sessions, so that its later files replace and delete rows of the earlier ones."""
    prepared, random, terminal = Prepared(folder), Random(0), Terminal(folder)

    def put(rows: list[tuple[str, int, bytes]]) -> None:
        store.table("t").put_many(rows)
        for owner, at, value in rows:
            prepared.items.setdefault(owner, {})[at] = value
            prepared.written.setdefault(owner, set()).add((at, value))

    def large() -> bytes:
        return random.randbytes(64) * 17_000  # two parts, which shrink on the disk: else nearly all flips would hit one

    with _short_purges(), _open(folder) as store:
        for first_s in (OLD_S, RECENT_S):
            put([(owner, first_s + at, random.randbytes(600)) for owner in [*OWNERS, ERASED] for at in range(8)])
        put([("o0", OLD_S + 100, large()), ("o1", RECENT_S + 100, large()), ("o2", RECENT_S + 100, large())])
        store.sink(before=OLD_S + 1_000, by_event_time=True)
        _drain(store)
        for name in ("kept", "revoked"):
            terminal.run("token", "create", name, "--table", "t", "--read", "--issue")
        terminal.run("token", "revoke", "kept", "--subject", "ann")
        terminal.run("backup", folder.with_name("earlier backups"))
    with _open(folder) as store:
        terminal.run("token", "revoke", "revoked")
        terminal.run("erase", ERASED, "--yes", "--no-purge")
        prepared.items[ERASED] = {}
        for owner in OWNERS[::3]:
            for at in (OLD_S, RECENT_S):
                store.table("t").delete(owner, at)
                del prepared.items[owner][at]
        _drain(store)
        later = [(owner, RECENT_S + 1, random.randbytes(300)) for owner in OWNERS[::2]]
        put([*later, ("o2", RECENT_S + 100, large())])
        prepared.waiting = {value for _, _, value in later}
        prepared.versions = {owner: store.table("t").timeline(owner, limit=1).version for owner in prepared.items}
    return prepared


def _flip(folder: Path, random: Random) -> str:
    tables = sorted((folder / NODE).glob("engine*/*.sst"))
    (table,) = random.choices(tables, [one.stat().st_size ** 0.5 for one in tables])
    data = bytearray(table.read_bytes())
    offset = random.randrange(max(0, len(data) - _TAIL_BYTES) if random.random() < 0.1 else 0, len(data))
    data[offset] ^= 1 << random.randrange(8)
    table.write_bytes(data)
    return f"{table.name} at {offset} of {len(data)}"


def _await_scrubbing(store: LocalStore) -> None:
    deadline = time.monotonic() + _MAX_WAIT_S
    while True:
        node = store.status()["nodes"][NODE]
        if node["state"] == "voting" and (node.get("storage_scrub") or {}).get("last_ended_at"):
            return
        assert time.monotonic() < deadline, f"scrubbing does not end: {node}"
        time.sleep(0.1)


# ---------------------------------------------------------------- one seed


@dataclass(slots=True)
class _Said:
    """What the commands have named: `owners`, whole `buckets`, and files that they have `kept`. `text`: their advice.

    `doubts_erasures`: they have said that records of erased owners may be lost.
    """

    owners: set[str] = field(default_factory=set)
    buckets: set[int] = field(default_factory=set)
    kept: list[Path] = field(default_factory=list)
    text: str = ""
    doubts_erasures: bool = False

    def names(self, owner: str) -> bool:
        return owner in self.owners or bucket_of(timeline_key(b"t", owner.encode(), BUCKETS)) in self.buckets


class Trial:
    """One flip in a copy of the prepared store, in an empty `folder`."""

    def __init__(self, prepared: Prepared, folder: Path, seed: int) -> None:
        self.terminal = Terminal(folder / "data")
        self._prepared = prepared
        self._folder = folder
        shutil.copytree(prepared.folder, self.terminal.folder)
        self.place = _flip(self.terminal.folder, Random(seed))

    def run(self) -> str:
        """Return how the store came back: "unharmed", "accepted" or "restored". Raises if anything is wrong."""
        terminal = self.terminal
        with _short_waits():
            with _open(terminal.folder) as store:
                _await_scrubbing(store)
                is_lost, listed = terminal.json("repair", "--accept-loss", "--dry-run", allowed=(0, 1))
                if not is_lost:
                    self._check(store, _Said())
                    return "unharmed"
                status, report = terminal.json("repair", "--accept-loss", allowed=(0, 1))
                if not report["lost"]:
                    assert not status or report["advice"], "it has failed"
                    terminal.run("repair", "--accept-loss")
                    self._check(store, self._said_by_repair(report))
                    return "accepted"
                assert status and not report["accepted"] and report["lost"] == listed["lost"], (
                    "a refusal changes nothing"
                )
                said = self._back_up_survivor(report["lost"][NODE]["buckets_with_unknown_timelines"])
            terminal.folder = self._folder / "restored"
            with _open(terminal.folder) as store:
                terminal.run("restore", self._folder / "rescue", "--replace")
                self._check(store, said)
                return "restored"

    def _said_by_repair(self, report: dict[str, Any]) -> _Said:
        kept = [Path(path) for paths in report["kept_files"].values() for path in paths]
        assert kept and all(path.is_file() for path in kept), "the damaged file is kept"
        owners = {one["owner"] for one in report["accepted"] if one["table"] == "t"}
        assert owners >= {one["owner"] for one in report["lost_items"]}
        text = " ".join(report["advice"])
        return _Said(owners, kept=kept, text=text, doubts_erasures="records of erased owners" in text)

    def _back_up_survivor(self, unknown: list[int]) -> _Said:
        """`unknown`: the buckets in which, by the refusal, timelines may be lost without a trace."""
        self.terminal.run("backup", self._folder / "rescue", "--from-survivors", allowed=(0, 1))
        (manifest,) = (self._folder / "rescue").glob("*/manifest.json")
        losses = read_manifest(Target.of(str(self._folder / "rescue")), manifest.parent.name).losses
        assert isinstance(losses, Losses), "it says what it lacks"
        unreadable = losses.unreadable or []
        owners = {one.owner.strip("'") for one in unreadable if one.table == "t"}
        owners |= {one.owner.strip("'") for one in losses.large_values}
        buckets = {one.bucket for one in unreadable if not one.table}
        is_record_named = any((one.table, one.owner) == ("_timetier", "'erased'") for one in unreadable)
        is_its_bucket_named = bucket_of(timeline_key(b"_timetier", b"erased", BUCKETS)) in {*buckets, *unknown}
        return _Said(owners, buckets, doubts_erasures=is_record_named or is_its_bucket_named)

    def _check(self, store: LocalStore, said: _Said) -> None:
        items = self._check_reads(store, said)
        self._check_tokens(said)
        table, terminal = store.table("t"), self.terminal

        for owner, version in zip(OWNERS, table.put_many([(one, RECENT_S + 2, b"new") for one in OWNERS]), strict=True):
            is_restored = terminal.folder.name == "restored"  # that is another cluster, which may have lost versions
            assert version > self._prepared.versions[owner] or (is_restored and said.names(owner)), owner
            items[owner][RECENT_S + 2] = b"new"
        (lag,) = terminal.json("consumers")[1]["groups"] or [{"versions": 0}]
        assert lag["versions"] < 1_000, lag
        work = _drain(store)
        waiting = {
            (owner, value) for owner in OWNERS for value in items[owner].values() if value in self._prepared.waiting
        }
        assert set(work) >= waiting | {(owner, b"new") for owner in OWNERS}, "the group has missed work"

        for path in said.kept:
            path.unlink()
        terminal.run("sink", "--before", RECENT_S + 3, "--by-event-time")
        table.delete_timeline("o1")
        terminal.run("erase", "o2", "--yes")
        items["o1"], items["o2"] = {}, {}
        self._check_erased(["o2"])
        terminal.run("sink", "--purge")  # until then, the changes of the other owner wait for the group
        self._check_erased(["o1"])

        terminal.run("export", "t", self._folder / "t.parquet")
        assert pq.read_metadata(self._folder / "t.parquet").num_rows == sum(map(len, items.values()))
        terminal.run("backup", self._folder / "backups")
        terminal.run("backup", self._folder / "backups", "--verify")
        assert _read_all(store) == items, "the sink or the erasure has changed other items"
        terminal.run("status", "--strict")

    def _check_reads(self, store: LocalStore, said: _Said) -> dict[str, Values]:
        items = _read_all(store)
        for owner, values in items.items():
            assert set(values.items()) <= self._prepared.written[owner], f"{owner} has a value that nobody wrote"
            assert values == self._prepared.items[owner] or said.names(owner), f"{owner} has changed, and is not named"
        assert not items[ERASED] or said.doubts_erasures, "the erased owner is back"
        return items

    def _check_tokens(self, said: _Said) -> None:
        names = {one["name"] for one in self.terminal.json("token", "list")[1]["tokens"]}
        assert "revoked" not in names or "VALID again" in said.text, "a revoked token is back"
        is_restored = self.terminal.folder.name == "restored"  # backups have no tokens
        assert "kept" in names or is_restored or "tokens may be missing" in said.text, "a token is gone"

    def _check_erased(self, owners: list[str]) -> None:
        """Search all files for the beginnings of their values, which are random, and so not compressed."""
        pieces = [value[:32] for owner in owners for _, value in self._prepared.written[owner]]
        for path in self.terminal.folder.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                # Lock files are empty, and to close one would release this process's lock.
                data = path.read_bytes() if path.is_file() and path.stat().st_size else b""
                assert not any(piece in data for piece in pieces), f"{path} has an erased value"


def _read_all(store: LocalStore) -> dict[str, Values]:
    return {
        owner: {item.timestamp: item.value for item in store.table("t").iterate(owner)} for owner in [*OWNERS, ERASED]
    }


def main() -> int:
    """Try some seeds, and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=20, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--verbose", action="store_true", help="show the commands, and the logs of the nodes")
    options = parser.parse_args()
    logging.disable(logging.NOTSET if options.verbose else logging.CRITICAL)
    outcomes: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as name:
        prepared = prepare(Path(name) / "prepared")
        for seed in range(options.first, options.first + options.seeds):
            with tempfile.TemporaryDirectory(dir=name) as folder:
                trial, began_s = Trial(prepared, Path(folder), seed), time.process_time()
                try:
                    outcome, why = trial.run(), ""
                except Exception:
                    outcome, why = "FAILED", traceback.format_exc(limit=-2)
            outcomes[outcome] += 1
            print(*trial.terminal.transcript if options.verbose else (), why, sep="", end="")
            print(f"seed {seed}: {trial.place}: {outcome} ({time.process_time() - began_s:.1f} s of CPU)", flush=True)
    print(", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items())))
    return int("FAILED" in outcomes)


if __name__ == "__main__":
    sys.exit(main())
