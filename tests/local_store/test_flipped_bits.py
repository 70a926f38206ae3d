"""A few seeds of `helpers/programs/flipped_bits.py`, which takes any number."""

from __future__ import annotations

from pathlib import Path

import pytest
import timetier
from programs.flipped_bits import Prepared, Trial, prepare

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> Prepared:
    with pytest.MonkeyPatch.context() as patch:
        _leave_ray(patch)
        return prepare(tmp_path_factory.mktemp("flipped") / "data")


def _leave_ray(patch: pytest.MonkeyPatch) -> None:
    """Commands run as in a process of their own, whatever Ray other tests have connected this one to."""
    patch.delenv("RAY_ADDRESS", raising=False)
    for module in ("actors.runtime.store_choice", "jobs.commands.common"):
        patch.setattr(f"timetier.{module}.is_connected", lambda: False)


@pytest.mark.parametrize("seed", [0, 1, 3])
def test_all_works_again_after_a_flipped_bit_and_the_steps_of_the_manual(
    prepared: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    _leave_ray(monkeypatch)
    Trial(prepared, tmp_path, seed).run()  # it asserts all; write times move the blocks, and so the outcome


def test_a_bit_that_flips_in_a_footer_of_a_closed_store_loses_nothing(tmp_path: Path) -> None:
    with timetier.local(tmp_path) as store:
        store.table("t").put_many([(str(n % 10), n, bytes(100)) for n in range(1_000)])
    timetier.local(tmp_path).close()  # its start writes the log to a table
    table = max(tmp_path.glob("storage-0-0/engine*/*.sst"), key=lambda path: path.stat().st_size)
    content = bytearray(table.read_bytes())
    content[-20] ^= 1
    table.write_bytes(content)
    with timetier.local(tmp_path) as store:
        assert [store.table("t").count(str(n)) for n in range(10)] == [100] * 10
    assert not list(tmp_path.glob("storage-0-0/engine*/damaged/*"))
