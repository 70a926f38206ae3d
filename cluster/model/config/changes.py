"""Compares configurations, and writes one as YAML. *Pure*."""

from __future__ import annotations

import json
from collections.abc import Iterator
from hashlib import blake2b
from typing import Any, get_args

import yaml
from pydantic import BaseModel

from ...base.support.durations import parse_duration
from ...errors import ConfigError
from ...version import CLUSTER_VERSION, OLDEST_CLUSTER_VERSION
from ..gates import Gate
from .model import Config
from .plain_text import Listener
from .tables import AGES

PLAIN_FINGERPRINTS = Gate(8)  # that of 0.9 includes the former key `sink.rest`

_NAMED_KEYS = 8  # in one message
_NEW_CLUSTER = "it is fixed when a cluster is created: keep it, or restore a backup into a new cluster"
_OUTAGE = "keep it, or run `timetier down`, then `timetier up --config`"
_PERMISSIONS = {"network": "allow_plain_tcp", "dashboard": "allow_plain_http"}
_FIXED = {
    "namespace": _NEW_CLUSTER,
    "data_dir": "keep it, or run `timetier down`, move the folder, and run `timetier up`",
    "buckets": _NEW_CLUSTER,
    "storage.replicas": _NEW_CLUSTER,
    "cold.replicas": _NEW_CLUSTER,
    "cold.disks": _NEW_CLUSTER,
    "storage.groups": "keep it, and change it with `timetier scale --storage-groups`",
    "cold.groups": "keep it, and change it with `timetier scale --cold-groups`",
    "cold.url": "keep it, and move the cold tier with `timetier scale --cold-url` or `--cold-disks`",
    "zones.label": f"Ray restarts a node with the labels of its first start: {_OUTAGE}",
    "zones.host_label": f"Ray restarts a node with the labels of its first start: {_OUTAGE}",
}


def fingerprint(config: Config, cluster_version: int = CLUSTER_VERSION) -> str:
    """Return a short name for what nodes take from a configuration, as they report it at that cluster version."""
    text = config.for_nodes()
    if not PLAIN_FINGERPRINTS.is_open(cluster_version):
        text = text.replace(',"storage_mb_per_s":', ',"rest":0.0,"storage_mb_per_s":')
    return blake2b(text.encode(), digest_size=6).hexdigest()


def fingerprints(config: Config) -> set[str]:
    """Return all that a node with this configuration may report."""
    return {fingerprint(config, OLDEST_CLUSTER_VERSION), fingerprint(config)}


def changed_keys(old: Config, new: Config) -> list[str]:
    """Return the dotted keys whose values differ."""
    before, after = _values(old), _values(new)
    return [key for key in before | after if before.get(key) != after.get(key)]


def name_keys(keys: list[str]) -> str:
    """List keys for a message."""
    more = len(keys) - _NAMED_KEYS
    return ", ".join(keys[:_NAMED_KEYS]) + (f" and {more} more" if more > 0 else "")


def check_while_running(new: Config, configured: Config, running: Config) -> None:
    """Raise ConfigError, with each key, if a rolling restart can't apply `new`.

    `running`: `configured` with what `timetier scale` has set; either value is accepted.
    """
    wanted, known, present = _values(new), _values(configured), _values(running)
    if running.cold.url is not None:
        known["cold.disks"] = new.cold.disks  # for a later move to disks; the Router knows whether any is still in use
    problems = [
        f"{key} = {json.dumps(wanted.get(key))}, but the cluster runs with {json.dumps(present.get(key))}: {remedy}"
        for key, remedy in _FIXED.items()
        if wanted.get(key) not in (known.get(key), present.get(key))
    ]
    if (new.network.tls_cert is None) != (running.network.tls_cert is None):
        problems.append(f"network.tls_cert: nodes with and without TLS can't reach each other: {_OUTAGE}")
    if problems:
        raise ConfigError("; ".join(problems))


def check_plain_text(new: Config, kept: Config | None) -> None:
    """Raise ConfigError if the nodes or the dashboard begin to break the rule of `plain_text.py`.

    `kept`: the cluster's configuration until now; None for a new cluster.
    """
    problems = [
        f"{name}: {problem}"
        for name in _PERMISSIONS
        if (problem := _plain_text_problem(new, name)) and not (kept and _plain_text_problem(kept, name))
    ]
    if problems:
        raise ConfigError("; ".join(problems))


def without_needless_permissions(new: Config, kept: Config) -> Config:
    """Leave out a permission for plain text where a cluster from before the rule has never needed one.

    So one file serves it and a new cluster: the key restarts no node, and need not wait for the end of an upgrade.
    """
    sections = {
        name: getattr(new, name).model_copy(update={key: False})
        for name, key in _PERMISSIONS.items()
        if _plain_text_problem(kept, name)
    }
    return new.model_copy(update=sections)


def _plain_text_problem(config: Config, section: str) -> str:
    listener: Listener = getattr(config, section).listener
    return listener.problem()


def to_yaml(config: Config) -> str:
    """Return every key of a configuration, as `load_config` reads it."""
    return yaml.safe_dump(_with_units(config, json.loads(config.to_json())), sort_keys=False, allow_unicode=True)


def _values(config: Config) -> dict[str, Any]:
    return dict(_leaves(json.loads(config.to_json()), ""))


def _leaves(section: dict[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for name, value in section.items():
        if isinstance(value, dict):
            yield from _leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _with_units(model: Any, plain: Any) -> Any:
    """Return `plain`, the JSON form of `model`, with durations as people write them."""
    if isinstance(model, dict):
        return {name: _with_units(model[name], value) for name, value in plain.items()}
    if not isinstance(model, BaseModel):
        return plain
    fields = type(model).model_fields
    return {
        name: (written_age if name in AGES else written_duration)(value)
        if value is not None and any(map(_is_duration, (fields[name].annotation, *fields[name].metadata)))
        else _with_units(getattr(model, name), value)
        for name, value in plain.items()
    }


def _is_duration(part: Any) -> bool:
    return getattr(part, "func", None) is parse_duration or any(map(_is_duration, get_args(part)))


def written_duration(seconds: float) -> str | float:
    for unit, length in (("y", 365 * 86_400), ("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)):
        if seconds and seconds % length == 0:
            return f"{int(seconds // length)}{unit}"
    return seconds


def written_age(seconds: float) -> str:
    """Return one of the `AGES` as a new policy takes it: with a unit, and not in minutes."""
    text = written_duration(seconds)
    return text if isinstance(text, str) and not text.endswith("m") else f"{seconds!r}".removesuffix(".0") + "s"
