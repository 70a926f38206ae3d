"""Configurations are compared by key, and written as YAML that is read back unchanged."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from timetier.cluster.errors import ConfigError
from timetier.cluster.model.config.changes import changed_keys, check_while_running, fingerprint, fingerprints, to_yaml
from timetier.cluster.model.config.model import LOCAL_CONFIG, Config, load_config

ODD = {
    "sink": {"cron": "30 3 * * *", "orphan_grace": 1.5},
    "cache": {"nodes": {"min": 1, "max": 3}},
    "prices": {"currency": "€ \x1b: no", "cold_gb_month": 1e-05},
    "tables": {"2024-01-01": {"retention": "4y"}, "1": {}},
}


@pytest.mark.parametrize("name", ["local.yaml", "production.yaml", "three-zones.yaml", None])
def test_the_yaml_is_read_back_unchanged(name: str | None, tmp_path: Path) -> None:
    config = Config.model_validate(ODD) if name is None else load_config(LOCAL_CONFIG.with_name(name))
    file = tmp_path / "shown.yaml"
    file.write_text(to_yaml(config), "utf-8")
    assert load_config(file).to_json() == config.to_json()


def test_durations_have_units() -> None:
    text = to_yaml(Config.model_validate(ODD))
    assert "erase_within: 7d\n" in text
    assert "retention: 4y\n" in text


def test_nodes_need_no_restart_for_policies() -> None:
    plain, with_table = Config(), Config.model_validate({"tables": {"t": {}}})
    assert "tables.t.cold_after" in changed_keys(plain, with_table)
    assert fingerprint(plain) == fingerprint(with_table) != fingerprint(Config.model_validate(ODD))


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"buckets": 512}, "buckets = 512, but the cluster runs with 1024"),
        ({"storage": {"replicas": 1}}, "storage.replicas = 1"),
        ({"cold": {"groups": 2}}, "cold.groups = 2.*--cold-groups"),
        ({"zones": {"names": ["a", "b", "c"]}}, 'zones.label = "zone"'),
        ({"network": {"tls_cert": "a", "tls_key": "b", "tls_ca": "c"}}, "network.tls_cert"),
    ],
)
def test_a_change_that_a_restart_cannot_apply_names_its_key(change: dict[str, Any], key: str) -> None:
    with pytest.raises(ConfigError, match=key):
        check_while_running(Config.model_validate(change), Config(), Config())


def test_the_number_of_groups_may_be_the_configured_or_the_scaled_one() -> None:
    two, three = (Config.model_validate({"storage": {"groups": count}}) for count in (2, 3))
    check_while_running(Config(), Config(), two)
    check_while_running(two, Config(), two)
    with pytest.raises(ConfigError, match="= 3, but the cluster runs with 2"):
        check_while_running(three, Config(), two)


def test_nodes_report_the_fingerprint_of_the_previous_release_until_the_finish_and_commands_know_both() -> None:
    config = Config.from_json('{"data_dir": "/data"}')
    assert fingerprint(config, 7) == "12e88ed50433" != fingerprint(config, 8)
    assert fingerprints(config) == {fingerprint(config, 7), fingerprint(config, 8)}


@pytest.mark.parametrize(
    ("former", "present", "name"),
    [
        ({"sink": {"rest": 2.0, "file_mb": 8}}, {"sink": {"file_mb": 8}}, "sink.rest"),
        ({"backup": {"uri": "gs://b/p?project_id=a"}}, {"backup": {"uri": "gs://b/p"}}, "project_id"),
        (
            {"backup": {"uri": "s3://K:hush@b?allow_bucket_creation=true&region=r"}},
            {"backup": {"uri": "s3://K:hush@b?region=r"}},
            "allow_bucket_creation",
        ),
    ],
)
def test_what_was_ignored_is_dropped_from_a_stored_configuration_and_refused_in_a_file(former, present, name, tmp_path):
    stored = json.dumps(former | {"data_dir": "/data"})
    for read in (Config.from_json, Config.of_running_cluster):
        assert read(stored) == Config.model_validate(present | {"data_dir": "/data"})
    (file := tmp_path / "cluster.yaml").write_text(json.dumps(former))
    with pytest.raises(ConfigError, match=name) as refused:
        load_config(file)
    assert "hush" not in refused.value.message
