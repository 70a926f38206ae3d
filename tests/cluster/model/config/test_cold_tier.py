"""The keys of a cold tier in an object store."""

from __future__ import annotations

from pathlib import Path

import pytest
from timetier.cluster.errors import ConfigError
from timetier.cluster.model.config.changes import check_while_running, to_yaml
from timetier.cluster.model.config.model import Config, load_config
from timetier.cluster.model.placement.cold_placement import ObjectPrefix


def loaded(folder: Path, text: str) -> Config:
    file = folder / "cluster.yaml"
    file.write_text(text)
    return load_config(file)


@pytest.mark.parametrize("url", ["s3://bucket", "s3://my.bucket/a/b=1", "gs://bucket/t", "az://container/t"])
def test_a_prefix_has_one_form(url: str, tmp_path: Path) -> None:
    config = loaded(tmp_path, f"cold: {{url: '{url}/', endpoint: 'http://[::1]:9000/', region: eu-west-1}}")
    assert config.cold.prefix == ObjectPrefix(url, "http://[::1]:9000", "eu-west-1")
    assert loaded(tmp_path, to_yaml(config)).cold == config.cold


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("url", "s3://KEY:hush@bucket/t"),
        ("url", "s3://KEY:hush/hush@bucket"),
        ("url", "s3://KEY:hush"),
        ("url", "KEY:hush@bucket"),
        ("url", "az://container/t?sig=hush"),
        ("url", "s3://bucket/t#hush"),
        ("url", "s3://bucket/../hush"),
        ("url", "s3://bucket//hush"),
        ("url", "file:///hush"),
        ("url", ""),
        ("endpoint", "https://KEY:hush@host"),
        ("endpoint", "hush:9000"),
        ("secret_access_key", "hush"),
        ("access-key", "hush"),
        ("sas", "hush"),
        ("auth", {"secret_access_key": "hush"}),
    ],
)
def test_a_bad_value_is_refused_and_not_repeated(key: str, value: object, tmp_path: Path) -> None:
    values = {"url": "s3://bucket", key: value}
    with pytest.raises(ConfigError, match=rf"cluster\.yaml:1: cold\.{key} = \*\*\*: ") as raised:
        loaded(tmp_path, f"cold: {values}")
    assert "hush" not in raised.value.message


def test_a_server_needs_a_url(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r":2: cold\.endpoint is that of an object store, but there is no cold\.url"):
        loaded(tmp_path, "cold:\n  endpoint: http://127.0.0.1:1")


def test_keys_of_disks_are_kept_for_a_move_and_named(tmp_path: Path) -> None:
    keys = "disks: 2, rejoin: true, scrub_every: 1d, block_cache_mb: 1"
    assert loaded(tmp_path, f"cold: {{{keys}}}").cold.unused_keys() == []
    unused = loaded(tmp_path, f"cold: {{url: 's3://b', {keys}}}").cold.unused_keys()
    assert unused == ["cold.disks", "cold.rejoin", "cold.scrub_every"]


def test_a_restart_accepts_the_url_before_a_move_and_after_it_and_no_other() -> None:
    moved, third = (Config.model_validate({"cold": {"url": url}}) for url in ("s3://b/moved", "s3://b/third"))
    check_while_running(Config(), Config(), moved)
    check_while_running(moved, Config(), moved)
    for wanted, configured in ((third, Config()), (Config(), moved)):
        with pytest.raises(ConfigError, match=r'cold\.url = .*runs with "s3://b/moved".*scale --cold-url'):
            check_while_running(wanted, configured, moved)
