"""Find the records within a JSON text of any size, by its brackets and strings alone; they are parsed elsewhere.

A path leads to the records by the names of objects. It leads through lists too: `chats.messages` are the messages of
all chats.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator

import msgspec

Path = tuple[str, ...]

_MAX_STRING_BYTES = 4 << 20
_MAX_LISTS = 1_000
_MAX_NAMES = 1_000  # of one list
_SPACE = re.compile(rb"[\s\x1e]*")  # 0x1E precedes each record of a JSON text sequence (RFC 7464)
_STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_STRUCTURE = re.compile(_STRING + rb'|["{}\[\]]', re.DOTALL)  # a quote alone: its string ends in a later block
_IN_STRING = re.compile(rb'[^"\\]*+(?:\\.[^"\\]*+)*+', re.DOTALL)
_TEXT = rb'[^"{}\[\]]++|' + _STRING  # of a value, between its brackets


def _within(depth: int) -> bytes:
    """Return a pattern for text between brackets, with brackets `depth` deep within."""
    inner = rb"|[{\[](?:" + _within(depth - 1) + rb")*+[}\]]" if depth else b""
    return _TEXT + inner


_OBJECT = re.compile(rb"\{(?:" + _within(4) + rb")*+\}", re.DOTALL)
_BETWEEN = re.compile(rb"[\s,]*+\{?")


def _object_end(data: bytes, start: int) -> int:
    """Return where an object ends, 0 if it does not end in this block or is nested deeply.

    Most records have no brackets within, and no escapes: then counting quotes shows whether a bracket is in a string.
    """
    end = data.find(b"}", start) + 1
    if not end or (
        data.count(b"{", start, end) == 1 and not data.count(b'"', start, end) % 2 and data.find(b"\\", start, end) < 0
    ):
        return end
    found = _OBJECT.match(data, start)
    return found.end() if found else 0


_SCALAR = re.compile(rb"[^\s,:{}\[\]\"]*")
_NAMES_AND_BRACKETS = re.compile(b"(" + _STRING + rb""")\s*:|""" + _STRING + rb'|["{}\[\]]', re.DOTALL)
_BRACE = ord("{")
_QUOTE, _OPENING, _CLOSING = ord('"'), frozenset(b"{["), frozenset(b"}]")


class MalformedJson(Exception):
    """Raised for a text that is not JSON between its records."""


class JsonScanner:
    """Reads a JSON text from blocks. A value longer than `max_bytes` is cut, so that its length shows this.

    `is_cut`: whether the text ended within a list or an object. `has_found`: whether `records` has found its path.
    """

    def __init__(self, blocks: Iterable[bytes], max_bytes: int) -> None:
        self._blocks = iter(blocks)
        self._max_bytes = max_bytes
        self._data = b""
        self._at = 0
        self.is_cut = False
        self.has_found = False

    def records(self, path: Path) -> Iterator[bytes]:
        """Yield the text of each record. Raises MalformedJson where the text is not JSON between the records."""
        while next_byte := self.peek():
            if next_byte == b",":  # lists are also written without their brackets
                self._at += 1
            else:
                yield from self._below(path)

    def _below(self, path: Path) -> Iterator[bytes]:
        next_byte = self.peek()
        self.has_found |= not path
        if next_byte == b"[":
            for _ in self.members():
                if path:
                    yield from self._below(path)
                    continue
                yield self.value()
                yield from self._whole_objects()
        elif not path:
            yield self.value()
        elif next_byte == b"{":
            for name in self.members():
                if name == path[0]:
                    yield from self._below(path[1:])
                else:
                    self.value()
        else:
            self.value()

    def _whole_objects(self) -> Iterator[bytes]:
        """Yield the objects that follow in the same block, as far as they are found quickly."""
        while found := _BETWEEN.match(self._data, self._at):
            start = found.end() - 1
            end = _object_end(self._data, start) if self._data[start : start + 1] == b"{" else 0
            if not end:
                return
            self._at = end
            yield self._data[start:end]

    def members(self) -> Iterator[str]:
        """Step through an object or a list: yield the name of each value ("" in a list), which the caller reads."""
        opening = self.peek()
        closing = b"}" if opening == b"{" else b"]"
        self._at += 1
        while (next_byte := self.peek()) != closing:
            if not next_byte:
                self.is_cut = True
                return
            if next_byte == b",":
                self._at += 1
            elif opening == b"[":
                yield ""
            else:
                name = self.value()
                if next_byte != b'"' or self.peek() != b":":
                    raise MalformedJson(f"malformed JSON: no name and colon at {name[:40]!r}")
                self._at += 1
                yield _text(name)
        self._at += 1

    def peek(self) -> bytes:
        """Return the next byte that is not blank, b"" at the end."""
        while True:
            found = _SPACE.match(self._data, self._at)
            assert found is not None
            self._at = found.end()
            if self._at < len(self._data):
                return self._data[self._at : self._at + 1]
            self._data, self._at = next(self._blocks, b""), 0
            if not self._data:
                return b""

    def value(self) -> bytes:
        """Return the text of the next value. At the end of the file it may be cut off."""
        first = self.peek()
        if first in (b"{", b"[", b'"'):
            return self._enclosed()
        text = b""
        while True:
            found = _SCALAR.match(self._data, self._at)
            assert found is not None
            text += found[0] if len(text) <= self._max_bytes else b""
            self._at = found.end()
            if self._at < len(self._data):
                break
            self._data, self._at = next(self._blocks, b""), 0
            if not self._data:
                break
        if not text:
            raise MalformedJson(f"malformed JSON: {first.decode(errors='replace')!r} where a value is expected")
        return text

    def _enclosed(self) -> bytes:
        """Return the text of a string, an object or a list."""
        parts: list[bytes] = []
        size = depth = 0
        while True:
            data, start = self._data, self._at
            stop = len(data)
            for found in _STRUCTURE.finditer(data, start):
                byte = data[found.start()]
                if byte in _OPENING:
                    depth += 1
                elif byte in _CLOSING:
                    depth -= 1
                elif found.end() == found.start() + 1:
                    stop = found.start()
                    break
                if not depth:
                    self._at = found.end()
                    parts.append(data[start : self._at])
                    return b"".join(parts)
            if size <= self._max_bytes:
                parts.append(data[start:stop])
                size += stop - start
            rest = data[stop:]
            if rest and size + len(rest) > self._max_bytes:
                rest, skipped = _without_text(rest)
                parts += [skipped] if size <= self._max_bytes else []
                size += len(skipped)
            block = next(self._blocks, b"")
            while size > self._max_bytes and rest == b'"' and block and b'"' not in block and b"\\" not in block:
                block = next(self._blocks, b"")  # all of it is within a string that is cut anyway
            self._data, self._at = (rest + block, 0) if block else (b"", 0)
            if not block:
                return b"".join([*parts, rest])


def _without_text(rest: bytes) -> tuple[bytes, bytes]:
    """Split text that begins with an unfinished string: what must be kept to find its end, and what is not needed."""
    found = _IN_STRING.match(rest, 1)
    assert found is not None
    return b'"' + rest[found.end() :], rest[: found.end()]


def _text(name: bytes) -> str:
    try:
        return str(msgspec.json.decode(name))
    except (msgspec.MsgspecError, ValueError):
        return name.decode(errors="replace")


def lists_of_objects(blocks: Iterable[bytes], is_found: Callable[[set[str]], bool]) -> dict[Path, set[str]]:
    """Return the paths of all lists of objects in a JSON text, with the names in their objects.

    Objects at the top count as a list with an empty path. The text may be cut off anywhere. `is_found`: decides by
    the names whether a list is the one to read; the rest of it is not examined then.
    """
    lists: dict[Path, set[str]] = {}
    found: set[Path] = set()
    stack: list[tuple[Path, set[str] | None, bool]] = [((), None, True)]  # path, names to collect, is it a list
    name: bytes | None = None
    data = b""
    for block in blocks:
        data += block
        at = 0
        while token := _NAMES_AND_BRACKETS.search(data, at):
            start, at = token.span()
            byte = data[start]
            if byte == _QUOTE:
                if token[1] is None and (at == start + 1 or not data[at : at + 99].strip()):
                    at = start  # it may end, or turn out to be a name, in the next block
                    break
                name = token[1]
                names = stack[-1][1]
                if name is not None and names is not None and len(names) < _MAX_NAMES:
                    names.add(_text(name))
            elif byte in _OPENING:
                path, _, in_list = stack[-1]
                if name is not None:
                    path = (*path, _text(name))
                    name = None
                is_record = byte == _BRACE and in_list and (path in lists or len(lists) < _MAX_LISTS)
                if is_record and path in found and (end := _object_end(data, start)):
                    at = end
                else:
                    stack.append((path, lists.setdefault(path, set()) if is_record else None, byte != _BRACE))
            else:
                name = None
                if len(stack) > 1:
                    path, names, _ = stack.pop()
                    if names is not None and path not in found and is_found(names):
                        found.add(path)
        else:
            at = len(data)
        data = data[at:]
        if len(data) > _MAX_STRING_BYTES:
            data, _ = _without_text(data)
    return lists
