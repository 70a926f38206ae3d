"""A Prometheus server on a free port of this machine, and what the board and the alerts ask it for."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from .ports import reserve_port

CONFIGS = Path(__file__).resolve().parents[3] / "configs"
ALERTS, BOARD = CONFIGS / "alerts.yaml", CONFIGS / "grafana.json"

_SERIES = re.compile(r"\{__name__=~[^}]*\}")
_START_S = 60.0


def program(name: str) -> str:
    """Return the path of `prometheus` or `promtool`."""
    found = shutil.which(name)
    assert found, f"{name} is not installed: it is in the package `prometheus` of Debian and Ubuntu"
    return found


def panels() -> list[dict[str, Any]]:
    """Return the panels of the board."""
    found: list[dict[str, Any]] = json.loads(BOARD.read_text())["panels"]
    return found


def rules() -> list[dict[str, Any]]:
    """Return the alerts."""
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


def board_queries() -> list[str]:
    """Return the queries of the board."""
    return [target["expr"] for panel in panels() for target in panel["targets"]]


def rule_queries() -> list[str]:
    """Return a query for each series that an alert reads: the alert itself finds nothing when all is well."""
    return [series for rule in rules() for series in _SERIES.findall(rule["expr"])]


class Prometheus:
    """A running server, by its HTTP API."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}"

    def is_ready(self) -> bool:
        """Return whether the server answers queries."""
        try:
            with urllib.request.urlopen(f"{self._url}/-/ready", timeout=5):
                return True
        except OSError:
            return False

    def has(self, query: str) -> bool:
        """Return whether a query has a result that can be shown."""
        found = self._get("query", query=query)["result"]
        return any(one["value"][1] != "NaN" for one in found)

    def descriptions(self, prefix: str) -> dict[str, str]:
        """Return the description of each metric whose name begins so."""
        return {name: told[0]["help"] for name, told in self._get("metadata").items() if name.startswith(prefix)}

    def rules(self) -> dict[str, dict[str, Any]]:
        """Return the state of each alert by name."""
        return {rule["name"]: rule for group in self._get("rules")["groups"] for rule in group["rules"]}

    def targets(self) -> list[str]:
        """Return the last error of each target, "" for none."""
        return [target["lastError"] for target in self._get("targets")["activeTargets"]]

    def _get(self, what: str, **parameters: str) -> Any:
        url = f"{self._url}/api/v1/{what}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{what} {parameters}: {error.read().decode()}") from None


@contextmanager
def serve_prometheus(folder: Path, ray: Path) -> Iterator[Prometheus]:
    """Run a server with the alerts that reads Ray's metrics. `ray`: the folder `ray` of a local Ray."""
    port = reserve_port()
    scrape = {
        "job_name": "ray",
        "authorization": {"credentials_file": str(ray / "token")},
        "file_sd_configs": [{"files": [str(ray / "targets.json")]}],
    }
    # A scrape may take no longer than its interval, and Ray's agent still has the series of all earlier clusters.
    times = {"scrape_interval": "10s", "evaluation_interval": "1s"}
    config = {"global": times, "rule_files": [str(ALERTS)], "scrape_configs": [scrape]}
    (folder / "prometheus.yml").write_text(json.dumps(config))
    log_path = folder / "prometheus.log"
    with log_path.open("w") as log:
        process = subprocess.Popen(
            [
                program("prometheus"),
                f"--config.file={folder / 'prometheus.yml'}",
                f"--storage.tsdb.path={folder / 'prometheus'}",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            stdout=log,
            stderr=log,
        )
    server = Prometheus(port)
    try:
        deadline = time.monotonic() + _START_S
        while not server.is_ready():
            assert process.poll() is None and time.monotonic() < deadline, log_path.read_text()
            time.sleep(0.1)
        yield server
    finally:
        process.terminate()
        process.wait(_START_S)
