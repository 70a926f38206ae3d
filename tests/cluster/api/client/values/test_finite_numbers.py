"""A typed write never turns a number into null, whatever the type takes for equal."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any

import pydantic
import pytest
from timetier import InvalidRequest
from timetier.cluster.api.client.typed.encodings import encoding_of


@dataclass
class Ranked:
    name: str
    detail: Any = field(compare=False)


class Score(pydantic.BaseModel):
    points: float | None


@pytest.mark.parametrize("number", [math.inf, -math.inf, math.nan])
def test_a_number_that_json_lacks_is_refused_at_any_place(number: float) -> None:
    for kind, value in (
        ("json", lambda one: {"deep": [None, one]}),
        (Ranked, lambda one: Ranked("a", one)),
        (list[Ranked], lambda one: [Ranked("a", {"deep": [None, one]})]),
        (list[Score], lambda one: [Score(points=None), Score(points=one)]),
    ):
        encoding = encoding_of(kind)
        assert encoding is not None and b"1.5" in encoding.encode(value(1.5))
        with pytest.raises(InvalidRequest, match="JSON has no NaN or infinity"):
            encoding.encode(value(number))
