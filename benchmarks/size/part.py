"""Runs one part in a process of its own, which may have an earlier release, and prints its figures as JSON."""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path

if __name__ == "__main__":
    module, function, folder, size = sys.argv[1:]
    found = getattr(importlib.import_module(f".{module}", __package__), function)(Path(folder), json.loads(size))
    print(json.dumps(found if isinstance(found, dict) else {function: found}))
