"""Errors come back from their JSON as they were."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from timetier.cluster import errors
from timetier.cluster.access.requests.pages import Page
from timetier.cluster.api.client.types import Appended
from timetier.cluster.api.http.schema import types
from timetier.cluster.api.http.schema.errors import CODES, Problem, code_of, error_of, problem_of
from timetier.cluster.errors import Corrupt, OutcomeUnknown, TimeTierError, Unavailable, WriteManyError
from timetier.cluster.model.timelines.packed_items import Item


def sent(error: TimeTierError) -> Any:
    return error_of(msgspec.json.decode(msgspec.json.encode(problem_of(error)), type=Problem))


@pytest.mark.parametrize("kind", CODES)
def test_every_error_keeps_its_class_message_and_fields(kind: type[TimeTierError]) -> None:
    examples = {
        "retry_after_s": 0.25,
        "version": 0,
        "limit": 255,
        "file": "a.arrow",
        "offset": 0,
        "expired_before": -(2**63),
    }
    examples |= {"group": "storage group 2", "owner": b"\xff", "timestamp": -(2**63), "id": "é".encode()}
    others = {"results", "allow", "index", "row", "record", "value"}  # a bad value may have megabytes, and is not sent
    fields = {name: examples[name] for name in kind._defaults.keys() - others}
    back = sent(kind("é\0", **fields))
    assert (type(back), back.message, back.fields) == (kind, "é\0", fields)


def test_every_error_of_a_call_has_a_code_of_its_own() -> None:
    kinds = {kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, TimeTierError)}
    of_all_items = {errors.InvalidItems, errors.ForbiddenItems}  # they have the code of their items
    assert kinds - set(CODES) == {errors.ConfigError, errors.ProtocolError, *of_all_items}
    assert len({code for kind, (code, _) in CODES.items() if kind is not errors.Expired}) == len(CODES) - 1
    assert code_of(Unavailable("")) == ("unavailable", 503)
    assert code_of(OutcomeUnknown("")) == ("outcome_unknown", 504)


def test_a_batch_of_writes_keeps_each_outcome() -> None:
    back = sent(WriteManyError.of([0, Unavailable("busy", retry_after_s=2.0), OutcomeUnknown("late"), 7]))
    assert (back.written, back.unavailable, back.unknown) == (2, 1, 1)
    assert (back.results[0], back.results[1].retry_after_s, back.results[3]) == (0, 2.0, 7)
    back = sent(WriteManyError("", results=[Appended(-5, b"\xff", 3)]))
    assert back.results == [types.Appended("-5", 3, id_base64=b"\xff")]


def test_damage_keeps_the_other_results() -> None:
    item, damage = Item(1, b"\xff", b"a", 2, 3), Corrupt("damaged", file="f", offset=8)
    back = sent(Corrupt("damaged", results=[item, None, Page([item], 2, "n"), Page([], 0, None), damage]))
    wire = types.Item("1", 2, 3, id="a", value_base64=b"\xff")
    assert back.results[:4] == [wire, None, types.Page([wire], 2, "n"), types.Page([], 0, None)]
    assert (type(back.results[4]), back.results[4].fields) == (Corrupt, damage.fields)


def test_a_message_is_short_and_utf8_whatever_it_quotes() -> None:
    message = sent(errors.InvalidRequest("\udcff" + "x" * 1_000_000)).message
    assert message.startswith("\\udcffx")
    assert len(message) < 3_000


def test_an_unknown_code_promises_nothing() -> None:
    assert type(error_of(Problem("of_a_later_release", "?"))) is TimeTierError


def test_an_expired_item_has_a_code_that_released_clients_know() -> None:
    error = errors.Expired("too old", expired_before=2**62)
    assert code_of(error) == ("rejected", 422)
    assert msgspec.to_builtins(problem_of(error))["expired_before"] == str(2**62)
