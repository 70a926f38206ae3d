"""Staged rows replace others at one moment, whatever is written meanwhile, and wherever the process ends."""

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from fakes.memory_engine import MemoryEngine
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.staging import Staging

PREFIXES = [b"Ra", b"Rb", b"Rc\xff", b"Rd\x00"]
NAMES = [bytes((number,)) * 2 for number in range(0, 256, 17)]
KEYS = [prefix + name for prefix in PREFIXES for name in NAMES]


def start(engine):
    core: Any = SimpleNamespace(engine=engine, settings=ReplicaSettings(slice_rows=2), counters=Counters())
    return core, Staging(core)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.medium
def test_the_engine_behaves_like_a_dictionary(seed):
    random, engine, model, filled = Random(seed), MemoryEngine(), dict[bytes, bytes](), []
    core, staging = start(engine)
    for _ in range(600):
        key, prefix = random.choice(KEYS), random.choice(PREFIXES)
        low, high = sorted(random.sample([b"R", b"S", *PREFIXES, *KEYS], 2))
        before = sorted(row for row in model.items() if low <= row[0] < high)
        scans = core.engine.scan_once(low, high), core.engine.scan(low, high, reverse=True)
        match random.choice(["put", "delete", "fill", "swap", "drop", "crash", "work", "work", "work"]):
            case "put":
                model[key] = random.randbytes(4)
                core.engine.put_all([key], [model[key]])
            case "delete":
                model.pop(key, None)
                core.engine.delete(key)
            case "fill":
                area = staging.begin()
                rows = {name: random.choice([b"x", b"y"]) for name in random.sample(NAMES, random.randrange(12))}
                core.engine.put_all([area + name for name in rows], rows.values())
                filled.append((area, rows))
            case "swap" if filled:
                area, rows = filled.pop()
                staging.swap(area, prefix)
                model = {name: row for name, row in model.items() if not name.startswith(prefix)}
                model |= {prefix + name: row for name, row in rows.items()}
            case "drop" if filled:
                staging.drop(filled.pop()[0])
            case "crash":
                engine.sync()
                for _ in range(3):
                    staging.run()
                engine.crash(keep=random.randint(0, engine.unsynced))
                (core, staging), filled = start(engine), []
            case "work":
                staging.run()
        assert list(scans[0]) == before == list(scans[1])[::-1]
        assert core.engine.get_many(KEYS) == [model.get(name) for name in KEYS]
    core, staging = start(engine)
    while staging.run():
        assert staging.has_any_up_to(staging.last)
    assert core.engine is engine and dict(engine.scan(b"", b"\xff")) == model


def test_rows_that_lie_in_an_area_are_not_taken_for_deleted_with_their_range():
    core, staging = start(MemoryEngine())
    area = staging.begin()
    core.engine.put_all([area + b"1", b"Rb1"], [b"x", b"y"])
    staging.swap(area, b"Rax")
    assert (core.engine.try_delete_prefix(b"Ra"), core.engine.try_delete_prefix(b"Rb")) == (False, True)
    assert list(core.engine.scan(b"R", b"S")) == [(b"Rax1", b"x")]
