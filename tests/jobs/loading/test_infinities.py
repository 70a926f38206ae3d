"""No form of a file has an infinity stored as null: its row is rejected, and the file of rejects shows it."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.ipc
import pytest
from fakes.memory_table import load_path
from timetier.jobs.loading.rejects import Rejects
from timetier.jobs.loading.rows import Columns

INFINITE = "a number is infinite: JSON has no infinity: x"
FLOATS = pa.array([math.inf, 1.0])


def json_file(folder: Path, fields: str, *, is_document: bool = False) -> Path:
    """Write a row with some more fields, and a good one."""
    rows = ['{"who":"a","at":1,"id":"",' + fields + "}", '{"who":"a","at":2,"id":"","x":1.0}']
    path = folder / "rows.json"
    path.write_text(f'{{"rows": [\n{rows[0]},\n{rows[1]}\n]}}' if is_document else "\n".join(rows))
    return path


@pytest.mark.parametrize("is_document", [False, True])
@pytest.mark.parametrize("x", ["Infinity", "-Infinity", "1e999", '{"y":[-1e999]}', "[NaN,Infinity]", '["NaN",1e999]'])
def test_json(tmp_path: Path, x: str, is_document: bool) -> None:
    loaded = load_path(json_file(tmp_path, f'"x":{x}', is_document=is_document))
    assert (list(loaded.items.values()), loaded.reasons) == ([b'{"x":1.0}'], [(1, INFINITE)])


@pytest.mark.parametrize("name", ["who", "at", "id"])
def test_an_infinite_owner_time_or_id_is_not_a_missing_one(tmp_path: Path, name: str) -> None:
    loaded = load_path(json_file(tmp_path, f'"{name}":Infinity'))
    assert list(loaded.items) == [(b"a", 2, b"")]
    assert "missing" not in loaded.reasons[0][1]


def test_with_a_column_of_values_only_that_one_counts(tmp_path: Path) -> None:
    columns = Columns("who", "at", value="x")
    assert load_path(json_file(tmp_path, '"x":[Infinity]'), columns).reasons == [(1, INFINITE)]
    loaded = load_path(json_file(tmp_path, '"x":[NaN],"dropped":1e999'), columns)
    assert list(loaded.items.values()) == [b"[null]", b"1.0"]


@pytest.mark.parametrize("bad", [r'"\ud80"', "1" * 5_000, "[" * 100_000, "1e999,", "Inf"], ids=lambda bad: bad[:8])
def test_an_infinity_excuses_no_other_fault(tmp_path: Path, bad: str) -> None:
    loaded = load_path(json_file(tmp_path, f'"dropped":1e999,"x":{bad}'), Columns("who", "at", value="x"))
    assert list(loaded.items.values()) == [b"1.0"]
    assert loaded.reasons[0][1].startswith("malformed JSON")


@pytest.mark.parametrize(
    "array",
    [
        FLOATS.dictionary_encode(),
        FLOATS.cast(pa.float16()),
        pa.ExtensionArray.from_storage(pa.opaque(pa.float64(), "score", "vendor"), FLOATS),
        pa.FixedShapeTensorArray.from_numpy_ndarray(np.array([[math.inf], [1.0]])),
    ],
    ids=["dictionary", "half", "extension", "tensor"],
)
def test_wrapped_floats_of_arrow(tmp_path: Path, array: pa.Array) -> None:
    table = pa.table({"who": ["a", "a"], "at": [1, 2], "id": ["", ""], "x": array})
    with pa.ipc.new_file(tmp_path / "rows.arrow", table.schema) as writer:
        writer.write_table(table)
    loaded = load_path(tmp_path / "rows.arrow")
    assert (list(loaded.items), loaded.reasons) == ([(b"a", 2, b"")], [(1, INFINITE)])


def test_a_rejected_record_keeps_its_infinities(tmp_path: Path) -> None:
    with Rejects(tmp_path / "rejects") as rejects:
        rejects.add(1, "infinite", {"x": math.inf, "y": [{"z": -math.inf}, 1.5]})
    shown = {"x": "Infinity", "y": [{"z": "-Infinity"}, 1.5]}
    assert json.loads((tmp_path / "rejects").read_text())["record"] == shown
    assert json.loads(rejects.examples[0]["record"]) == shown
