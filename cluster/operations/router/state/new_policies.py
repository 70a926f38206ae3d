"""Refuses policies that are easy to misread, unless the store has them already.

The checks need the text as it was written, which only the process that reads it has: the Router gets seconds.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from ....errors import ConfigError, InvalidRequest, TimeTierError
from ....infra.folders.folder_identity import Refused
from ....model.config.model import Config
from ....model.config.tables import AGES, TableConfig, unclear_age
from ....model.config.yaml_file import ConfigDocument
from .file import read_state, state_path


def check_changes(changes: Mapping[str, Any]) -> None:
    """Raise InvalidRequest for an unclear age among the changes of one policy."""
    for key, given in changes.items():
        if advice := unclear_age(key, given):
            raise InvalidRequest(f"{key} = {given}: {advice}")


def check_sections(document: ConfigDocument, config: Config) -> None:
    """Raise ConfigError for the unclear policies of a valid configuration that its `data_dir` has not stored."""
    if any(_problems(document, config, None)) and (problems := list(_problems(document, config, _stored(config)))):
        raise ConfigError("\n".join(problems))


def _stored(config: Config) -> Config | None:
    try:
        return Config.of_running_cluster(read_state(state_path(config.data_dir)).config)
    except (OSError, Refused, TimeTierError):
        return None


def _sections(config: Config) -> dict[tuple[str, ...], TableConfig]:
    sections: dict[tuple[str, ...], TableConfig] = {("tables", name): one for name, one in config.tables.items()}
    if config.default_table is not None:
        sections[("default_table",)] = config.default_table
    return sections


def _has_default_retention(config: Config | None) -> bool:
    return config is not None and config.default_table is not None and config.default_table.retention is not None


def _problems(document: ConfigDocument, config: Config, stored: Config | None) -> Iterator[str]:
    former = {} if stored is None else _sections(stored)
    for place, section in _sections(config).items():
        for key in AGES:
            given = document.value((*place, key), None)
            if (advice := unclear_age(key, given)) and getattr(former.get(place), key, None) != getattr(section, key):
                yield f"{document.at((*place, key))}: {'.'.join((*place, key))} = {given}: {advice}"
        drops_retention = _has_default_retention(config) and "retention" not in section.model_fields_set
        if drops_retention and not (_has_default_retention(stored) and former.get(place) == section):
            yield (
                f"{document.at(place)}: {'.'.join(place)} has no retention, and a listed table does not get that of "
                "default_table: write one, or `retention: null` to keep everything"
            )
