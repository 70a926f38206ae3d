"""The benchmark of many groups runs."""

from __future__ import annotations

import pytest
from support.benchmark_run import quick_report


@pytest.mark.soak
def test_sizes_grow_with_the_groups_and_the_steps_of_a_restart_do_not() -> None:
    few, many = quick_report("many_groups")["groups"].values()
    assert all(0 < few[name] < many[name] for name in few if name.endswith(("_bytes", "_calls")))
    assert few["restart_steps"] == many["restart_steps"]
