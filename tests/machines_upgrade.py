"""Upgrades three storage groups from the previous release in waves, on the machines of `machines.py`.

    python -m tests.machines_upgrade                (from the root of a whole clone; needs root, `ip` and `curl`)

Ray and the cluster are started by the previous release, as `docs/guide/machines.md` says. A client of this release
writes and reads in zone a throughout. No call may fail, and the history must be linearizable.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from pathlib import Path

from timetier import __version__

from .helpers.programs.releases import PREVIOUS_COMMIT, install_commit
from .machines import HEAD, ZONE_A, Machines, Trial, run_trial

_CONFIG = {
    "buckets": 256,
    "zones": {"names": ["a", "b", "c"]},
    "network": {"tcp_host": "auto", "allow_plain_tcp": True},
    "storage": {"groups": 3},  # the fewest with a wave of several nodes after the canary
    "sink": {"every": None},
    "gateway": {"count": 0},
    "default_table": {},
}
_COMMAND = "#!{python}\nfrom timetier.jobs.command_line import main\nmain()\n"
_NEW = f"{sys.executable} -P -m timetier.jobs.command_line"


class UpgradeTrial(Trial):
    """Raises AssertionError at the first step that goes wrong."""

    def upgrade_in_waves(self) -> list[str]:
        """Return what was wrong with the client's calls."""
        config = self._folder / "waves.yaml"
        config.write_text(json.dumps(_CONFIG))
        self._steps = [step for step in self._steps if not step.command.startswith("timetier ")]
        self._follow("Start a cluster")
        self._do(HEAD, f"timetier up --config {config}")
        self._client = self._start_client(ZONE_A)
        begun = time.monotonic()

        told = self._expect(f"{_NEW} upgrade", f"the cluster runs timetier {__version__}")
        steps = [names.split(", ") for names in re.findall(r"restarting (.*) \(", told)]
        places = self._router("status")["places"]
        assert sorted(name for step in steps for name in step) == sorted(places), steps
        assert all(len({places[name]["zone"] for name in step}) == 1 for step in steps), steps
        assert all(len(step) == 1 and "-0-" in step[0] for step in steps[:7]), f"the canaries are not first: {steps}"
        assert any(len(step) > 1 for step in steps), f"no nodes went side by side: {steps}"
        self._do(HEAD, f"{_NEW} upgrade --finish")
        self._client.goes_on()

        self._wrong += self._client.stop()
        self._print_figures({"upgrade": (begun, time.monotonic())})
        self._check_history()
        self._do(HEAD, f"{_NEW} verify")
        return self._wrong


def _previous_release(folder: Path) -> Path:
    """Install it, and return the folder of its programs."""
    python = install_commit(PREVIOUS_COMMIT, folder / "previous")
    command = python.with_name("timetier")
    command.write_text(_COMMAND.format(python=python))
    command.chmod(0o755)
    return python.parent


def main() -> int:
    """Run the upgrade, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.machines_upgrade")
    parser.add_argument("--keep", action="store_true", help="keep the folder with the machines' data and logs")
    return run_trial(
        lambda folder: Machines(folder, _previous_release(folder)),
        lambda machines, folder: UpgradeTrial(machines, folder).upgrade_in_waves(),
        keep=parser.parse_args().keep,
    )


if __name__ == "__main__":
    sys.exit(main())
