"""Runs the commands of this checkout, and of earlier releases from the repository's history, on one data folder."""

from __future__ import annotations

import json
import os
import site
import subprocess
import sys
import venv
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from on_ray.worker_starts import with_forked_workers

ROOT = Path(__file__).parents[3]
COMMAND_S = 900
PREVIOUS_COMMIT, PREVIOUS_VERSION = "1a19a72c", "0.9.0"


@dataclass
class Installation:
    """A Python that has one release, and the variables that its processes get."""

    python: str
    variables: dict[str, str]

    @property
    def packages(self) -> Path:
        return next(Path(self.python).parents[1].glob("lib/*/site-packages"))

    def command(self, *arguments: str) -> list[str]:
        return [self.python, "-P", "-m", "timetier.jobs.command_line", *arguments]

    def run(self, *arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        return self._run(self.command(*arguments), status)

    def json(self, *arguments: str, status: int = 0) -> Any:
        return json.loads(self.run(*arguments, "--json", status=status).stdout)

    def program(self, source: str, *arguments: str) -> Any:
        """Run a program, and return the JSON of its last line."""
        return json.loads(self._run([self.python, "-P", "-c", source, *arguments], 0).stdout.splitlines()[-1])

    def _run(self, command: list[str], status: int) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(command, env=self.variables, capture_output=True, text=True, timeout=COMMAND_S)
        assert done.returncode == status, done.stdout + done.stderr
        return done


def this_release(data: Path) -> Installation:
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "AWS_"))}
    return Installation(sys.executable, kept | {"TIMETIER_DATA": str(data), "AWS_EC2_METADATA_DISABLED": "true"})


def earlier_release(commit: str, folder: Path, data: Path, proxy_url: str) -> Installation:
    """See `install_commit`. `proxy_url`: gets whatever its Ray still sends to other hosts by HTTP."""
    python = install_commit(commit, folder)
    variables = _offline(this_release(data).variables, folder, proxy_url)
    variables.pop("PYTHONPATH", None)
    return Installation(str(python), with_forked_workers(variables))


def install_commit(commit: str, folder: Path) -> Path:
    """Install a commit, uncompiled, beside the tests' other packages. Return its Python."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "shared.pth").write_text("\n".join(site.getsitepackages()))
    unpack(commit, packages / "timetier")
    return folder / "bin/python"


def unpack(commit: str, package: Path, *more: str) -> None:
    """Write the package of a commit into a new folder. `more`: further parts, which not all releases have."""
    parts = ("__init__.py", "actors", "cluster", "configs", "jobs", *more)
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit, *parts], capture_output=True)
    assert archive.returncode == 0, (
        f"this test needs commit {commit} of the repository's history: run it in a whole clone "
        f"(`git fetch --unshallow`); {archive.stderr.decode()}"
    )
    package.mkdir()
    subprocess.run(["tar", "-x", "-C", package], input=archive.stdout, check=True)


def _offline(variables: Mapping[str, str], home: Path, proxy_url: str) -> dict[str, str]:
    """Return the variables with which a Ray calls no other host; release 0.1 does not see to that.

    Even with usage statistics off, Ray posts a report, and asks the metadata addresses of three clouds unless a file
    in the home folder names the provider.
    """
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    return {name: value for name, value in variables.items() if not name.lower().endswith("_proxy")} | {
        "HOME": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "file:///dev/null",
        "http_proxy": proxy_url,
        "https_proxy": proxy_url,
        "no_proxy": "localhost,127.0.0.1,::1",
    }
