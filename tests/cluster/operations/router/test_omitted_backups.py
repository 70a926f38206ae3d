"""A configuration ends the scheduled backups only if it says so."""

from __future__ import annotations

import pytest
from timetier.cluster.errors import ConfigError
from timetier.cluster.model.config.model import Config
from timetier.cluster.operations.router.state.changes import successor
from timetier.cluster.operations.router.state.router_state import RouterState


def config(folder, **sections):
    return Config.model_validate({"data_dir": folder, "buckets": 64, **sections})


def as_up_sends_it(given):
    return Config.from_json(given.to_json(as_given=True))


@pytest.mark.parametrize("sections", [{}, {"backup": {"keep": 3}}])
def test_a_file_that_omits_the_folder_of_the_backups_is_refused(tmp_path, sections):
    state = RouterState.open(tmp_path, "ns", config(tmp_path, backup={"uri": "/backups"}))
    before, given = state.config, config(tmp_path, **sections)
    with pytest.raises(ConfigError, match=r"has no backup\.uri"):
        successor(given, before)  # as `restart --config` does
    with pytest.raises(ConfigError, match=r"has no backup\.uri"):
        state.settings.start_with(as_up_sends_it(given), [])
    assert RouterState.open(tmp_path, "ns", None).config == before


def test_null_ends_the_backups_and_can_be_omitted_from_then_on(tmp_path):
    state = RouterState.open(tmp_path, "ns", config(tmp_path, backup={"uri": "/backups"}))
    for given in (config(tmp_path, backup={"uri": None}), config(tmp_path)):
        state.settings.start_with(as_up_sends_it(given), [])
        assert state.config.backup.uri is None
