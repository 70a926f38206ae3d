"""Chance in tests. Each test draws the same in every run, whichever tests have run before it.

A test takes data and names from `seeded`; ruff bans the other sources. The product's clients ask the system for their
request ids and keys, so while a test runs, those requests are answered from its seed too. That ends at the borders of
the process: a child that drew the same ids as its parent would have its writes taken for retries.
"""

from __future__ import annotations

import os
import random
import sys
from random import Random
from typing import Any
from uuid import UUID

# Not the identities of clusters and folders: files in shared memory are named after them, and outlast a killed run.
_SEEDED_MODULES = (
    "timetier.actors.router.storage_access",
    "timetier.cluster.access.catalog.",
    "timetier.cluster.api.client.",
    "timetier.cluster.api.http.client.",
    "timetier.cluster.nodes.service_options",
    "timetier.integrations.",
)
_GO_BETWEENS = ("random", "secrets", "uuid")

seeded = Random("import")
_test = "import"
_by_module: dict[str, Random] = {}  # one each, so that threads of different parts don't take each other's draws


def new_uuid() -> UUID:
    """Return a UUID that no other draw of any test gives."""
    return UUID(int=seeded.getrandbits(128), version=4)


def new_name() -> str:
    """Return 32 hexadecimal digits that no other draw of any test gives."""
    return new_uuid().hex


def begin_test(name: str) -> None:
    """Derive all further draws from a test's name."""
    global _test
    _test = name
    _by_module.clear()
    seeded.seed(name)
    random.seed(f"{name} jitter")


def seed_the_clients() -> None:
    """From now on, answer the clients' requests for the system's randomness, in this process."""
    pid, urandom, seed = os.getpid(), os.urandom, Random.seed

    def source_of_caller() -> Random | None:
        frame = sys._getframe(2)
        while frame.f_back is not None and frame.f_globals.get("__name__") in _GO_BETWEENS:
            frame = frame.f_back
        module = frame.f_globals.get("__name__") or ""
        if not module.startswith(_SEEDED_MODULES) or os.getpid() != pid:
            return None
        return _by_module.setdefault(module, Random(f"{_test} {module}"))

    def seeded_urandom(size: int) -> bytes:
        source = source_of_caller()
        return urandom(size) if source is None else source.randbytes(size)

    def seeded_seed(self: Random, a: Any = None, version: int = 2) -> None:
        source = source_of_caller() if a is None else None
        seed(self, a if source is None else source.getrandbits(128), version)

    os.urandom = random._urandom = seeded_urandom  # type: ignore[attr-defined]
    Random.seed = seeded_seed  # type: ignore[method-assign]
