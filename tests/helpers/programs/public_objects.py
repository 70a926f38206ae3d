"""Writes or reads pickles of all public classes, and of an object of each that is no handle. It runs with 0.9, too.

Arguments: `write` or `read`, and a file. It prints its release, and what the pickles hold.
"""

from __future__ import annotations

import json
import pickle
import sys
from pathlib import Path
from typing import Any

import timetier

NEW = {"FieldSummary", "Period", "Periods"}  # which 0.9 lacks


def _classes() -> dict[str, Any]:
    return {name: kind for name in timetier.__all__ if isinstance(kind := getattr(timetier, name), type)}


def make() -> dict[str, Any]:
    """Return an object of each class of results, arguments and errors."""
    objects: dict[str, Any] = {}
    for name, kind in _classes().items():
        if issubclass(kind, timetier.TimeTierError):
            objects[name] = kind("what went wrong", version=3)
        elif issubclass(kind, tuple):
            objects[name] = kind(*range(len(kind._fields)))
    with timetier.local() as store:
        table = store.table("t")
        table.put("ann", 1, b"x")
        objects |= {"Page": table.timeline("ann"), "Feed": table.feed(["ann"]), "Explanation": table.explain("ann")}
        objects |= {"TableFacts": store.tables()[0], "Erasure": store.erase_owner("bob")}
        if hasattr(table, "aggregate"):
            objects["Periods"] = table.aggregate("ann")
    return objects | {"Batch": timetier.Batch().put(1, b"x").delete(2), "OnceKey": timetier.OnceKey("key")}


def _described(one: Any) -> str:
    kind = one if isinstance(one, type) else type(one)
    assert kind is getattr(timetier, kind.__name__)
    if one is kind:
        return str(kind.__name__)
    # A field of an error that only one release declares is None there.
    attributes = sorted(pair for pair in getattr(one, "__dict__", {}).items() if pair[1] is not None)
    return repr((kind.__name__, None if kind is timetier.Batch else one, attributes))


def main(action: str, file: str) -> None:
    if action == "write":
        things = [one for name, one in [*_classes().items(), *make().items()] if name not in NEW]
        Path(file).write_bytes(pickle.dumps(things))
    else:
        things = pickle.loads(Path(file).read_bytes())
    print(json.dumps([timetier.__version__, list(map(_described, things))]))


if __name__ == "__main__":
    main(*sys.argv[1:])
