"""A few seeds of `helpers/programs/flipped_bits.py`, which takes any number."""

from __future__ import annotations

from pathlib import Path

import pytest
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
