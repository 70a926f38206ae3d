"""A new policy says clearly when items go. One that a store has already keeps working."""

from __future__ import annotations

from datetime import timedelta

import pytest
import timetier
import yaml
from timetier.cluster.model.config.changes import to_yaml
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command
from timetier.local_store.config import local_config

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ({"tables": {"t": {"retention": "6m", "cold_after": "1m"}}}, "write 180d for months, or 360s"),
        ({"default_table": {"idle_after": 90}}, "90d for days or 90s"),
        ({"default_table": {"retention": "1y"}, "tables": {"t": {"cold_after": "7d"}}}, "tables.t has no retention"),
    ],
)
def test_it_is_refused_unless_the_store_has_it(tmp_path, keys, advice):
    with pytest.raises(timetier.ConfigError, match=advice):
        local_config(keys, tmp_path / "data")
    stored = Config.model_validate(keys | {"buckets": 64, "data_dir": tmp_path / "data"})
    shown = {key: one for key, one in yaml.safe_load(to_yaml(stored)).items() if key in keys}
    assert local_config(shown, tmp_path / "data").tables == stored.tables
    RouterState.open(tmp_path / "data", "timetier", stored, ray_session="0" * 16).store.folder.close()
    assert local_config(keys, tmp_path / "data").tables == stored.tables


def test_commands_and_calls_refuse_it_and_a_retention_needs_no_other_key(tmp_path, outside_ray, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)  # commands change it
    with timetier.local(tmp_path / "data", config={"buckets": 64, "tables": {"t": {"retention": "30d"}}}) as store:
        assert store.table("t").policy.cold_after == 15 * 86_400 * 10**6
        with pytest.raises(timetier.InvalidRequest, match="write a unit"):
            store.set_policy("t", idle_after=90)
        store.set_policy("t", idle_after=timedelta(days=90))
        assert run_command(commands, ["tables", "set", "u", "--retention", "6m", "--data-dir", str(store.folder)]) == 1
        assert "m means minutes" in capsys.readouterr().err
