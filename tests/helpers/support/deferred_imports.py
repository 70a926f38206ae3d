"""Libraries that Ray imports in each process, and seldom uses, are loaded at their first use."""

import importlib
import sys
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_SELDOM_USED = ("requests", "wcwidth")


def install() -> None:
    sys.meta_path.insert(0, _BeforeRay)


class _Deferred(ModuleType):
    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") and name not in ("__path__", "__version__"):  # some libraries look through all modules
            raise AttributeError(name)
        return getattr(self._load(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._load(), name, value)

    def _load(self) -> ModuleType:
        if sys.modules.get(self.__name__) is self:
            sys.modules.pop(self.__name__, None)
        return importlib.import_module(self.__name__)


class _BeforeRay:
    """It finds nothing, and leaves a program without Ray as it is."""

    @staticmethod
    def find_spec(name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name == "ray._private":
            for library in _SELDOM_USED:
                if library not in sys.modules and (spec := PathFinder.find_spec(library)):
                    sys.modules[library] = _Deferred(library)
                    vars(sys.modules[library])["__spec__"] = spec
        return None
