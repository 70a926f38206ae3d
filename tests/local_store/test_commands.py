"""Commands on the folder of a local store, its clock after a long stop, and the policies that a restore brings."""

from __future__ import annotations

import contextlib
import io
import json
import time
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest
import timetier
from clusters.bad_blocks import flip
from support.local_stores import local_in_this_process
from timetier.cluster.api.connection.local_stores import find_local_store
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.config.tables import TableConfig
from timetier.cluster.model.placement.topology import TablePolicy
from timetier.cluster.operations.backup.salvage import dependents
from timetier.jobs.command_line import commands
from timetier.jobs.commands import erase
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.medium

SMALL = {"buckets": 64, "sink": {"orphan_grace": 1}}
WEEKEND_S = 60 * 3_600


@pytest.fixture(autouse=True)
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands run as in a process of their own, whatever Ray other tests have connected this one to."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    for module in ("actors.runtime.store_choice", "jobs.commands.common"):
        monkeypatch.setattr(f"timetier.{module}.is_connected", lambda: False)


def run(line: str, folder: str = "data", *, status: int = 0) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        found = run_command(commands, [*line.split(), "--data-dir", folder])
    text = output.getvalue()
    assert found == status and "timetier up" not in text, (line, text)
    return text


def policies(folder: str) -> dict[str, Any]:
    return dict(json.loads(run("config show --json", folder))["config"]["tables"])


def test_commands_for_data_open_a_closed_folder_with_its_configuration() -> None:
    timetier.local("data", config=SMALL | {"tables": {"t": {"timestamp_unit": "s"}}}).close()
    Path("in.csv").write_text("who,when,what\na,2020-01-01,old\na,2021-01-01,newer\n")
    for line, wanted in {
        "load in.csv --table t --owner who --time when --value what": "loaded: 2",
        "tables set t --keep-last 7": "keep_last = 7",
        "config show": "keep_last: 7",
        "sink --before 2020-06-01 --by-event-time": "1 row left the storage tier",
        "timeline --table t a --json": "1577836800,",
        "export t out.jsonl": "exported 2 items",
        "scrub --now": "cold-0-0",
        "backup copies": "1 cold file",
        "erase a --yes --no-purge": "2 items in table t",
    }.items():
        assert wanted in run(line), line
    assert find_local_store(Path("data")) is None
    for line, wanted in {
        "status": "is closed",
        "logs": "keeps no logs",
        "down": "does not apply",
        "restart": "does not apply",
        "tables --namespace other": "has no namespace",
    }.items():
        assert wanted in run(line, status=1), line


@pytest.mark.parametrize("is_first", [True, False])
def test_an_application_comes_and_goes_during_a_command(is_first: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    store = timetier.local("data", config=SMALL)
    store.table("t").append_many([("a", b"x"), ("b", b"x")])
    if not is_first:
        store.close()

    def meanwhile(*_: object) -> list[object]:
        nonlocal store
        store.close()
        store = timetier.local("data", config=SMALL | {"tables": {"t": {"cold_after": "3s"}}})
        return []

    monkeypatch.setattr(erase, "_search", meanwhile)  # between two steps that use the store
    run("erase a --yes --no-purge")
    with store:
        table = store.table("t")
        assert (table.count("a"), table.append("b", b"y").version, table.policy.cold_after) == (0, 2, 3_000_000)


@pytest.mark.parametrize("by_command", [False, True])
def test_after_a_weekend_only_expiry_waits_for_a_confirmed_clock(by_command: bool) -> None:
    now, now_ns = time.time, time.time_ns
    tables = {
        "expiring": {"retention": "1d", "cold_after": "1h"},
        "idle": {"idle_after": "1d"},
        "short": {"keep_last": 1},
    }
    on_friday = mock.patch.multiple(time, time=lambda: now() - WEEKEND_S, time_ns=lambda: now_ns() - WEEKEND_S * 10**9)
    with on_friday, local_in_this_process("data", config=SMALL | {"tables": tables}) as store:
        for name in tables:
            store.table(name).append_many([("a", b"1"), ("a", b"2"), ("b", b"3")])
    if by_command:
        assert "has these items any more" in run("erase b --yes")
        assert "clocks --confirm" in run("sink")
        run("clocks --confirm")
    else:
        with local_in_this_process("data") as store:
            with pytest.warns(UserWarning, match="confirm_clock"):
                report = store.sink(before=now_ns() // 1_000)
            assert report["rows"] and report["expiry_held_at"] == pytest.approx(now() - WEEKEND_S, abs=3_600)
            assert [store.table(name).count("a") for name in tables] == [2, 2, 1]
            assert "ALARM storage-0-0: the clock is" in run("status")
            store.confirm_clock()
            assert "the clock is" not in run("status --figures --tasks")
    with local_in_this_process("data") as store:
        assert store.sink()["expiry_held_at"] == 0
        assert [store.table(name).count("a") for name in tables] == [0, 0, 1]


def back_up_two_tables() -> dict[str, Any]:
    """Return the policy of `own`. The table `plain` follows a default in seconds."""
    with timetier.local("data", config=SMALL | {"default_table": {"timestamp_unit": "s"}}) as store:
        store.set_policy("own", timestamp_unit="ms", retention="90d", keep_last=9, idle_after="1y", max_ahead="1h")
        for name in ("own", "plain"):
            store.table(name).append("a", b"x")
        store.sink()
        run("backup copies")
        return dict(policies("data")["own"])


def test_a_restore_brings_policies_and_refuses_another_unit() -> None:
    own = back_up_two_tables()
    with timetier.local("new", config=SMALL | {"default_table": None}) as store:
        assert "table own has the backup's policy: timestamp_unit = ms" in run("restore copies --replace", "new")
    assert policies("new") == {"own": own, "plain": TableConfig(timestamp_unit="s").model_dump()}
    with timetier.local("other", config=SMALL | {"tables": {"plain": {"keep_last": 5}}}) as store:
        remedy = run("restore copies --replace", "other", status=1).split("`")[1]
        assert list(policies("other")) == ["plain"] and store.table("plain").count("a") == 0
        run(remedy.removeprefix("timetier"), "other")
        assert "keep_last = 5 (in the backup all)" in run("restore copies --replace", "other")
        assert (policies("other")["own"], policies("other")["plain"]["keep_last"]) == (own, 5)


def test_a_restored_table_gets_its_policy_unless_it_has_data_or_a_chosen_one() -> None:
    own = back_up_two_tables()
    with timetier.local("data") as store:
        run("restore copies --table own --as copy")
        assert "--as a new table" in run("restore copies --table own --as plain --overwrite", status=1)
        run("restore copies --table own --owner nobody --as unused", status=1)
        store.set_policy("kept", timestamp_unit="ms")
        assert "retention = never (in the backup 90d)" in run("restore copies --table own --as kept")
        store.drop_table("own")
        run("restore copies --table own --undelete")
        assert policies("data") == {"own": own, "copy": own, "kept": TableConfig(timestamp_unit="ms").model_dump()}


def test_a_window_that_is_no_longer_allowed_does_not_stop_a_restore() -> None:
    assert TableConfig.of(TablePolicy(1, cold_after=86_400, window=30)).window == 3_600


@pytest.mark.long
def test_a_store_goes_on_with_what_a_bad_block_has_left() -> None:
    random = Random(0)
    values = {f"o{number}": [random.randbytes(1_000) for _ in range(40)] for number in range(5)}
    config = SMALL | {"tables": {"t": {"timestamp_unit": "s"}}}
    with local_in_this_process("data", config=config) as store:
        store.table("t").put_many([(owner, at, value) for owner in values for at, value in enumerate(values[owner])])
        store.table("t").consume("g", start="now").close()
    middle = values["o2"][20][100:140]
    (table,) = [one for one in Path("data").rglob("*.sst") if middle in one.read_bytes()]
    flip(table, table.read_bytes().index(middle))

    assert "can't read all of 'o2' in table 't'" in run("backup rest --from-survivors", status=1)
    listed = json.loads(run("repair --accept-loss --dry-run --json", status=1))
    assert [one["owner"] for one in listed["lost"]["storage-0-0"]["timelines"]] == ["o2"]
    assert 30 <= listed["items"]["stay"] < 40 and listed["refusal"] is None and listed["stale_caches"] == {}
    assert f"{listed['items']['stay']} would stay" in run("repair --accept-loss --dry-run", status=1)
    said = run("repair --accept-loss")
    (kept,) = Path("data").rglob("damaged/*.sst")
    assert "owner 'o2' in table 't'" in said and str(kept) in said
    assert "no replica lacks a timeline" in run("repair --accept-loss --dry-run")
    (lag,) = json.loads(run("consumers --json"))["groups"]
    assert (lag["owners"], lag["versions"], lag["is_exact"]) == (1, 1, False), "the jump is no backlog"

    with local_in_this_process("data") as store:
        appended = store.table("t").append("o2", b"next")
    assert "left the storage tier" in run("sink --before 2020-06-01 --by-event-time")
    assert str(kept) in run("erase o1 --yes", status=1)
    kept.unlink()
    run("erase o1 --yes")
    run("backup copies")
    local_in_this_process("restored", config=config).close()
    run("restore copies --replace", "restored")
    with local_in_this_process("restored") as store:
        found = {owner: [item.value for item in store.table("t").iterate(owner)][::-1] for owner in values}
        assert store.table("t").append("o2", b"more").version > appended.version
    left = found.pop("o2")
    assert left[-1] == b"next" and 30 <= len(left) <= 40 and set(left[:-1]) < set(values.pop("o2"))
    assert found == values | {"o1": []}


@pytest.mark.long
def test_a_store_opens_without_a_table_whose_footer_is_damaged() -> None:
    for owner in ("early", "late"):
        with local_in_this_process("data", config=SMALL) as store:
            store.table("t").append(owner, f"the value of {owner}".encode())
    (table,) = [one for one in Path("data").rglob("*.sst") if b"late" in one.read_bytes()]
    for from_end in (20, 21):  # one bit would be corrected
        flip(table, table.stat().st_size - from_end)
    report = json.loads(run("backup rest --from-survivors --json", status=1).splitlines()[-1])
    assert report["items"] >= 1 and "'early'" in [one["owner"] for one in report["losses"]["unreadable"]]
    assert [one.name for one in Path("data").rglob("damaged/*.sst")] == [table.name]


@pytest.mark.long
def test_the_next_run_finishes_an_acceptance_and_names_a_lost_large_value() -> None:
    photo = Random(0).randbytes(3 << 20)
    with local_in_this_process("data", config=SMALL) as store:
        _, large, _ = (store.table("t").append("ann", value) for value in (b"before", photo, b"after"))
        # So that no block has a part together with meta rows.
        store.table("t").append_many([(f"u{number}", photo[number : number + 300]) for number in range(500)])
    (table,) = [one for one in Path("data").rglob("*.sst") if photo[1_500_000:1_500_040] in one.read_bytes()]
    flip(table, table.read_bytes().index(photo[1_500_000:1_500_040]))

    with local_in_this_process("data") as store:
        run("backup rest --from-survivors", status=1)  # which meets the damage
        with mock.patch.object(dependents, "repair_large_values", side_effect=Unavailable("a node is away")):
            said = run("repair --accept-loss", status=1)
        assert "NOT mended" in said and "a node is away" in said
        assert "is not mended" in run("repair --accept-loss --dry-run", status=1)

        assert f"owner 'ann' in table 't', timestamp {large.timestamp}" in run("repair --accept-loss")
        assert [item.value for item in store.table("t").iterate("ann")] == [b"after", b"before"]
        assert json.loads(run("repair --accept-loss --dry-run --json"))["unmended"] == []
        run("backup copies")
        run("backup copies --verify")


def test_aggregate_prints_a_line_for_each_period_whatever_the_names() -> None:
    with local_in_this_process("data", SMALL) as store:
        rows = [("2024-03-31T09:00Z", b'{"n": "0.10"}'), ("2024-03-31T10:00Z", b'{"n": 2}'), ("2024-04-02", b"x")]
        store.table("t").put_many([("a\\b\x1b", *row) for row in rows])
        line = "aggregate a\\b\x1b nobody --table t --every day --zone Europe/Berlin --field n"
        assert run(f"{line} --count-bad").splitlines() == [
            "owner\tstart\tcount\tn_count\tn_min\tn_max\tn_sum\tn_last\tn_bad",
            "a\\\\b\x1b\t2024-03-31T00:00:00+01:00\t2\t2\t0.10\t2\t2.10\t2\t0",
            "a\\\\b\x1b\t2024-04-02T00:00:00+02:00\t1\t0\t\t\t\t\t1",
            "2 periods",
        ]
        (period,) = json.loads(run(f"{line} --before 2024-04-01 --json"))["periods"]
        assert (period["start"], period["fields"]["n"]["sum"]) == (1_711_839_600_000_000, "2.10")
        assert "timestamp=1712016000000000" in run(line, status=1)
