"""NumPy's scalars in a typed value are stored as numbers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pydantic
import pytest
import timetier
from timetier.cluster.api.client.typed.encodings import encoding_of

SCALARS = [np.float64(1.5), np.float32(0.25), np.int8(-3), np.uint64(2**64 - 1), np.bool_(False)]


@dataclass
class Run:
    reward: float
    detail: Any = field(compare=False)


class Metrics(pydantic.BaseModel):
    found: list[Any]


def test_they_are_read_back_as_the_numbers_of_python(store: timetier.Store, owner: str) -> None:
    table = store.table("t", values="json")
    table.put(owner, 1, {"found": SCALARS})
    assert store.table("t").timeline(owner).items[0].value == b'{"found":[1.5,0.25,-3,18446744073709551615,false]}'


def test_fields_of_types_take_them_too() -> None:
    run, metrics = encoding_of(Run), encoding_of(Metrics)
    assert run is not None and metrics is not None
    assert run.encode(Run(np.float64(1.5), np.int64(2))) == b'{"reward":1.5,"detail":2}'
    assert metrics.encode(Metrics(found=SCALARS[1:3])) == b'{"found":[0.25,-3]}'


@pytest.mark.parametrize("other", [np.float32("nan"), np.timedelta64(1, "ns"), np.complex64(1), np.arange(2)])
def test_what_is_no_number_of_json_is_refused(other: Any) -> None:
    encoding = encoding_of(Run)
    assert encoding is not None
    with pytest.raises(timetier.InvalidRequest):
        encoding.encode(Run(1.0, other))
