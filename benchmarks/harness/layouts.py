"""Finds a module of this checkout in one of 0.9 or earlier, whose `cluster/` has no layers."""

from __future__ import annotations

import re
from pathlib import Path

_RENAMED = (  # what has done more than move into a layer: its name here, and there
    (r"operations\.sink\.cohorts", "sink.turns"),
    (r"nodes\.cache\.read_batchers", "cache.read_lanes"),
    (r"infra\.scripting\.subtasks", "scripting.shares"),
    (r"infra\.transports(?!\.tls)", "carriers"),
    (r"access\.explain", "admin"),
    (r"access\.requests", "transport"),
    (r"infra\.transports\.tls", "config.tls"),
    (r"infra\.folders", "identity"),
    (r"model\.placement\.cold_placement", "cold_placement"),
    (r"operations\.backup\.(archive|restore|salvage|take|upkeep)", "backup"),
    (r"operations\.sink_job", "connection"),
    (r"access|api|base|infra|model|nodes|operations", ""),
)
_WORDS = (  # names that benchmarks use, likewise
    (r"\bTimeouts\b", "Patience"),
    (r"\._life_cycle\b", "._life"),
    (r"(?<=store\.)transport\b", "carrier"),
    (r"\bDirectTransport\b", "DirectCarrier"),
)


def name_in(checkout: Path, module: str) -> str:
    """Return the name that a module has in a checkout. Both names are those below `timetier.cluster`."""
    if not (checkout / "cluster/nodes").is_dir():
        for here, there in _RENAMED:
            if found := re.match(rf"({here})\b", module):
                return (there + module[found.end() :]).lstrip(".")
    return module


def with_imports_of(checkout: Path, source: str) -> str:
    """Return a program of this checkout as it has to be written for another one."""

    def translated(found: re.Match[str]) -> str:
        return f"{found[1]}.{name_in(checkout, found[2])}".rstrip(".")

    if not (checkout / "cluster/nodes").is_dir():
        for here, there in _WORDS:
            source = re.sub(here, there, source)
    return re.sub(r'(timetier\.cluster|"cluster)\.([\w.]+)', translated, source)
