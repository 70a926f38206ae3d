"""The ways in which an application opens a store, for programs that fork, get signals and exit."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
import timetier
from servers.tls_files import TLS_PEM
from support.ray_savings import LEAN_RAY
from support.waiting import TIMEOUT_S

SMALL = {"buckets": 64, "client": {"timeout_s": 120}}


@pytest.fixture(scope="session")
def cluster_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    tiers = {"storage": {"replicas": 1}, "cold": {"replicas": 1}, "gateway": {"count": 0}, "dashboard": {"port": 0}}
    (folder / "small.yaml").write_text(json.dumps(SMALL | tiers | {"default_table": {}}))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_AUTH", "RAY_ADDR"))}
    environment[LEAN_RAY] = "1"

    def command(*words):
        line = [sys.executable, "-m", "timetier.jobs.command_line", *words, "--data-dir", folder / "data"]
        subprocess.run(line, env=environment, check=True, timeout=2 * TIMEOUT_S)

    try:
        command("up", "--config", folder / "small.yaml")
        yield folder / "data"
    finally:
        command("down")


@pytest.fixture(params=["local", "https", pytest.param("ray", marks=[pytest.mark.own_ray, pytest.mark.full])])
def opening(request, tmp_path, monkeypatch):
    """The expression by which a program opens a store. Only tests on Ray share theirs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    if request.param == "local":
        yield f"timetier.local('data', config={SMALL})"
    elif request.param == "ray":
        monkeypatch.setenv("TIMETIER_DATA", str(request.getfixturevalue("cluster_folder")))
        yield "timetier.connect()"
    else:
        (pem := tmp_path / "tls.pem").write_text(TLS_PEM)
        with timetier.local(config=SMALL | {"gateway": {"tls_cert": pem, "tls_key": pem}}) as store:
            url, token = store.gateway()
            yield f"timetier.connect({url!r}, token=lambda: {token!r}, ca_file='tls.pem')"


@pytest.fixture
def program(opening):
    """Runs code that has `open_store()` and its first `store`. It must succeed without a word on stderr."""

    def run(code, *, before="", timeout_s=TIMEOUT_S):
        head = f"{before}\nimport os, signal, sys, threading, time, timetier\nopen_store = lambda: {opening}\n"
        quiet = "-Wignore:This process", "-Wignore:coroutine"  # an interrupt may keep one from starting
        command = [sys.executable, "-u", *quiet, "-c", f"{head}store = open_store()\n{code}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout.strip()

    return run
