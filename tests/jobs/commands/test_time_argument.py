"""Commands take ISO dates, and refuse numbers in another unit."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters.sync_tiers import BlockingTiers, tiers_in_thread
from timetier.actors.router.sink_jobs import SinkOptions
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.model.keys import MAX_TIMESTAMP
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.operations.sink_job import sink_run
from timetier.jobs import sink as sink_job
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import ClusterOptions, run_command

DAY_S = 1_705_276_800  # 2024-01-15
UNITS = {"t": 1_000, "seconds": 1, "nanoseconds": 1_000_000_000}
SINK_COMMAND = "timetier.jobs.commands.sink"

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def tiers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockingTiers]:
    """Real tiers, which are what the commands find."""
    tables = {name: TablePolicy(unit, 100 * unit, 3_600 * unit, 0) for name, unit in UNITS.items()}
    with tiers_in_thread(tmp_path, tables=tables) as tiers:
        monkeypatch.setattr(ClusterOptions, "open", lambda _: contextlib.nullcontext(tiers.store))
        monkeypatch.setattr(ClusterOptions, "enter", lambda _: None)
        yield tiers


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """A function that runs a command with what is typed, and returns its exit status, stdout and stderr."""

    def run(line: str, typed: str = "") -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
        return run_command(commands, line.split()), *capsys.readouterr()

    return run


def test_commands_take_dates(tiers: BlockingTiers, run: Run) -> None:
    for number, time in enumerate(["2024-01-15", "2024-01-16T01:00+01:00", "2024-01-17T00:00:00Z", "2024-01-18"]):
        assert run(f"put --table t alice {time} value-{number}")[0] == 0
    stamps = [(DAY_S + day * 86_400) * 1_000 for day in range(4)]
    assert [item.timestamp for item in tiers.table().iterate("alice", oldest_first=True)] == stamps
    assert run("get --table t alice 2024-01-16")[:2] == (0, "value-1\n")
    assert run("timeline --table t alice --before 2024-01-16")[:2] == (0, f"{stamps[0]}\t\tvalue-0\n")
    assert json.loads(run("explain t alice 2024-01-17 --json")[1])["items"][0]["timestamp"] == stamps[2]
    assert run("delete --table t alice 2024-01-18") == (0, "version 5\n", "deleted 1 item\n")
    assert run("delete --table t alice --since 2024-01-16 --before 2024-01-17") == (
        0,
        "version 6\n",
        "deleted 1 item\n",
    )
    assert [item.value for item in tiers.table().iterate("alice")] == [b"value-2", b"value-0"]


@pytest.mark.parametrize("line", ["get --table t alice", "explain t alice", "sink --before"])
def test_what_is_no_time_is_an_error_of_usage(run: Run, line: str) -> None:
    problems = {"2024-02-30": "'2024-02-30' is not a valid time", "15.1.2024": "ISO date such as"}
    for time, words in (problems | {"2024-01-15T09:30": "has no time zone"}).items():
        status, _, told = run(f"{line} {time}")
        assert status == 2 and words in told


@pytest.mark.parametrize("bound", [f"--before {DAY_S * 10**9}", f"--after {DAY_S}", f"--since {DAY_S}"])
def test_delete_refuses_a_bound_in_another_unit(tiers: BlockingTiers, run: Run, bound: str) -> None:
    tiers.table().put("alice", DAY_S * 1_000, b"x")
    ended, _, told = run(f"delete --table t alice {bound}", "y\n")
    assert (ended, tiers.table().count("alice")) == (1, 1)
    assert told.count("counts milliseconds") == 1 and f"pass {DAY_S * 1_000}, or a date" in told
    ended, _, told = run("delete --table t alice --after 2024-01-01")
    assert (ended, tiers.table().count("alice")) == (1, 1) and "pass it as `since`" in told


def test_delete_takes_right_units_and_counters(tiers: BlockingTiers, run: Run) -> None:
    for version, before in enumerate((5, DAY_S * 1_000, MAX_TIMESTAMP), 1):
        status, result, told = run(f"delete --table t alice --before {before} --json")
        assert (status, json.loads(result)) == (0, {"version": version, "items": 0})
        assert told == "timetier: nothing was deleted: owner 'alice' has no such item in table 't'\n"


def test_sink_refuses_a_cut_off_in_another_unit_than_a_table_to_sink(
    tiers: BlockingTiers, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[SinkOptions] = []

    async def check(_: ClusterOptions, table: str | None, before: int) -> None:
        await asyncio.wrap_future(tiers.store.begin(sink_run.check_cut_off(tiers.tiers.client, table, before)))

    async def follow(namespace: str, options: SinkOptions, tell: Any) -> dict[str, Any]:
        started.append(options)
        return {"id": "run", "state": "succeeded"}

    async def until_listed() -> None:
        """The replica that lists the tables may get a write last."""
        async with asyncio.timeout(300):
            with contextlib.suppress(InvalidRequest):
                while True:
                    await sink_run.check_cut_off(tiers.tiers.client, None, before)

    monkeypatch.setattr(f"{SINK_COMMAND}._check_cut_off", check)
    monkeypatch.setattr(f"{SINK_COMMAND}.follow_sink", follow)
    before = DAY_S * 1_000
    tiers.table().put("alice", before, b"x")
    assert run(f"sink --before {before}")[::2] == (0, ""), "tables of other units have no data"
    tiers.table("seconds").put("alice", DAY_S, b"x")
    tiers.thread.run(until_listed())
    for options in ("", "--table seconds"):
        ended, _, told = run(f"sink --before {before} {options}")
        assert ended == 1 and "in table 'seconds'" in told and "'t'" not in told
    assert run(f"sink --before {before} --table t")[::2] == run("sink --before 2024-01-15")[::2] == (0, "")
    assert [options.before for options in started] == [before, before, "2024-01-15"]


def test_the_sink_converts_a_date_to_the_unit_of_each_table(tiers: BlockingTiers) -> None:
    def cut_offs(before: str) -> list[int]:
        arguments = SinkOptions(before).arguments("timetier", "run")[4:]
        given = sink_job.main.make_context("sink", arguments).params["before"]
        tasks = sink_run.tables_to_sink(tiers.tiers.view.routing.topology, tuple(UNITS), given, True, 0)
        return [task.cut_offs.event_before for task in tasks]

    assert cut_offs("2024-01-15") == [DAY_S * unit for unit in UNITS.values()]
    assert cut_offs("1970-01-01 00:00:00.5Z") == [500, 1, 500_000_000]
    assert cut_offs("3000-01-01")[2] == MAX_TIMESTAMP
