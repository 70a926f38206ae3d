"""Which releases work together, and what gates hold back."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from timetier import ConfigError, InvalidRequest
from timetier.cluster.base.status.actors import ReleaseInfo
from timetier.cluster.infra.folders import folder_identity as identity
from timetier.cluster.infra.folders.folder_identity import Refused, open_identity
from timetier.cluster.model.config.fields import closed_keys, gated_key
from timetier.cluster.model.config.model import Config, StorageConfig
from timetier.cluster.model.gates import Gate, GatedFormat
from timetier.cluster.operations.router.state import router_state, settings
from timetier.cluster.operations.router.state.router_state import RouterState
from timetier.cluster.version import CLUSTER_VERSION, OLDEST_CLUSTER_VERSION, check_version

OWN, NEXT = CLUSTER_VERSION, CLUSTER_VERSION + 1


class NextStorage(StorageConfig):
    motto: str = gated_key(Gate(NEXT), default="")


class NextConfig(Config):
    storage: NextStorage = NextStorage()


@pytest.mark.parametrize(
    ("newest", "in_force", "admitted"),
    [
        (None, None, ""),
        (OWN - 2, OWN - 2, ""),
        (OWN - 1, OWN - 2, ""),
        (OWN - 1, OWN - 1, "client command"),
        (OWN, None, "client command"),
        (NEXT, OWN, "client command"),
        (NEXT, NEXT, "client"),
        (NEXT + 1, NEXT, ""),
    ],
)
@pytest.mark.parametrize("who", ["client", "command"])
def test_only_neighbours_work_together(newest, in_force, admitted, who):
    hello: ReleaseInfo = {"version": "9.9", "newest_cluster_version": newest, "cluster_version": in_force}
    if who in admitted:
        check_version(hello, is_client=who == "client")
    else:
        with pytest.raises(ConfigError, match=r"runs timetier 9\.9"):
            check_version(hello, is_client=who == "client")


def test_the_previous_release_is_told_to_finish_its_last_upgrade():
    with pytest.raises(ConfigError, match=r"run `timetier upgrade --finish` with timetier 9\.9 first"):
        check_version({"version": "9.9", "newest_cluster_version": OWN - 1, "cluster_version": OWN - 2})


def test_a_release_runs_two_cluster_versions_and_has_no_gate_up_to_the_oldest():
    sources = "".join(path.read_text() for path in Path(__file__).parents[2].joinpath("cluster").rglob("*.py"))
    assert OLDEST_CLUSTER_VERSION == OWN - 1
    assert set(re.findall(r"\bGate\((\d+)\)", sources)) <= {str(OWN)}


@pytest.mark.parametrize("stored", [1, 5, 6, OLDEST_CLUSTER_VERSION, OWN])
def test_only_a_version_below_the_oldest_is_raised_at_a_start(tmp_path, stored):
    state = RouterState.open(tmp_path, "timetier", Config(data_dir=tmp_path))
    state.store.data.cluster_version = stored
    assert state.settings.leave_old_cluster_version() == (stored if stored < OLDEST_CLUSTER_VERSION else None)
    assert state.topology().cluster_version == max(stored, OLDEST_CLUSTER_VERSION)


def test_a_new_key_is_stored_only_when_it_is_set_and_clients_ignore_it():
    with_motto = NextConfig(storage=NextStorage(motto="on"))
    assert NextConfig().to_json() == Config().to_json()
    assert list(closed_keys(NextConfig(), OWN)) == list(closed_keys(with_motto, NEXT)) == []
    assert Config.of_running_cluster(with_motto.to_json()).to_json() == Config().to_json()
    with pytest.raises(ConfigError, match="motto"):
        Config.from_json(with_motto.to_json())


def test_the_router_takes_a_new_key_only_after_the_finish_and_then_refuses_the_earlier_release(tmp_path, monkeypatch):
    with pytest.raises(InvalidRequest, match="run `timetier upgrade` first"):
        RouterState.open(tmp_path, "timetier", Config(data_dir=tmp_path)).settings.raise_cluster_version(NEXT)
    with_motto = NextConfig(data_dir=tmp_path, storage=NextStorage(motto="on"))
    for module in (router_state, settings):
        monkeypatch.setattr(module, "CLUSTER_VERSION", NEXT)
    state = RouterState.open(tmp_path, "timetier", None, ray_session="another")
    assert state.topology().cluster_version == OWN, "a start of the later release finishes nothing"
    with pytest.raises(InvalidRequest, match=r"storage\.motto: .*`timetier upgrade --finish`"):
        state.settings.replace_config(with_motto, [], is_proven=True)

    epoch = state.epoch
    for version in (NEXT, NEXT, OWN):
        state.settings.raise_cluster_version(version)
    assert (state.topology().cluster_version, state.epoch) == (NEXT, epoch + 1)
    state.settings.replace_config(with_motto, [], is_proven=True)
    monkeypatch.undo()
    with pytest.raises(Refused, match="use a newer TimeTier"):
        RouterState.open(tmp_path, "timetier", None)


def test_a_folder_keeps_its_format_until_the_finish(tmp_path, monkeypatch):
    def format_after_a_boot(cluster_version):
        opened = open_identity(tmp_path, "cluster", "storage-0-0", may_format=True)
        opened.raise_format(cluster_version)
        opened.close()
        return json.loads((tmp_path / identity.IDENTITY_FILE).read_text())["format"]

    own = identity.FORMATS.newest
    monkeypatch.setattr(identity, "FORMATS", GatedFormat({**identity.FORMATS.numbers, NEXT: own + 1}))
    assert [format_after_a_boot(version) for version in (OWN, OWN, NEXT, OWN)] == [own, own, own + 1, own + 1]
    monkeypatch.undo()
    with pytest.raises(Refused, match="use a newer TimeTier"):
        format_after_a_boot(OWN)
