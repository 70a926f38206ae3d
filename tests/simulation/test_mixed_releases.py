"""This release and a later one that really differs run side by side, under faults."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from programs import next_release
from programs.releases import PREVIOUS_COMMIT, unpack

from .mixed_world import CAN_GO_BACK
from .workloads.scanner import ACROSS_FINISH, LISTS, SCANS

pytestmark = pytest.mark.long


def simulate(package, seeds, earlier=next_release.ROOT):
    command = [sys.executable, "-m", "tests.simulation", "--plans", "upgrades", "--earlier", str(earlier)]
    return subprocess.run(
        [*command, "--base-seed", "0", "--seeds", str(seeds)],
        cwd=package,
        env={**os.environ, "PYTHONPATH": str(package.parent)},
        capture_output=True,
        text=True,
        check=False,
    )


def test_nodes_roll_forward_back_and_forward_beside_clients_of_both_releases(tmp_path):
    done = simulate(next_release.write(tmp_path, with_tests=True), 6)
    assert done.returncode == 0, done.stdout + done.stderr
    counted = json.loads(done.stdout.splitlines()[-1])["coverage"]
    assert counted["finished upgrades"] >= 3
    assert counted["lives of the earlier release"] >= 6 * 8


def test_a_release_without_gates_is_found_out(tmp_path):
    done = simulate(next_release.write(tmp_path, has_gates=False, with_tests=True), 1)
    assert done.returncode == 1
    assert CAN_GO_BACK in done.stdout, done.stdout + done.stderr


@pytest.mark.full
def test_both_releases_scan_a_table_while_the_previous_one_is_upgraded(tmp_path):
    unpack(PREVIOUS_COMMIT, tmp_path / "earlier")
    done = simulate(next_release.ROOT, 9, tmp_path / "earlier")
    assert done.returncode == 0, done.stdout + done.stderr
    counted = json.loads(done.stdout.splitlines()[-1])["coverage"]
    assert min(counted[SCANS], counted[LISTS]) >= 10 and counted[ACROSS_FINISH]
