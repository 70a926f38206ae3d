"""Builds `timetier_client` from the source files of `timetier`, unchanged: all their imports are relative.

The package has a name of its own because pip lets two distributions own one file, and removes it with either of them.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "timetier_client"
SERVERS = ("actors", "local_store")


class SharedSources(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if Path(self.root, PACKAGE).exists():  # an unpacked source distribution has its files
            return
        root = Path(self.root).resolve().parents[1]
        for path in [*sorted(_client_modules(root)), root / "py.typed", root / "LICENSE"]:
            build_data["force_include"][str(path)] = f"{PACKAGE}/{path.relative_to(root).as_posix()}"


def _client_modules(root: Path) -> set[Path]:
    """Return what the public API and the adapters import, also for type checkers. Servers are left out."""
    found: set[Path] = set()
    waiting = [root / "__init__.py", *root.glob("integrations/*.py")]
    while waiting:
        path = waiting.pop()
        if path not in found and path.is_file() and path.relative_to(root).parts[0] not in SERVERS:
            found.add(path)
            waiting += _candidates(path)
            waiting += [root / folder / "__init__.py" for folder in path.relative_to(root).parents]
    return found


def _candidates(path: Path) -> Iterator[Path]:
    """Yield the files that the relative imports of a module may stand for."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.ImportFrom) and node.level:
            source = path.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            # Where a file system ignores case, the class `Table` would be taken for `table.py`.
            modules = [source / alias.name for alias in node.names if alias.name.islower()]
            for module in [source, *modules] if node.module else modules:
                yield module.with_suffix(".py")
                yield module / "__init__.py"
