"""Tells when a program imports Ray after `timetier.connect()`, which it may expect to have joined Ray."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


def after_import_of_ray(then: Callable[[], None]) -> None:
    """Call `then` at the end of the first `import ray`, unless something else is to be called already."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder(then))


class _Finder:
    def __init__(self, then: Callable[[], None]) -> None:
        self._then = then

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> Any:
        if name != "ray":
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec: Any = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == name:
                    spec._initializing = False  # else Ray's threads, which import it too, would wait for `then`
                    self._then()

            spec.loader.exec_module = exec_module
        return spec
