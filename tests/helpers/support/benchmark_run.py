"""Small runs of the benchmarks, as a user starts them."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]


def quick_report(
    name: str, *options: str, ray_folder: Path | None = None, environment: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Run `benchmarks.NAME --quick --json`, and return its report.

    `ray_folder`: data folder of a running Ray, in which the benchmark runs instead of starting one. Then a cluster that
    ends only with its Ray has to be stopped by the caller.
    """
    start = ["-m"] if ray_folder is None else [str(ROOT / "tests/helpers/programs/joined_ray.py"), str(ray_folder)]
    done = subprocess.run(
        [sys.executable, *start, f"benchmarks.{name}", "--quick", "--json", *options],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        timeout=1_100,  # just below pytest's limit: the largest run takes ten minutes on a slow machine
        check=False,
    )
    assert done.returncode == 0, done.stderr
    report: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return {**report, "stderr": done.stderr}
