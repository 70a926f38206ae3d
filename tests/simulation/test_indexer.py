"""A follower of a table's changes is told the last change of each timeline, whatever fails meanwhile."""

from __future__ import annotations

import pytest

from .planted.bugs import BY_NAME
from .planted.search import find
from .workloads.indexer import GUARANTEE


@pytest.mark.long
def test_a_change_that_is_not_told_is_found() -> None:
    assert find(BY_NAME["journal lists a timeline only once"], max_seeds=25).check == GUARANTEE
