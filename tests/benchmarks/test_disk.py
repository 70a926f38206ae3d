"""`benchmarks.disk`: its data, its arithmetic and its slow disk; a small run, and a second one on the kept data."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from support.benchmark_run import quick_report
from timetier.benchmarks.disk.report import SYSTEMS, latencies_within, summary, text
from timetier.benchmarks.disk.shape import DISKS, SUNK_DAYS, TABLE, WORKLOADS, Caches, History, config_for
from timetier.benchmarks.harness.slow_disk import Counts, Delays, SlowDisk
from timetier.jobs.bench.workloads import PAGE

USES_THE_DISK = """
import json, os, sys, time
file, other = os.open(sys.argv[1], os.O_RDWR), os.open("/proc/self/stat", os.O_RDONLY)
def seconds(call):
    began = time.monotonic()
    call()
    return time.monotonic() - began
assert os.pread(other, 10, 0) and os.pread(file, 3, 1) == b"bcd"
calls = lambda: os.pread(file, 100, 0), lambda: os.preadv(file, [bytearray(4)], 0), lambda: os.fdatasync(file)
print(json.dumps([seconds(call) for call in calls]))
"""


def a_slice(system: str, disk: str, repeat: int, calls: int, reads: int = 0, cached_ms: Any = ()) -> dict[str, Any]:
    timing = {"calls": calls, "items": calls, "seconds": 1.0, "latency_us": {"p50": 1, "p99": 2}}
    return {
        "workload": "pages",
        "system": system,
        "disk": disk,
        "repeat": repeat,
        "api": "asyncio",
        "timing": {**timing, "cpu_s": {"client": 0.5}},
        "counts": {"reads": reads, "read_bytes": 8_000 * reads, "flushes": 0},
        "cached_ms": list(cached_ms),
    }


def rows_of(*slices: dict[str, Any]) -> dict[tuple[str, str], dict[str, Any]]:
    return {(row["system"], row["disk"]): row for row in summary(slices)["figures"]}


def test_the_days_have_each_item_once_and_no_owner_twice_in_a_call() -> None:
    data = History.of(202)
    batches = [batch for day in range(data.per_owner) for batch in data.day(day, 50)]
    assert all(len({owner for owner, _, _ in batch}) == len(batch) for batch in batches)
    written = [(owner, at) for batch in batches for owner, at, _ in batch]
    assert [at for _, at in written] == sorted(at for _, at in written)
    assert Counter(written) == Counter((name, at) for n, name in enumerate(data.names) for at in data.times(n))
    assert len(written) == len(data) == 100 * data.owners
    assert min(map(data.items_of, range(data.owners))) >= SUNK_DAYS + PAGE, "no newest page is cold"


@pytest.mark.parametrize("owners", [20_000, 500_000])
def test_the_caches_of_all_nodes_together_are_a_tenth_of_the_data(owners: int) -> None:
    data = History.of(owners)
    config = config_for(data)
    storage, cache, cold = config.storage, config.cache, config.cold
    total_mb = storage.replicas * storage.engine_cache_mb + cache.budget_mb + cache.block_cache_mb
    assert total_mb + cold.replicas * cold.block_cache_mb == Caches.of(data).total_mb
    assert total_mb << 20 == pytest.approx(data.size_bytes / 10, rel=0.02)
    assert storage.timelines_in_memory == owners // 10 + config.buckets
    assert config.tables[TABLE].retention


def test_ratios_are_taken_within_a_round() -> None:
    rates = {("timetier", "plain"): [100, 1_000, 400], ("timetier", "cloud"): [90, 500, 100]}
    rates["postgres", "cloud"] = [30, 1_000]
    rows = rows_of(*(a_slice(*key, at, calls) for key, found in rates.items() for at, calls in enumerate(found)))
    assert rows["timetier", "cloud"]["to_plain"] == {"median": 0.5, "min": 0.25, "max": 0.9}
    assert rows["postgres", "cloud"]["timetier_to_it"] == {"median": 1.75, "min": 0.5, "max": 3.0}
    assert rows["postgres", "cloud"]["to_plain"] is rows["timetier", "plain"]["to_plain"] is None


def test_blocks_for_a_call_include_a_slice_with_many_of_them() -> None:
    slices = [a_slice("timetier", "plain", at, 100, reads) for at, reads in enumerate((100, 100, 1_000))]
    row = rows_of(*slices)["timetier", "plain"]
    assert (row["blocks_a_call"], row["kb_a_call"], row["cached_p99_ms"]) == (4, 32, None)


def test_the_percentiles_of_cached_reads_are_those_of_all_rounds_together() -> None:
    rounds = {"plain": ([2.0] * 50, [2.0] * 50), "cloud": ([3.0] * 90, [20.0] * 10)}
    slices = [a_slice("redis", disk, at, 1, 0, ms) for disk, found in rounds.items() for at, ms in enumerate(found)]
    row = rows_of(*slices)["redis", "cloud"]
    assert (row["cached_p50_ms"], row["cached_p99_ms"], row["cached_reads"]) == (3, 20, 100)
    assert (row["cached_p50_to_plain"], row["cached_p99_to_plain"]) == (1.5, 10)


def test_a_cached_read_counts_if_any_of_it_was_beside_the_mix() -> None:
    reads = [(8.0, 1.0), (9.5, 1.0), (11.0, 0.002), (11.9, 3.0), (12.5, 0.001)]
    assert latencies_within(reads, 10.0, 12.0) == [1_000, 2, 3_000]


@pytest.mark.long
def test_the_slow_disk_delays_and_counts_reads_and_flushes_of_its_own_files(tmp_path: Path) -> None:
    disk, file = SlowDisk.create(tmp_path / "disk"), tmp_path / "file"
    file.write_bytes(b"abcdefghij")
    disk.delay(Delays(read_us=20_000, flush_us=60_000))
    printed = subprocess.check_output([*disk.prefix, sys.executable, "-I", "-S", "-c", USES_THE_DISK, file])
    read_s, vector_s, flush_s = json.loads(printed)
    assert min(read_s, vector_s) >= 0.02 and flush_s >= 0.06
    assert SlowDisk(disk.folder).counts() == Counts(reads=3, read_bytes=17, flushes=1)


@pytest.mark.long
@pytest.mark.soak
def test_a_small_run_measures_each_system_that_is_installed_and_the_next_uses_its_data(tmp_path: Path) -> None:
    report = quick_report("disk", "--template", str(tmp_path))
    measured = [name for name in SYSTEMS if name not in report["missing"]]
    rows = {(row["workload"], row["disk"], row["system"]): row for row in report["figures"]}
    assert "timetier" in measured
    assert list(rows) == [(mix, disk, name) for mix in WORKLOADS for disk in DISKS for name in measured]
    assert all(row["per_s"]["median"] > 0 and row["cached_reads"] > 0 for row in rows.values())
    assert "blocks read" in text(report) and "writing" in report["stderr"]
    assert report["after_restart_s"] and "cache node alone" in text(report)

    # This one checks its items too, so it would fail if the first run's writes had reached the kept files.
    again = quick_report("disk", "--template", str(tmp_path), "--system", "timetier", "--workload", "pages")
    assert "writing" not in again["stderr"] and len(again["figures"]) == len(DISKS)


@pytest.mark.long
@pytest.mark.soak
def test_a_small_run_on_ray_reads_prefilled_files_through_the_slow_disk() -> None:
    rows = quick_report("disk", "--on-ray", "--system", "timetier", "--workload", "items")["figures"]
    assert [row["disk"] for row in rows if row["per_s"]["median"] and row["cached_reads"]] == list(DISKS)
