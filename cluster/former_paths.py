"""Lets this release and 0.9 read each other's pickles, which name a class by the module that it had in 0.9.

Public classes have public names instead (`base/support/public_names.py`), and stores and tables have those of
`api/client/pickling.py`. See `docs/internals/changing-formats.md`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from inspect import isfunction
from types import ModuleType
from typing import Any, TypeVar

T = TypeVar("T")

_MOVED = {  # only what pickles name; an entry stands before that of its folder
    "admin": "access.explain",
    "carriers": "infra.transports",
    "client.catalog": "access.catalog",
    "client.keyed_writes": "access.requests.keyed_writes",
    "client": "api.client",
    "cold_placement": "model.placement.cold_placement",
    "config": "model.config",
    "datasets": "access.datasets",
    "http": "api.http",
    "identity": "infra.folders",
    "logs": "operations.logs",
    "placement": "model.placement",
    "scripting": "infra.scripting",
    "sink": "operations.sink",
    "timelines": "model.timelines",
}
_PRESENT = {f"{__package__}.{former}.": f"{__package__}.{present}." for former, present in _MOVED.items()}
_FORMER = {present: former for former, present in _PRESENT.items()}


def pickled_by_former_path(named: T) -> T:
    """Decorate a class or function that Ray carries between releases, and that has no public name. Never rename it."""
    definition: Any = named
    present = definition.__module__
    former = _translated(present, _FORMER)
    assert former is not None, "its folder belongs in `_MOVED`"
    sys.modules[former] = sys.modules[present]  # where annotations are resolved
    for one in (definition, *filter(isfunction, vars(definition).values())):  # Ray pickles an actor's methods, too
        if one.__module__ == present:
            one.__module__ = former
    return named


def _translated(module: str, names: dict[str, str]) -> str | None:
    name = f"{module}."
    return next((new + name[len(old) :] for old, new in names.items() if name.startswith(old)), ".")[:-1] or None


class _Importer:
    """Gives the present module to whoever imports a former one."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if _translated(name, _PRESENT) else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """The default will do, since it is replaced."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(str(_translated(module.__name__, _PRESENT)))


sys.meta_path.insert(0, _Importer())
