"""JSON with large values, written and read in pieces (*pure*).

Encoding can make a value six times as long, and encoding a large value in one step would block the event loop. So
msgspec handles only the *frame*: the document without its large values.
"""

from __future__ import annotations

import base64
import codecs
import re
from collections.abc import Iterator
from io import BytesIO

import msgspec

from ....errors import InvalidRequest, TooLarge
from ....model.keys import MAX_BATCH_BYTES, MAX_BATCH_ITEMS, MAX_CALL_BYTES, MAX_LARGE_VALUE_BYTES

MAX_FRAME_BYTES = 2 * MAX_BATCH_BYTES
MAX_DOCUMENT_BYTES = 6 * MAX_CALL_BYTES + MAX_FRAME_BYTES  # the largest batch fits, with every byte escaped
PIECE_BYTES = 192 << 10  # values are encoded in pieces of this size; a multiple of 3 avoids base64 padding

_TEXT_FIELD, _BASE64_FIELD = b'"value":"', b'"value_base64":"'
_GAP = b"\x00"  # a placeholder that cannot occur in valid JSON
# Cannot match inside a string, where quotes are escaped.
_VALUE_START = re.compile(rb'"value(_base64)?"\s{0,100}:\s{0,100}"')
_VALUE_START_BYTES = 256
# Matches a possibly incomplete character at the end: a UTF-8 sequence, half a surrogate pair, or a partial escape.
_UNFINISHED = re.compile(rb"(?:[\xc0-\xff][\x80-\xbf]{0,2}|(?:\\u[dD][89abAB]..)?(?:\\(?:u.{0,3})?)?)\Z")
_UNFINISHED_BYTES = 12

_encode = msgspec.json.Encoder().encode
_decode_text = msgspec.json.Decoder(str).decode
_decode_base64 = msgspec.json.Decoder(bytes).decode
_Utf8Decoder = codecs.getincrementaldecoder("utf-8")


class Deferred:
    """Wraps a large value in a `value` field. `Document` encodes it later, as `value` or as `value_base64`."""

    __slots__ = ("raw",)

    def __init__(self, raw: bytes) -> None:
        self.raw = raw


class Document:
    """The JSON of a body or result, split into the `frame` and the `Deferred` `values`.

    If there are no such values, the frame is the whole document.
    """

    __slots__ = ("frame", "values")

    def __init__(self, content: object) -> None:
        self.values: list[bytes] = []
        self.frame = msgspec.json.encode(content, enc_hook=self._leave_gap)

    @property
    def base64_length(self) -> int:
        """The number of bytes of `pieces(as_text=False)`."""
        around = len(_BASE64_FIELD) + 1 - len(_TEXT_FIELD)
        return len(self.frame) + sum([around + 4 * -(-len(value) // 3) for value in self.values])

    def pieces(self, *, as_text: bool = True) -> Iterator[bytes]:
        """Yield the JSON in pieces that are quick to produce. Some pieces are empty.

        With `as_text`, values that are valid UTF-8 are encoded as text instead of base64.
        """
        first, *others = self.frame.split(b'"value":' + _GAP)
        yield first
        for value, behind in zip(self.values, others, strict=True):
            yield from _text_field(value) if as_text else _base64_field(value)
            yield b'"' + behind

    def _leave_gap(self, value: Deferred) -> msgspec.Raw:
        self.values.append(value.raw)
        return msgspec.Raw(_GAP)


def slices(data: bytes, size: int = PIECE_BYTES) -> Iterator[bytes]:
    """Yield bytes in pieces of at most `size`."""
    return (data[at : at + size] for at in range(0, len(data), size))


def _text_field(value: bytes) -> Iterator[bytes]:
    """Yield a value's field without the closing quote: as text if the value is valid UTF-8, otherwise as base64."""
    decoder = _Utf8Decoder()
    try:
        for piece in slices(value):
            decoder.decode(piece)
            yield b""
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        yield from _base64_field(value)
        return
    yield _TEXT_FIELD
    for piece in slices(value):
        yield _encode(decoder.decode(piece))[1:-1]


def _base64_field(value: bytes) -> Iterator[bytes]:
    yield _BASE64_FIELD
    for piece in slices(value):
        yield _encode(piece)[1:-1]


class DocumentReader:
    """Extracts the values from a JSON body as it arrives, leaving a label in the frame for each. See `value_for`.

    Labels begin with `nonce`, so that the sender cannot forge them. Methods raise InvalidRequest or TooLarge.
    """

    def __init__(self, nonce: bytes) -> None:
        self._nonce = nonce.hex()
        self._frame = bytearray()
        self._values: dict[bytes, bytes] = {}  # by label
        self._size = 0  # total bytes of `_values`
        self._current: _ValueReader | None = None
        self._left_over = b""  # trailing bytes that cannot be parsed until more arrive

    @property
    def size(self) -> int:
        """The number of bytes buffered so far."""
        return len(self._frame) + self._size + (self._current.decoded.tell() if self._current else 0)

    def feed(self, piece: bytes) -> None:
        """Take the next bytes of the body."""
        data, at = self._left_over + piece, 0
        # With these two escapes hidden, every quote begins or ends a string, and every backslash begins an escape.
        masked = data.replace(b"\\\\", b"__").replace(b'\\"', b"__") if b"\\" in data else data
        while True:
            if self._current is None:
                start = _VALUE_START.search(data, at)
                stop = start.end() if start else max(at, len(data) - _VALUE_START_BYTES)
                self._frame += data[at:stop]
                if start is None:
                    break
                self._current, at = _ValueReader(is_base64=bool(start[1])), stop
            elif (end := masked.find(b'"', at)) >= 0:
                self._current.add(data[at:end], is_last=True)
                self._end_value(self._current)
                at = end + 1
            else:
                unfinished = _UNFINISHED.search(masked, max(at, len(data) - _UNFINISHED_BYTES))
                stop = unfinished.start() if unfinished else len(data)
                self._current.add(data[at:stop], is_last=False)
                break
        self._left_over = data[stop:]
        self._check_sizes()

    def frame(self) -> bytes:
        """Return the JSON with labels in place of the values. Call this after the last piece."""
        return bytes(self._frame) + self._left_over

    def value_for(self, found: bytes) -> bytes:
        """Return the value for a label that was `found` in the frame."""
        return self._values.get(found, found)  # a field whose name is written with escapes stays in the frame

    def _end_value(self, value: _ValueReader) -> None:
        label = f"{self._nonce}{len(self._values)}".encode()
        self._frame += (base64.b64encode(label) if value.is_base64 else label) + b'"'
        self._values[label] = value.decoded.getvalue()  # without a copy
        self._size += value.decoded.tell()
        self._current = None

    def _check_sizes(self) -> None:
        if len(self._values) > MAX_BATCH_ITEMS:
            raise TooLarge(f"the body has more than {MAX_BATCH_ITEMS} items: split the call", limit=MAX_BATCH_ITEMS)
        if self._size + (self._current.decoded.tell() if self._current else 0) > MAX_CALL_BYTES:
            raise TooLarge(f"the values have more than {MAX_CALL_BYTES} bytes: split the call", limit=MAX_CALL_BYTES)
        if len(self._frame) > MAX_FRAME_BYTES:
            raise TooLarge(f"the body has more than {MAX_FRAME_BYTES} bytes besides its values", limit=MAX_FRAME_BYTES)


class _ValueReader:
    """Decodes the inside of a JSON string, from pieces that end between two characters."""

    def __init__(self, *, is_base64: bool) -> None:
        self.is_base64 = is_base64
        self.decoded = BytesIO()
        self._last_group = b""  # held back, because only the final base64 group may have padding

    def add(self, data: bytes, *, is_last: bool) -> None:
        try:
            if not self.is_base64 or b"\\" in data:
                data = _decode_text(b'"%b"' % data).encode()
            self.decoded.write(self._from_base64(data, is_last) if self.is_base64 else data)
        except (msgspec.DecodeError, ValueError):
            problem = "`value_base64` is not base64" if self.is_base64 else "`value` is not a JSON string in UTF-8"
            raise InvalidRequest(f"the body is invalid: a {problem}") from None
        if self.decoded.tell() > MAX_LARGE_VALUE_BYTES:
            raise TooLarge(f"a value has more than {MAX_LARGE_VALUE_BYTES} bytes", limit=MAX_LARGE_VALUE_BYTES)

    def _from_base64(self, data: bytes, is_last: bool) -> bytes:
        data = self._last_group + data
        stop = len(data) if is_last else max(0, len(data) - 1) // 4 * 4
        data, self._last_group = data[:stop], data[stop:]
        if b"\\" in data or (data.endswith(b"=") and not is_last):
            raise ValueError
        return _decode_base64(b'"%b"' % data)
