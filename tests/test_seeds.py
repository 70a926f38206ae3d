"""A test draws the same data and request ids in every run, and no other test draws these."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from fakes.client_model import FixedSource
from fakes.memory_network import MemoryNetwork
from support import seeds
from support.topologies import small_topology
from timetier import AsyncStore

ROOT = Path(__file__).parent.parent


def draw_of_a_new_client() -> bytes:
    async def draw() -> bytes:
        async with AsyncStore(MemoryNetwork().transport("client"), small_topology(), FixedSource()) as store:
            return store.view.random.randbytes(16)

    return asyncio.run(draw())


def draws_of(test: str) -> list[object]:
    seeds.begin_test(test)
    return [seeds.new_name(), seeds.new_uuid(), draw_of_a_new_client(), draw_of_a_new_client()]


def test_draws_depend_on_the_name_of_the_test_alone_and_never_repeat() -> None:
    first, other = draws_of("one"), draws_of("another")
    assert draws_of("one") == first
    assert len({*first, *other}) == 8


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_client_does_not_repeat_the_ids_of_its_parent() -> None:
    reader, writer = os.pipe()
    if not (child := os.fork()):
        try:
            os.write(writer, draw_of_a_new_client())
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        drawn = pipe.read()
    os.waitpid(child, 0)
    assert len(drawn) == 16 and drawn != draw_of_a_new_client()


def test_no_test_makes_a_generator_without_a_seed() -> None:
    unseeded = re.compile(r"\b(Random|RandomState|default_rng)\(\)")
    assert [path for path in (ROOT / "tests").rglob("*.py") if unseeded.search(path.read_text())] == []


@pytest.mark.parametrize(("file", "refusals"), [("tests/test_new.py", 4), ("cluster/new.py", 0)])
def test_ruff_bans_other_randomness_in_tests_only(file: str, refusals: int) -> None:
    source = "import os, random, secrets, uuid\nos.urandom(1), random.random(), uuid.uuid4()\n"
    command = [sys.executable, "-m", "ruff", "check", "--output-format=concise", "--stdin-filename", file]
    found = subprocess.run(command, input=source, capture_output=True, text=True, cwd=ROOT, check=False)
    assert "F401" in found.stdout and found.stdout.count("TID251") == refusals
