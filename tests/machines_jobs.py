"""Runs the jobs of a cluster with two groups on the machines of `machines.py`, and restores it into three.

    python -m tests.machines_jobs                   (from the root of the repository; needs root, `ip` and `curl`)

A client writes and reads in zone a until the restore. No call may fail, and the history must be linearizable.
Another one writes a chain (`chaos/chain.py`) during the backup that is restored. Both the backup and the new cluster
must be a cut of all that.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

from .chaos.backed_up import read_backup
from .chaos.chain import Link
from .chaos.settings import TABLE
from .machines import _COMMAND_S, HEAD, MACHINES, ZONE_A, ZONE_B, Machines, Trial, _until, run_trial
from .simulation.histories.history import key_of, load_history, text_of

_CONFIG = {
    "buckets": 256,
    "zones": {"names": ["a", "b", "c"]},
    "network": {"tcp_host": "auto", "allow_plain_tcp": True},
    "sink": {"every": None},
    "gateway": {"count": 0},
    "default_table": {},
}
_REFUSAL = "can't do their share, so this command does it"
_OF_THE_HEAD = "/var/lib/timetier/backups"  # each machine has its own folder there
_ITEMS = 2_000
_CHAIN = f"{sys.executable} -m tests.chaos.chain"


class JobsTrial(Trial):
    """Raises AssertionError at the first step that goes wrong."""

    def run_jobs(self) -> list[str]:
        """Return what was wrong with the client's calls."""
        self._steps = [step for step in self._steps if not step.command.startswith("timetier ")]
        self._follow("Start a cluster")
        self._up("", storage=2, cold=2)
        self._client = self._start_client(ZONE_A)
        begun, shared, rows = time.monotonic(), self._folder / "backups", self._folder / "rows.csv"
        lines = [f"u{at % 200},{2020 + at // 200}-01-01,value {at}" for at in range(_ITEMS)]
        rows.write_text("\n".join(["owner,time,value", *lines]))
        self._do(HEAD, f"timetier load {rows} --table rows --owner owner --time time --value value")

        sunk = self._json("timetier sink --table rows --before 2025-01-01 --by-event-time")
        assert sunk["rows"] == _ITEMS // 2 and len(sunk["erased_by_cold_group"]) == 2, sunk
        self._expect(f"timetier backup {_OF_THE_HEAD}", _REFUSAL)
        assert [machine for machine in MACHINES if (self._folder / machine / "data/backups").exists()] == [HEAD]
        self._expect(f"timetier backup {_OF_THE_HEAD} --verify", "is intact", _REFUSAL)
        with self._chain() as chain, ThreadPoolExecutor(1) as thread:
            began_at = time.monotonic()
            slow_backup = thread.submit(
                self._expect, f"timetier backup {shared} --name slow --rate 0.1", "was lost .* and is repeated"
            )
            _until("a task of the backup is at work", lambda: self._kill_task(slow_backup.done))
            assert _REFUSAL not in slow_backup.result()
            backup = read_backup(shared, "slow", began_at, time.monotonic())
        assert _REFUSAL not in self._expect(f"timetier backup {shared} --verify", "is intact")
        before = self._exported("")

        self._wrong += self._client.stop()
        self._print_figures({"jobs": (begun, time.monotonic())})
        history = load_history([self._client.history])
        wrong, reads = backup.check(history, chain)
        assert not wrong, wrong
        assert backup.shared and 0 < len(backup.links) < len(chain), "nothing was written during the backup"
        self._check_history(reads)
        self._expect("timetier verify", "all replicas are equal")
        self._do(HEAD, "timetier down")
        self._up("--namespace other --data-dir /var/lib/timetier/other", storage=3, cold=1)
        assert _REFUSAL not in self._expect(
            f"timetier restore {shared} --name slow --drill --namespace other", "restored backup"
        )
        assert self._exported("--namespace other") == before
        items = [(owner, item.key, item.value) for owner, timeline in backup.shared.items() for item in timeline.items]
        restored = self._exported("--namespace other", TABLE, len(items))
        assert [(text_of(owner), key_of(*key), text_of(value)) for owner, *key, value in restored] == sorted(items)
        links = json.loads(self._expect(f"{_CHAIN} read other 2>/dev/null"))
        wrong, _ = replace(backup, name="the restored cluster", links=set(links)).check(history, chain)
        assert not wrong, wrong
        print(
            f"the restored cluster is a cut: {len(items):,} items, {len(links):,} of {len(chain):,} links", flush=True
        )
        return self._wrong

    def _up(self, options: str, *, storage: int, cold: int) -> None:
        config = self._folder / "jobs.yaml"
        config.write_text(json.dumps(_CONFIG | {"storage": {"groups": storage}, "cold": {"groups": cold}}))
        self._do(HEAD, f"timetier up --config {config} {options}")

    @contextlib.contextmanager
    def _chain(self) -> Iterator[list[Link]]:
        """Let a chain grow in zone b during a block. The list has its links afterwards."""
        links, log = list[Link](), self._folder / "chain.log"
        with log.open("ab") as errors:
            process = self._machines.start(ZONE_B, f"exec {_CHAIN} write", errors)
        assert process.stdin is not None and process.stdout is not None
        output = process.stdout

        def next_line() -> Any:
            line = output.readline() if select.select([output], [], [], _COMMAND_S)[0] else b""
            assert line, f"the chain has stopped:\n{log.read_text()[-3_000:]}"
            return json.loads(line)

        with contextlib.closing(process.stdin):
            next_line()
            yield links
        links += [Link(*link) for link in next_line()]
        process.wait(_COMMAND_S)
        output.close()

    def _json(self, command: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self._expect(f"{command} --json 2>/dev/null"))
        return found

    def _exported(self, options: str, table: str = "rows", items: int = _ITEMS) -> list[tuple[Any, ...]]:
        path = self._folder / "rows.parquet"
        self._expect(f"timetier export {table} {path} --overwrite {options}", f"exported {items:,} items")
        return sorted(tuple(row.values()) for row in pq.read_table(path).to_pylist())

    def _kill_task(self, is_too_late: Callable[[], bool]) -> bool:
        """Kill a task that reads a replica in some zone, if there is one."""
        assert not is_too_late(), "the backup has ended"
        for pid in [pid for machine in MACHINES[1:] for pid in self._machines.network.processes(machine)]:
            with contextlib.suppress(OSError):  # it has just ended
                if b"ray::timetier backup of storage" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGKILL)
                    return True
        return False


def main() -> int:
    """Run the jobs, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.machines_jobs")
    parser.add_argument("--keep", action="store_true", help="keep the folder with the machines' data and logs")
    return run_trial(
        Machines, lambda machines, folder: JobsTrial(machines, folder).run_jobs(), keep=parser.parse_args().keep
    )


if __name__ == "__main__":
    sys.exit(main())
