"""Streamed JSON gives the same result as JSON handled in one step, wherever it is split."""

from __future__ import annotations

import base64
import json
from random import Random

import msgspec
import pytest
from timetier.cluster.api.http.schema import large_json, types
from timetier.cluster.api.http.schema.large_json import PIECE_BYTES, Deferred, Document, DocumentReader, slices
from timetier.cluster.api.http.schema.names import joined
from timetier.cluster.errors import InvalidRequest, TooLarge

TRICKY = ["a", "\\", '"', "\n", "\0", "é", "€", "😀", "\\u", "ud83d", '"value":"', "/"]


def values_in(body: bytes, size: int | None) -> list[tuple[object, bytes]] | None:
    """Return owners and values, read in pieces of a size or else at once; None if the body is refused."""
    reader = DocumentReader(b"nonce")
    try:
        for piece in slices(body, size) if size else ():
            reader.feed(piece)
        items = msgspec.json.decode(reader.frame() if size else body, type=types.AppendBody).items
        return [(one.owner, reader.value_for(joined("value", one.value, one.value_base64))) for one in items]
    except (InvalidRequest, msgspec.DecodeError, UnicodeDecodeError):
        return None


@pytest.mark.medium
def test_valid_and_damaged_bodies_are_read_as_msgspec_reads_them() -> None:
    random = Random(1)
    for _ in range(300):
        texts = ["".join(random.choices(TRICKY, k=random.randrange(40))) for _ in range(3)]
        binary = base64.b64encode(random.randbytes(random.randrange(40))).decode()
        items = [{"value": texts[0], "owner": texts[1]}, {"owner": texts[2], "value_base64": binary}]
        text = json.dumps({"items": items}, ensure_ascii=random.random() < 0.5, indent=random.choice([None, 1]))
        body = text.replace("/", random.choice(["/", "\\/"])).encode()
        at = random.randrange(len(body))
        damaged = body[:at] + random.choice([b"", b'"', b"\\", b"=", b"\xff", b"\n"]) + body[at + 1 :]
        assert values_in(body, None)
        for one in (body, damaged, body[:at], body.replace(b'"value"', b'"\\u0076alue"')):
            for size in (1, random.randrange(2, 30), len(body)):
                assert values_in(one, size) == values_in(one, None), (one, size)


@pytest.mark.parametrize("size", [1, 4, 100])
def test_padding_within_base64_is_refused(size: int) -> None:
    assert values_in(b'{"items": [{"value_base64": "YQ==YQ=="}]}', size) is None


@pytest.mark.parametrize(
    ("limit", "body"),
    [
        ("MAX_LARGE_VALUE_BYTES", b'"value":"12345678901'),
        ("MAX_CALL_BYTES", b'"value":"123456","value":"12345'),
        ("MAX_BATCH_ITEMS", b'"value":"",' * 11),
        ("MAX_FRAME_BYTES", b" " * 300),
    ],
)
def test_a_limit_is_noticed_before_the_body_ends(monkeypatch: pytest.MonkeyPatch, limit: str, body: bytes) -> None:
    monkeypatch.setattr(large_json, limit, 10)
    with pytest.raises(TooLarge, match="more than 10 "):
        DocumentReader(b"nonce").feed(body)


def test_a_value_is_written_as_text_only_if_all_of_it_is_utf8() -> None:
    text = 'x\0"' + "😀" * (PIECE_BYTES // 2)
    values = [text.encode(), text.encode()[:-1], b""]
    document = Document([{"id": '"value":\0', "value": Deferred(value)} for value in values])
    assert [one.get("value") for one in json.loads(b"".join(document.pieces()))] == [text, None, ""]
    sent = b"".join(document.pieces(as_text=False))
    assert [base64.b64decode(one["value_base64"]) for one in json.loads(sent)] == values
    assert len(sent) == document.base64_length
