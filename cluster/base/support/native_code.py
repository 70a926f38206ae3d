"""Decides whether the modules that `pip install` has compiled are used; `TIMETIER_NATIVE=0` chooses their sources.

Python prefers a compiled file by itself, even to a source that was edited since. Here either all of them are used, or
none.
"""

from __future__ import annotations

import logging
import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path

from .compiled_sources import COMPILED, stamp_of

VARIABLE = "TIMETIER_NATIVE"

logger = logging.getLogger(__name__)

_PACKAGE, _ROOT = __name__.rpartition(".cluster.")[0], Path(__file__).parents[3]
_SOURCES = {f"{_PACKAGE}.{name.replace('/', '.')}": _ROOT / f"{name}.py" for name in COMPILED}


def are_usable(root: Path) -> bool:
    """Return whether a package has all compiled modules, built from the sources that it has now."""
    modules = [root / (name + EXTENSION_SUFFIXES[0]) for name in COMPILED]
    if not all(map(Path.exists, modules)):
        return False
    stamp = stamp_of(root).encode()
    if all(stamp in module.read_bytes() for module in modules):
        return True
    logger.warning("TimeTier runs uncompiled, since a source in %s has changed: install it again", root)
    return False


class _FromSources:
    """Finds the sources of the compiled modules."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return spec_from_file_location(name, _SOURCES[name]) if name in _SOURCES else None


IN_USE = os.environ.get(VARIABLE) != "0" and are_usable(_ROOT)
if not IN_USE:
    sys.meta_path.insert(0, _FromSources)
