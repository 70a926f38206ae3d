"""Nodes and the dashboard speak no plain text beyond loopback, unless they are told to, or always have."""

from __future__ import annotations

import pytest
from timetier.cluster.errors import ConfigError
from timetier.cluster.model.config.changes import check_plain_text
from timetier.cluster.model.config.model import LOCAL_CONFIG, Config, load_config
from timetier.cluster.operations.router.state.router_state import RouterState

FILES = {"tls_cert": "/a.pem", "tls_key": "/a.key"}
LISTENERS = pytest.mark.parametrize(
    ("section", "wide", "permission", "tls"),
    [
        ("network", {"tcp_host": "auto"}, "allow_plain_tcp", FILES | {"tls_ca": "/ca.pem"}),
        ("network", {"tcp_host": "10.0.0.1"}, "allow_plain_tcp", FILES | {"tls_ca": "/ca.pem"}),
        ("dashboard", {"host": "0.0.0.0"}, "allow_plain_http", FILES),
    ],
)


def config(folder, **values):
    return Config.model_validate({"namespace": "ns", "data_dir": folder, "buckets": 64, **values})


@LISTENERS
def test_a_new_cluster_needs_tls_or_the_permission(tmp_path, section, wide, permission, tls):
    refused = config(tmp_path, **{section: wide})
    with pytest.raises(ConfigError, match=f"{section}: .* not loopback.*{permission} = true"):
        RouterState.open(tmp_path, "ns", refused)
    assert not list(tmp_path.iterdir())
    accepted: list[dict[str, object]] = [{}, wide | {permission: True}, wide | tls]
    for more in accepted:
        state = RouterState.open(tmp_path, "ns", config(tmp_path, **{section: more}))
        before = state.config
        with pytest.raises(ConfigError, match=permission):
            state.settings.replace_config(refused, [], is_proven=True)
        with pytest.raises(ConfigError, match=permission):
            state.settings.start_with(refused, [])
        assert RouterState.open(tmp_path, "ns", None).config == before


@LISTENERS
def test_a_cluster_from_before_the_rule_stays_as_it_is(tmp_path, section, wide, permission, tls):
    former, store = config(tmp_path, **{section: wide}), RouterState.open(tmp_path, "ns", config(tmp_path)).store
    store.data.config, store.data.cluster_version = former.to_json(), 6
    store.save()
    for given in (None, former, config(tmp_path, **{section: wide | {permission: True}})):
        state = RouterState.open(tmp_path, "ns", given)
        assert state.store.data.config == former.to_json() and permission not in state.config.for_nodes()
    state.settings.replace_config(config(tmp_path, erase_within=10, **{section: wide}), [], is_proven=True)
    state.settings.replace_config(config(tmp_path), [], is_proven=True)
    state.settings.replace_config(former, [], is_proven=False, is_undo=True)
    assert state.config == former


@pytest.mark.parametrize("name", ["local", "container", "production", "three-zones"])
def test_the_shipped_configurations_need_no_permission(name):
    shipped = load_config(LOCAL_CONFIG.with_name(f"{name}.yaml"))
    check_plain_text(shipped, None)
    assert not (shipped.network.allow_plain_tcp or shipped.dashboard.allow_plain_http)
