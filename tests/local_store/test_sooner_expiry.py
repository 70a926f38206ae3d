"""A configuration that makes a table with data expire sooner is refused, or asked about."""

from __future__ import annotations

import json
import shlex
import sys

import pytest
import timetier
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.router.state.file import read_state, state_path
from timetier.cluster.operations.router.state.table_policies import without_stricter_policies
from timetier.jobs.command_line import commands
from timetier.jobs.commands import dev
from timetier.jobs.commands.common import run_command

pytestmark = pytest.mark.medium

KEPT = {"retention": None}
BASE = {"buckets": 64, "default_table": {"retention": "10y"}, "tables": {"ledger": KEPT, "empty": KEPT}}


@pytest.fixture
def folder(tmp_path, outside_ray):
    with timetier.local(tmp_path / "data", config=BASE) as store:
        store.table("ledger").put_many([("alice", "2001-01-15", b"opening"), ("alice", "2002-01-15", b"second")])
        store.table("unlisted").append("alice", b"new")
    return tmp_path / "data"


def kept(folder):
    state = read_state(state_path(folder))
    return state.config, state.tables


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"tables": {}}, r"ledger expire sooner \(retention = 10y\): about 2 items would expire"),
        ({"tables": {"ledger": KEPT | {"keep_last": 1}}}, r"\(keep_last = 1\): about 1 owner would lose"),
        ({"tables": {"ledger": KEPT | {"idle_after": "1d"}}}, r"\(idle_after = 1d\): no item is due yet"),
        ({"default_table": {"retention": "90d"}}, r"unlisted expire sooner \(retention = 90d\)"),
    ],
)
def test_a_program_is_refused_until_the_command_that_the_error_names_has_run(folder, change, said):
    config, before = BASE | {"erase_within": "3d"} | change, kept(folder)
    with pytest.raises(timetier.ConfigError, match=said) as raised:
        timetier.local(folder, config=config)
    assert kept(folder) == before
    with timetier.local(folder) as store:
        store.sink()
        assert store.table("ledger").count("alice") == 2
    assert run_command(commands, [*shlex.split(raised.value.message.split("`")[1])[1:], "--yes"]) == 0
    timetier.local(folder, config=config).close()


@pytest.mark.parametrize("more", [KEPT, {"retention": "10y"}])
def test_data_is_not_read_in_another_unit(folder, more):
    before = kept(folder)
    with pytest.raises(timetier.ConfigError, match="counts timestamps in us"):
        timetier.local(folder, config=BASE | {"tables": {"ledger": KEPT, "unlisted": {"timestamp_unit": "ns", **more}}})
    assert kept(folder) == before


def test_a_policy_that_was_set_is_guarded_when_an_edit_ends_it(folder):
    with timetier.local(folder, config=BASE | {"tables": {"ledger": KEPT, "unlisted": {"retention": "20y"}}}) as store:
        store.set_policy("unlisted", retention=None)
    with pytest.raises(timetier.ConfigError, match="unlisted expire sooner"):
        timetier.local(folder, config=BASE | {"tables": {"ledger": KEPT, "unlisted": {"retention": "30y"}}})


def test_tables_without_data_and_longer_limits_pass(folder):
    tables = {
        "ledger": KEPT | {"cold_after": "1d"},
        "empty": KEPT | {"keep_last": 1},
        "new": {"timestamp_unit": "s", "retention": "90d"},
        "exact": KEPT | {"timestamp_unit": "ns"},
    }
    with timetier.local(folder, config=BASE | {"tables": tables, "default_table": {"retention": "11y"}}) as store:
        assert (store.table("empty").policy.keep_last, store.table("new").policy.retention) == (1, 90 * 86_400)
        assert store.table("exact").policy.per_second == 10**9


def test_a_start_keeps_only_the_sections_whose_successors_are_stricter():
    old = Config.model_validate(
        {"default_table": {"retention": "90d"}, "tables": {"a": {"keep_last": 5}, "b": {"keep_last": 1}}}
    )
    new = Config.model_validate({"default_table": {"keep_last": 5}, "tables": {"b": {}}})
    started = without_stricter_policies((old, {}), new)
    assert (started.default_table, started.tables) == (old.default_table, {"a": old.tables["a"], "b": new.tables["b"]})


@pytest.mark.parametrize(
    ("answer", "options", "status"), [(None, [], 1), (False, [], 1), (True, [], 0), (None, ["--yes"], 0)]
)
def test_dev_counts_and_asks(folder, tmp_path, monkeypatch, capsys, answer, options, status):
    def end(*_):
        raise SystemExit(0)

    monkeypatch.setattr(dev, "_become_default", end)
    monkeypatch.setattr(sys.stdin, "isatty", lambda: answer is not None)
    monkeypatch.setattr("click.confirm", lambda *_, **__: answer)
    (file := tmp_path / "dev.yaml").write_text(json.dumps(BASE | {"tables": {}}))
    try:
        found = run_command(commands, ["dev", str(folder), "--port", "0", "--config", str(file), *options])
    except SystemExit as ended:
        found = int(ended.code or 0)
    assert (found, "about 2 items would expire" in capsys.readouterr().err) == (status, not options)
    assert ("ledger" in kept(folder)[0]) == bool(status)
