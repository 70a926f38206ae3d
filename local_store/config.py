"""The configuration of a local store: that of a cluster, with one node in each tier and smaller budgets."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from functools import reduce
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ..cluster.api.connection.local_stores import NAMESPACE
from ..cluster.base.support.helper_process import working_folder
from ..cluster.errors import ConfigError, InvalidRequest
from ..cluster.infra.folders.folder_identity import Refused
from ..cluster.model.config.model import Config, DashboardConfig, NetworkConfig
from ..cluster.model.config.yaml_file import ConfigDocument, describe_errors, read_document
from ..cluster.operations.router.state.new_policies import check_sections

ConfigLike = Mapping[str, Any] | str | os.PathLike[str]

_DEFAULTS: dict[str, dict[str, Any]] = {
    "storage": {
        "replicas": 1,
        "engine_cache_mb": 16,
        "engine_write_buffer_mb": 16,
        "timelines_in_memory": 20_000,
        "version_cache_mb": 1,
    },
    "cache": {"budget_mb": 32, "block_cache_mb": 16},
    "cold": {"replicas": 1, "read_threads": 2},
    "default_table": {},
}
_FIXED: dict[str, object] = {
    "namespace": NAMESPACE,
    "zones": None,
    "storage.groups": 1,
    "storage.replicas": 1,
    "cache.nodes": 1,
    "cache.disk_dir": None,
    "cold.groups": 1,
    "cold.replicas": 1,
    "cold.url": None,
    "cold.disk_dirs": None,
    "backup.uri": None,
    "network.tls_cert": None,
    "gateway.count": 1,
}


def local_config(given: ConfigLike, folder: Path) -> Config:
    """Return the configuration with the keys of a mapping or a YAML file. Raises ConfigError, InvalidRequest."""
    if isinstance(given, Mapping):
        document = ConfigDocument("config", dict(given), folder=working_folder() or Path("/"))
    elif isinstance(given, str | os.PathLike):
        document = read_document(Path(given))
    else:
        raise InvalidRequest(f"config is a {type(given).__name__}: pass a dict, or the path of a YAML file")
    values: dict[str, Any] = _DEFAULTS | document.values | {"data_dir": folder}
    for section, keys in _DEFAULTS.items():
        if isinstance(values[section], Mapping):
            values[section] = keys | dict(values[section])
    try:
        config = Config.model_validate(values, context={"folder": document.folder})
    except ValidationError as error:
        raise ConfigError(describe_errors(document, Config, error)) from None
    for key, fixed in _FIXED.items():
        if reduce(getattr, key.split("."), config) != fixed:
            place = document.at(tuple(key.split(".")))
            raise ConfigError(f"{place}: {key} is for a cluster: leave it out, or start one with `timetier up`")
    check_sections(document, config)
    # It has no dashboard, and its nodes have only Unix sockets.
    network = config.network.model_copy(update={"tcp_host": NetworkConfig().tcp_host})
    return config.model_copy(update={"network": network, "dashboard": DashboardConfig()})


@contextlib.contextmanager
def explained_errors(folder: object) -> Iterator[None]:
    """Raise ConfigError in place of the errors of a folder that can't be used."""
    try:
        yield
    except Refused as error:
        raise ConfigError(error.message) from None
    except OSError as error:
        raise ConfigError(f"a local store can't use {error.filename or folder}: {error.strerror or error}") from None
