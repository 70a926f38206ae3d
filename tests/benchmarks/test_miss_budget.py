"""`benchmarks.miss_budget` runs, and its counts show that misses share their round trip and their point reads."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


def test_fifty_misses_share_messages_and_point_reads() -> None:
    command = [sys.executable, "-m", "benchmarks.miss_budget", "--calls", "2", "--json"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert all(found["bytecodes"] > 0 and found["cpu_us"] > 0 for found in report.values())
    for case in ("missing item", "missing page"):
        one, many = report[f"{case}, 1 a call"], report[f"{case}, 50 a call"]
        assert many["scans"] >= 1
        assert many["messages"] < one["messages"] / 3
        assert many["gets"] < one["gets"] / 2
