"""Policies that are set while the cluster runs: kept over restarts, until the configuration file says otherwise."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from timetier.cluster.errors import InvalidRequest
from timetier.cluster.infra.folders.folder_identity import Refused
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.operations.router.state.table_policies import (
    PolicyOverride,
    apply_to,
    changes_after_drop,
    surviving_overrides,
)

DAY = 86_400_000_000


def config_in(folder: Path, **tables: dict[str, Any]) -> Config:
    loaded = json.loads(load_config(None, data_dir=folder).to_json())
    return Config.model_validate({**loaded, "namespace": "ns", "tables": tables})


def open_state(folder: Path, config: Config | None = None) -> RouterState:
    return RouterState.open(folder, "ns", config)


def days(state: RouterState, table: str) -> tuple[int, int]:
    policy = state.topology().policy(table)
    assert policy is not None
    return policy.cold_after // DAY, policy.retention // DAY


def test_a_set_policy_stays_until_its_section_in_the_file_is_edited(tmp_path: Path) -> None:
    file = config_in(tmp_path, moments={"retention": "100d"})
    state = open_state(tmp_path, file)
    assert days(state, "moments") == (30, 100)
    epoch = state.epoch
    assert state.tables.set_table("moments", {"retention": "365d"})
    assert state.tables.set_table("other", {"retention": "90d", "cold_after": "10d"})
    assert not state.tables.set_table("other", {"retention": 90 * 86_400.0})
    assert state.epoch == epoch + 2
    for config in (None, file, config_in(tmp_path, moments={"retention": "100d"}, further={"retention": "50d"})):
        state = open_state(tmp_path, config)
        assert days(state, "moments") == (30, 365)
        assert days(state, "other") == (10, 90)
    state = open_state(tmp_path, config_in(tmp_path, moments={"retention": "200d"}))
    assert days(state, "moments") == (30, 200)
    assert days(state, "other") == (10, 90)
    assert list(state.tables.overrides) == ["other"]
    assert open_state(tmp_path).topology() == state.topology()


def test_a_policy_can_follow_the_configuration_again(tmp_path: Path) -> None:
    state = open_state(tmp_path, config_in(tmp_path, moments={"retention": "100d"}))
    before = state.topology().tables
    state.tables.set_table("moments", {"retention": None})
    assert days(state, "moments") == (30, 0)
    state.tables.set_table("moments", {"retention": "100d"})
    assert state.tables.overrides == {}
    state.tables.set_table("moments", {"cold_after": "1d"})
    assert state.tables.set_table("moments", None)
    assert not state.tables.set_table("moments", None)
    assert state.topology().tables == before


def test_what_can_t_be_is_refused_and_changes_nothing(tmp_path: Path) -> None:
    state = open_state(tmp_path, config_in(tmp_path, moments={"retention": "100d"}))
    before = state.topology()
    for changes, reason in (
        ({"retention": "20d", "cold_after": "25d"}, "not longer than cold_after"),
        ({"retention": "soon"}, "retention: this is not a duration"),
        ({"retain": "20d"}, "retain: "),
        ({"window": "1m"}, "window: "),
        ({"timestamp_unit": "ns"}, "counts timestamps in us: that can't change"),
    ):
        with pytest.raises(InvalidRequest, match=reason):
            state.tables.set_table("moments", changes)
    with pytest.raises(InvalidRequest, match="is not a table name"):
        state.tables.set_table("_internal", {"retention": "100d"})
    assert state.topology() == before
    state.tables.set_table("fresh", {"timestamp_unit": "ns"}, is_empty=True)
    assert state.topology().tables["fresh"].per_second == 1_000_000_000


def test_a_dropped_table_follows_the_configuration_but_keeps_the_unit_of_its_horizon(tmp_path: Path) -> None:
    state = open_state(tmp_path, config_in(tmp_path))
    for name, unit, keep_unit in [("a", "ns", False), ("b", "us", True), ("c", "ns", True)]:
        state.tables.set_table(name, {"retention": "90d", "timestamp_unit": unit}, is_empty=True)
        changes = changes_after_drop(state.config, state.tables.overrides, name, keep_unit=keep_unit)
        state.tables.set_table(name, changes, is_empty=True)
    ((name, policy),) = state.topology().tables.items()
    assert (name, policy.per_second, policy.retention) == ("c", 1_000_000_000, 0)


def test_idle_after_is_set_and_policies_that_were_kept_without_it_load(tmp_path: Path) -> None:
    state = open_state(tmp_path, config_in(tmp_path, moments={"idle_after": "10d"}))
    assert state.topology().tables["moments"].idle_after == 10 * DAY
    with pytest.raises(InvalidRequest, match="at least 1s"):
        state.tables.set_table("moments", {"idle_after": 0})
    config = config_in(tmp_path, moments={"retention": "100d"})
    kept = {"moments": PolicyOverride({"retention": 200 * 86_400.0}, {"retention": 100 * 86_400.0})}
    assert surviving_overrides(kept, config) == kept
    policy = apply_to(state.topology(), kept).tables["moments"]
    assert (policy.retention, policy.idle_after) == (200 * DAY, 0)


def test_undo_brings_back_the_policies_that_the_restart_has_ended_and_keeps_later_ones(tmp_path: Path) -> None:
    file = config_in(tmp_path, a={"retention": "400d"}, b={"retention": "400d"}, c={"retention": "400d"})
    state = open_state(tmp_path, file)
    for name in "ab":
        state.tables.set_table(name, {"retention": "900d"})
    shown = config_in(tmp_path, a={"retention": "900d"}, b={"retention": "900d"}, c={"retention": "500d"})
    state.settings.replace_config(shown, [], is_proven=True)
    assert state.tables.overrides == {}
    state.settings.replace_config(shown.model_copy(update={"erase_within": 10.0}), [], is_proven=False)
    for name in "bc":
        state.tables.set_table(name, {"retention": "1000d"})
    state = RouterState.open(tmp_path, "ns", None, (), "another Ray")
    state.settings.replace_config(
        Config.from_json(state.settings.changes.former_config), [], is_proven=False, is_undo=True
    )
    assert [days(state, name)[1] for name in "abc"] == [900, 1000, 1000]
    state = open_state(tmp_path, file.model_copy(update={"erase_within": 20.0}))
    assert [days(state, name)[1] for name in "abc"] == [900, 1000, 1000]


def with_default(config: Config, unit: str) -> Config:
    return Config.model_validate({**json.loads(config.to_json()), "default_table": {"timestamp_unit": unit}})


MS = {"timestamp_unit": "ms"}


@pytest.mark.parametrize(
    ("tables", "default", "key"),
    [
        ({"a": {"timestamp_unit": "ns"}}, "s", "tables.a.timestamp_unit=ns"),
        ({"a": {}}, "s", "tables.a.timestamp_unit=us"),
        ({}, "s", "default_table.timestamp_unit=s"),
        ({"a": MS}, "us", "default_table.timestamp_unit=us"),
        ({"a": MS, "b": {"retention": "90d"}}, "s", "tables.b.timestamp_unit=us"),
        ({"a": MS, "set": {}}, "s", "tables.set.timestamp_unit=us"),
    ],
)
def test_a_configuration_changes_only_the_units_of_empty_tables(
    tmp_path: Path, tables: dict[str, Any], default: str, key: str
) -> None:
    state = open_state(tmp_path, with_default(config_in(tmp_path, a=MS), "s"))
    state.tables.set_table("set", MS, is_empty=True)
    before, edited = state.topology(), with_default(config_in(tmp_path, **tables), default)
    with pytest.raises(Refused, match=key):
        open_state(tmp_path, edited)
    assert state.settings.changes_units(edited, is_undo=False)
    with pytest.raises(Refused, match=key):
        state.settings.replace_config(edited, [], is_proven=True, written={"a", "b", "set"})
    assert state.topology() == open_state(tmp_path).topology() == before
    state.settings.replace_config(edited, [], is_proven=True, written=set())
    assert state.config == edited


def test_a_new_table_has_its_own_unit_and_a_corrected_one_may_be_written_down(tmp_path: Path) -> None:
    state = open_state(tmp_path, with_default(config_in(tmp_path, a={}), "us"))
    state.tables.set_table("a", MS, is_empty=True)
    with pytest.raises(InvalidRequest, match="counts timestamps in ms: that can't change"):
        state.tables.set_table("a", None)
    edited = with_default(config_in(tmp_path, a=MS, new={"timestamp_unit": "ns", "retention": "90d"}), "us")
    tables = open_state(tmp_path, edited).topology().tables
    assert (tables["a"].per_second, tables["new"].per_second) == (1_000, 1_000_000_000)
