"""One measurement of `years.py`, in a process of its own: NAME FOLDER MODEL [ARGUMENT ...]. It prints JSON."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from . import years_calls
from .years_erasure import erasure
from .years_model import Model, write_template

JOBS: dict[str, Callable[..., Coroutine[Any, Any, Any]]] = {
    "template": write_template,
    "calls": years_calls.on_timetier,
    "postgres": years_calls.on_postgres,
    "links": years_calls.links,
    "erasure": erasure,
}

if __name__ == "__main__":
    name, folder, model, *arguments = sys.argv[1:]
    print(json.dumps(asyncio.run(JOBS[name](Path(folder), Model(**json.loads(model)), *map(int, arguments)))))
