"""Moves a cluster to the next release and back, with that release's own `timetier upgrade`."""

from __future__ import annotations

import os
import site
import subprocess
import venv
from functools import cached_property

from timetier import __version__

from ..helpers.programs import next_release
from .system import System


class Upgrades:
    """The upgrade is never finished, so that it can be undone. Clients stay on this release."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._release = __version__

    def switch(self, timeout_s: float) -> str:
        """Upgrade, or undo the last upgrade. Return the release that runs now.

        Raises TimeoutError if the command stops halfway, and AssertionError if it has left an actor behind.
        """
        system, is_undo = self._system, self._release != __version__
        command = [self._python, "-P", "-m", "timetier.jobs.command_line", "upgrade", *["--undo"] * is_undo]
        command += [f"--namespace={system.namespace}", f"--timeout={timeout_s}"]
        variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | system.environment
        done = subprocess.run(command, env=variables, cwd=system.folder, capture_output=True, text=True, check=False)
        if done.returncode:
            raise TimeoutError(done.stderr.strip()[-1_000:])
        self._release = __version__ if is_undo else next_release.RELEASE
        system.wait_until_serving(timeout_s)
        versions = {name: state["version"] for name, state in system.status().items() if "version" in state}
        assert set(versions.values()) == {self._release}, f"not all run {self._release}: {versions}"
        return self._release

    @cached_property
    def _python(self) -> str:
        """Install the next release beside the other packages of this environment."""
        folder = self._system.folder / "next-release"
        venv.create(folder, symlinks=True, clear=True)
        (packages,) = folder.glob("lib/*/site-packages")
        (packages / "shared.pth").write_text("\n".join(site.getsitepackages()))
        next_release.write(packages)
        return str(folder / "bin/python")
