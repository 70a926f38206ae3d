"""Settings that make the processes of the tests cheaper. Most of their CPU time goes into imports and an idle Ray.

Each Python that a test starts imports this through `sitecustomize.py`, so it imports next to nothing itself.
"""

import gc
import importlib
import sys
from types import ModuleType

_YOUNG_OBJECTS = 50_000  # as in the process of a node
_IMPORTED_OBJECTS = 500_000  # more than a short program ever has
_MAY_BE_GATEWAYS = ("lone_gateway", "gateway_process", "default_worker")  # the bound on their memory is under test


def apply() -> None:
    """Call it at the start of a process."""
    if not any(part.removesuffix(".py").endswith(_MAY_BE_GATEWAYS) for part in sys.orig_argv):
        gc.set_threshold(_IMPORTED_OBJECTS)  # with Python's own, the collector takes a tenth of the time of imports
        gc.callbacks.append(_after_first_collection)
    _import_beside("ray_savings").apply()
    _import_beside("deferred_imports").install()
    if sys.pycache_prefix and not sys.dont_write_bytecode:
        _import_beside("compile_cache").install()


def _after_first_collection(*_: object) -> None:
    if gc.get_threshold()[0] == _IMPORTED_OBJECTS:
        gc.set_threshold(_YOUNG_OBJECTS)


def _import_beside(name: str) -> ModuleType:
    """Import a module of this folder, which is a package only in the process of pytest."""
    return importlib.import_module(f"{__package__}.{name}".lstrip("."))
