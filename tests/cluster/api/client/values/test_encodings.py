"""Local times and Pydantic's models as typed values."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel, SecretStr, computed_field
from timetier import BadValue, InvalidRequest, Item
from timetier.cluster.api.client.typed.encodings import Encoding, encoding_of

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN)
SKIPPED = datetime(2024, 3, 31, 2, 30, tzinfo=BERLIN)


@dataclass
class Note:
    at: datetime
    score: float | None = None


class Record(msgspec.Struct):
    at: datetime


class Model(BaseModel):
    at: datetime
    more: Any = None


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")
    user_id: UUID = Field(alias="userId")

    @computed_field
    def number(self) -> int:
        return self.user_id.int


class Login(BaseModel):
    password: SecretStr


@dataclass
class Envelope:
    content: Model


def encoding(values: Any) -> Encoding:
    found = encoding_of(values)
    assert found is not None
    return found


@pytest.mark.parametrize("at", [REPEATED, REPEATED.replace(fold=1), SKIPPED], ids=str)
def test_a_local_time_keeps_its_instant_when_the_clocks_change(at: datetime) -> None:
    def values(at: datetime) -> dict[Any, Any]:
        return {
            datetime: at,
            list[Note]: [Note(at)],
            Record: Record(at),
            Model: Model(at=at),
            dict[datetime, tuple[set[datetime]]]: {at: ({at},)},
        }

    for kind, value in values(at).items():
        assert encoding(kind).from_bytes(encoding(kind).encode(value)) == values(at.astimezone(UTC))[kind]


def test_models_come_back_equal_wherever_they_are() -> None:
    model, strict = Model(at=datetime(2024, 1, 1), more={"a": [2**70, 0.1]}), Strict(userId=UUID(int=7))
    either = RootModel[Model | Strict]
    values: dict[Any, Any] = {Model: model, Strict: strict, either: either(strict), Envelope: Envelope(model)}
    values[list[Model | None]] = [model, None]
    for kind, value in values.items():
        assert encoding(kind).from_bytes(encoding(kind).encode(value)) == value
    assert encoding(Strict).encode(strict) == b'{"user_id":"00000000-0000-0000-0000-000000000007"}'


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Note, Note(REPEATED, float("nan"))),
        (Note, Record(REPEATED)),
        (list[datetime], (REPEATED,)),
        ("json", REPEATED),
        ("json", Model(at=REPEATED)),
        (Model, {"at": REPEATED}),
        (Model, Model(at=REPEATED).model_copy(update={"at": "never"})),
        *[(Model, Model(at=REPEATED, more=more)) for more in (float("nan"), (1,), object())],
        (Login, Login(password=SecretStr("would be stored as asterisks"))),
    ],
)
def test_what_would_come_back_changed_is_refused(kind: Any, value: Any) -> None:
    with pytest.raises(InvalidRequest, match="the value can't be stored as"):
        encoding(kind).encode(value)


def test_an_invalid_model_names_the_field_but_not_its_content() -> None:
    with pytest.raises(BadValue, match=r"Model\.at: ") as caught:
        encoding(Model).decode("t", "a", Item(1, b'{"at":"secret"}', b"", 1, 1))
    assert "secret" not in str(caught.value)
