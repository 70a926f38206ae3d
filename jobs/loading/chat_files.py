"""Read chats that WhatsApp exports as text: a date, a name and a message, which may continue on the next lines."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from .csv_files import CHUNK_CHARS, CHUNK_RECORDS, MAX_RECORD_CHARS
from .rejects import Rejects

_NUMBERS = r"\d{1,4}(?P<dash>[-./])\d{1,2}(?P=dash)\d{1,4},? \d{1,2}[:.]\d\d(?:[:.]\d\d)?"
_DATE = r"\d{1,4}(?P<dash>[-./])\s?\d{1,2}(?P=dash)\s?\d{1,4}"
_CLOCK = r"\d{1,2}(?:[:.]|\s?h\s?)\d\d(?:[:.]\d\d)?"
_WORDS = r"[^\d\]:-]{0,20}?"  # also unknown ones: such a message is rejected, not added to the one before
# The first message selects the narrowest form that fits it, so that few dates within messages are taken for new ones.
_FORMS = [
    re.compile(rf"\[?(?P<time>{time})(?:\] | - )(?:(?P<name>[^:]{{1,100}}): )?(?P<text>.*)", re.DOTALL)
    for time in (
        rf"{_NUMBERS}(?: [AaPp]\.?[Mm]\.?)?",
        rf"{_NUMBERS}(?:\s?[AaPp]\.?\s?[Mm]\.?)?",
        rf"{_DATE}(?!\d){_WORDS}{_CLOCK}{_WORDS}",
        rf"{_CLOCK}{_WORDS} {_DATE}",
    )
]
_NUMBER = re.compile(r"\d+")
_QUOTES = '"“”„«»「」'
_QUOTE = re.compile(f"[{_QUOTES}]")
_OPEN_QUOTE = re.compile(rf"^[^{_QUOTES}]*(?:\s[{_QUOTES}]|[“„«「])[^{_QUOTES}]*$")
_BIDI_CONTROLS = dict.fromkeys(map(ord, "\u200e\u200f\u202a\u202c\ufeff"))
_NARROW_SPACE = "\u202f"  # before AM and PM


def is_chat(beginning: bytes) -> bool:
    """Return whether a file begins with a message."""
    return _match_message(beginning.split(b"\n")[0].decode(errors="replace"), _FORMS) is not None


def _match_message(line: str, forms: list[re.Pattern[str]]) -> re.Match[str] | None:
    plain = line.translate(_BIDI_CONTROLS).replace(_NARROW_SPACE, " ")
    return next(filter(None, (form.match(plain) for form in forms)), None)


def read_chat(
    file: BinaryIO, rejects: Rejects, wanted: Sequence[str], notes: list[str]
) -> Iterator[tuple[list[dict[str, Any]], list[int]]]:
    """Yield the messages in chunks, as objects with `line`, `time`, `name` and `text`, with their line numbers.

    Notices of the app have no name. `line` distinguishes messages in the same minute. `wanted`: the columns that the
    load uses, that of the owner first.
    """
    used = [name.casefold() for name in wanted]
    line_ids = _LineIds(by_name=used[:1] == ["name"]) if "line" in used[1:] else None
    starts = _MessageStarts(notes)
    records: list[dict[str, Any]] = []
    numbers: list[int] = []
    size = 0
    is_orphan = False  # the first line of the present message was rejected
    for number, line in enumerate(_lines(file), 1):
        text = line.decode(errors="replace").rstrip("\r\n")
        size += len(line)
        if "\ufffd" in text and line.decode(errors="ignore").encode() != line:
            rejects.add(number, "not UTF-8", line.decode(errors="backslashreplace").rstrip("\r\n"))
            is_orphan = is_orphan or starts.message_in(text, number) is not None
            continue
        if message := starts.message_in(text, number):
            if len(records) >= CHUNK_RECORDS or size >= CHUNK_CHARS:
                yield records, numbers
                records, numbers, size = [], [], 0
            records.append({"line": line_ids.of(number, message) if line_ids else number, **message})
            numbers.append(number)
            is_orphan = False
        elif records and not is_orphan and size < CHUNK_CHARS:
            records[-1]["text"] += "\n" + text
        elif text.strip():
            rejects.add(number, "no message of a chat", text)
    if records:
        yield records, numbers


def _lines(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines. A carriage return alone ends one only if it does so among the first messages."""
    piece = file.readline(MAX_RECORD_CHARS)
    if not _has_message_after_return(piece.decode(errors="replace")):
        while piece:
            yield piece
            piece = file.readline(MAX_RECORD_CHARS)
        return
    rest = b""
    while piece:
        *whole, rest = (rest + piece).splitlines(keepends=True)
        yield from whole
        if len(rest) >= MAX_RECORD_CHARS:
            yield rest
            rest = b""
        piece = file.read(MAX_RECORD_CHARS)
    yield rest


def _has_message_after_return(text: str) -> bool:
    return any(_match_message(part, _FORMS) for part in text.split("\r")[1:])


class _MessageStarts:
    """Tells the first lines of messages from the further ones, by the look of the file's first message.

    A message that was pasted into another has a date and a name too, but the app writes those in another way.
    """

    def __init__(self, notes: list[str]) -> None:
        self._forms = _FORMS
        self._look: tuple[bool, int] | None = None  # whether the time is in brackets, and how many numbers it has
        self._notes = notes
        self._has_noted = False

    def message_in(self, text: str, number: int) -> dict[str, Any] | None:
        """Return `time`, `name` and `text` if the line begins a message."""
        if "\r" in text and _has_message_after_return(text):
            self._note_embedded(number)
        found = _match_message(text, self._forms)
        if found is None:
            return None
        look = found[0].startswith("["), len(_NUMBER.findall(found["time"]))
        if self._look is None:
            self._look, self._forms = look, _FORMS[: _FORMS.index(found.re) + 1]
        elif look != self._look:
            self._note_embedded(number)
            return None
        name, said = found["name"], found["text"]
        if name and _OPEN_QUOTE.search(name) and _QUOTE.search(said):  # Ann changed the subject to "Trip: Rome"
            name, said = None, f"{name}: {said}"
        return {"time": found["time"], "name": name, "text": said}

    def _note_embedded(self, number: int) -> None:
        if not self._has_noted:
            self._has_noted = True
            self._notes.append(
                f"line {number} has a message in another form than the first: such text is taken as pasted into the "
                "message before. If the file joins several exports, load each by itself"
            )


class _LineIds:
    """Line numbers as ids, which sort as text: there "10" would come before "9", so after it "9+10" is used.

    All others stay plain, as earlier releases have stored them. `by_name`: each person has a timeline.
    """

    def __init__(self, *, by_name: bool) -> None:
        self._by_name = by_name
        self._time = ""
        self._last: dict[str | None, str] = {}  # by timeline, of the messages at that time

    def of(self, number: int, message: dict[str, Any]) -> str:
        """Return the id of the next message."""
        if message["time"] != self._time:
            self._time, self._last = message["time"], {}
        timeline, text = message["name"] if self._by_name else None, str(number)
        if text < self._last.get(timeline, ""):
            text = f"{'9' * (len(text) - 1)}+{text}"
        self._last[timeline] = text
        return text
