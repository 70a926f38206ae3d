"""The tutorial's own blocks run on a real cluster, and print what the page shows."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
SESSION = """
ip link set lo up
trap '[ ! -e ~/timetier-tutorial ] || timeout 600 timetier down --data-dir ~/timetier-tutorial/data' EXIT
timeout --foreground 1200 "$@"
"""


@pytest.mark.own_ray
@pytest.mark.full
def test_a_reader_sees_what_the_tutorial_shows(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The reader has a home folder, a Ray and a network namespace of their own, so the default ports are free."""
    (tmp_path / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")  # Ray then looks for no cloud
    of_other_clusters = ("RAY_ADDRESS", "RAY_AUTH_", "TIMETIER_")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(of_other_clusters)} | {
        "HOME": str(tmp_path),
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT / "tests/helpers"), os.environ.get("PYTHONPATH")])),
    }
    folder = tmp_path / "timetier-tutorial"
    reader = [sys.executable, "-m", "programs.tutorial_reader", str(ROOT / "docs/tutorial.md")]
    isolated = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else []), "bash", "-ec", SESSION, "bash"]
    done = subprocess.run([*isolated, *reader], cwd=ROOT, env=environment, stdin=subprocess.DEVNULL)
    assert done.returncode == 0
    assert "restored 1 timeline" in capfd.readouterr().out
    assert not folder.exists()
