"""The arguments of `Work.key`."""

from __future__ import annotations

from typing import Any

import pytest
from timetier import Change, InvalidRequest
from timetier.cluster.access.consumers.work_keys import work_key

CHANGE = Change(b"ann", 3, "put", 7, b"x", b"value", 0, True)


@pytest.mark.parametrize("wrong", [None, [CHANGE], "reply"])
def test_a_key_needs_a_change(wrong: Any) -> None:
    with pytest.raises(InvalidRequest, match="one of the work's `changes`"):
        work_key("t", "g", "0123", b"ann", wrong, "")


@pytest.mark.parametrize("wrong", [object(), 1 << 70, "\udc80" * 501], ids=["object", "huge", "surrogates"])
def test_a_part_that_has_no_encoding_is_refused(wrong: Any) -> None:
    with pytest.raises(InvalidRequest, match="part="):
        work_key("t", "g", "0123", b"ann", CHANGE, wrong)
