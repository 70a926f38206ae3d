"""A restored cluster goes on without the timelines of erased owners. The model knows the right results."""

from __future__ import annotations

import pytest

from .checked import checked
from .model import START_S

NOW_US = START_S * 1_000_000


@pytest.mark.medium
def test_an_owner_that_a_backup_has_left_out_is_written_and_consumed_again() -> None:
    with checked() as api:
        for owner in "abc":
            api.put_run("plain", owner, NOW_US, 1, 5)
        api.consume("plain")
        api.erase_owner("a")
        api.consume("plain")
        api.erase_owner("b")  # of which the group has yet to learn
        api.backup()
        api.restore()
        assert api.left_out == {("plain", b"a")}
        api.consume("plain")
        for owner in "ab":
            api.put_run("plain", owner, NOW_US + 2, 1, 5)
        api.consume("plain")
        api.erase_owner("a")
        api.consume("plain")
