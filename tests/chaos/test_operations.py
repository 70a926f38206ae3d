"""Whole chaos runs over zones, with the faults that an operator causes or mends."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from typing import Any

import pytest
from programs import next_release
from timetier import __version__

from .clients import ROOT

pytestmark = [pytest.mark.release, pytest.mark.own_ray]


def notes_of_a_run(kind: str, *options: str) -> list[str]:
    command = [sys.executable, "-m", "tests.chaos", "--seconds=30", "--seed=1", f"--only={kind}", *options]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stdout
    report: dict[str, Any] = json.loads(done.stdout)
    assert report["verify"]["ok"], report["verify"]
    return list(report["faults"][kind]["notes"])


def test_every_call_is_right_during_an_upgrade_and_its_undoing() -> None:
    notes = notes_of_a_run("upgrade", "--least-faults=2")
    assert notes[:2] == [f"cluster: to {release}" for release in (next_release.RELEASE, __version__)]


@pytest.mark.minio
def test_nothing_is_lost_with_cold_files_that_a_backup_has() -> None:
    notes = notes_of_a_run("lose-files", "--least-faults=1", "--object-store")
    assert any(re.match(r"cluster: [1-9]\d* of \d+ lost files were put back", note) for note in notes), notes
