"""Four processes share one folder while they and their helpers are killed; with a checked history."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest
import timetier
from programs import folder_writer
from support.local_stores import host_of
from support.waiting import until


def events_of(log):
    return [json.loads(line) for line in log.read_text().split("\n")[:-1]] if log.exists() else []


@pytest.mark.full
@pytest.mark.parametrize("kills", [5, pytest.param(100, marks=pytest.mark.soak)])
def test_no_write_is_lost_or_doubled(tmp_path, kills):
    folder, random = tmp_path / "data", Random(kills)
    logs: list[Path] = []
    running: dict[subprocess.Popen[bytes], Path] = {}

    def written():
        assert all(process.poll() is None for process in running), "no call fails"
        return [len(events_of(log)) // 3 for log in running.values()]

    def all_write():
        before = written()
        until(lambda: all(now > then for now, then in zip(written(), before, strict=True)), "all processes write")

    try:
        for _ in range(kills):
            while len(running) < 4:
                logs.append(log := tmp_path / f"log{len(logs)}")
                running[subprocess.Popen([sys.executable, "-P", folder_writer.__file__, folder, log])] = log
            all_write()
            time.sleep(random.uniform(0, 0.2))
            if (host := host_of(folder)) and random.random() < 0.7:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(host, signal.SIGKILL)
            victim = random.choice([*running])
            victim.kill()
            assert victim.wait() == -signal.SIGKILL
            del running[victim]
        all_write()
    finally:
        for process in running:
            process.kill()
            process.wait()
    with timetier.local(folder) as store:
        items = list(store.table("t", values="text").iterate("a", oldest_first=True))
    versions = {item.value: item.version for item in items}
    assert len(versions) == len(items), "no write is doubled"
    history = sorted((at, log, kind, value, version) for log in logs for at, kind, value, version in events_of(log))
    assert versions.keys() <= {value for _, _, kind, value, _ in history if kind == "begin"}
    newest, newest_at_call = 0, dict[Path, int]()
    for _, log, kind, value, version in history:
        if kind != "begin":
            assert versions.get(value) == version, "what was acknowledged or read stays"
            assert version >= newest_at_call[log] + (kind == "written"), "a call follows all that ended before it"
        newest = newest_at_call[log] = max(newest, version)
