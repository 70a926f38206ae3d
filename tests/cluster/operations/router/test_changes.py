"""The Router's record of a replaced configuration, and of a rotation of the secret."""

from __future__ import annotations

from pathlib import Path

import pytest
from timetier.cluster.infra.folders.folder_identity import Refused
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.router.state.changes import ANNOUNCED, AT_REST, SWITCHED
from timetier.cluster.operations.router.state.router_state import RouterState


def config(folder: Path, **values: object) -> Config:
    return Config.model_validate({"namespace": "ns", "data_dir": folder, "buckets": 64, **values})


def test_each_step_of_a_rotation_is_taken_once_and_survives_a_crash(tmp_path: Path) -> None:
    first = RouterState.open(tmp_path, "ns", config(tmp_path)).topology()
    seen = []
    for step in (AT_REST, ANNOUNCED, SWITCHED):
        for _ in range(2):
            RouterState.open(tmp_path, "ns", None).settings.rotate_secret(step)
        found = RouterState.open(tmp_path, "ns", None).topology()
        assert found.digest_seed == first.digest_seed
        seen.append((found.secret, found.other_secret))
    old, new = seen[0]
    assert first.secret == old != new
    assert seen == [(old, new), (new, old), (new, "")]


def test_a_new_ray_session_ends_a_rotation_and_both_its_secrets(tmp_path: Path) -> None:
    state = RouterState.open(tmp_path, "ns", config(tmp_path), (), "one")
    state.settings.rotate_secret(AT_REST)
    before, after = state.topology(), RouterState.open(tmp_path, "ns", None, (), "two").topology()
    assert not {after.secret, after.other_secret} & {before.secret, before.other_secret}


def test_undo_leads_to_the_last_configuration_that_all_nodes_ran(tmp_path: Path) -> None:
    good = config(tmp_path)
    state = RouterState.open(tmp_path, "ns", good)
    state.settings.replace_config(config(tmp_path, erase_within=10), [], is_proven=True)
    state.settings.replace_config(config(tmp_path, erase_within=20), [], is_proven=False)
    assert state.settings.changes.former_config == good.to_json()
    assert Config.from_json(state.topology().config).erase_within == 20
    assert RouterState.open(tmp_path, "ns", config(tmp_path, erase_within=30)).settings.changes.former_config == ""


def test_a_refusal_at_the_start_names_the_key(tmp_path: Path) -> None:
    RouterState.open(tmp_path, "ns", config(tmp_path))
    with pytest.raises(Refused, match=r"storage\.replicas=1"):
        RouterState.open(tmp_path, "ns", config(tmp_path, storage={"replicas": 1}))
