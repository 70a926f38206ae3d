"""Read JSON: one object a line, or a document with a list of objects. An invalid record loses only that record.

Documents are read as a stream: only the record at hand is in memory. `find_records` chooses between the two forms and
finds the list within a document, by the columns that the user asks for.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, BinaryIO

from ...cluster.api.http.schema.surrogates import without_half_pairs
from ...cluster.base.support.formatting import first_of
from ...cluster.errors import InvalidRequest
from . import messenger_texts
from .column_names import loose, pick
from .csv_files import CHUNK_CHARS, CHUNK_RECORDS, MAX_RECORD_CHARS
from .json_scanner import JsonScanner, MalformedJson, Path, lists_of_objects
from .json_values import decode_json
from .rejects import Rejects

SAMPLE_BYTES = 1 << 20
TOP = "."  # as `--records`: the objects at the top of the document

_SAMPLE_LINES = 1_000
_SEARCHED_MIB = 64  # of a line that is too long for a record: how far a list of records is looked for
_TOO_LONG = f"longer than {MAX_RECORD_CHARS >> 20} MiB"
_MAX_NAMED = 10
_HALF_PAIRS = "halves of surrogate pairs, as in text that was cut within an emoji, became U+FFFD"
_REMEDY = (
    "write one object for each row, in pandas by df.reset_index().to_json(FILE, orient='records', lines=True); objects "
    "with their ids as names become a list by jq '[to_entries[] | {id: .key} + .value]'"
)

Records = Iterator[tuple[list[dict[str, Any]], list[int]]]
Where = Path | None  # the names that lead to the list of records in a document; None for one record a line


# ---------------------------------------------------------------- the form of a file


def find_records(
    open_file: Callable[[], BinaryIO], given: str | None, wanted: Sequence[str], name: str, notes: list[str]
) -> Where:
    """Return where the records of a file are.

    `given`: the path that the user names. `wanted`: the columns of owner and time come first in it. Raises
    InvalidRequest if the records may be in several lists.
    """
    if given is not None:
        return () if given == TOP else tuple(given.split("."))
    with open_file() as file:
        sample = file.read(SAMPLE_BYTES)
        if b"\n" not in sample.lstrip():
            sample += file.read(MAX_RECORD_CHARS)
    beginning = sample.lstrip(b" \t\r\n\x1e")[:1]
    if beginning not in (b"{", b"["):
        return None
    required = list(wanted[:2])
    has_records = False

    def is_found(names: set[str]) -> bool:
        nonlocal has_records
        fits = bool(required) and _has_all(names, required, loose)
        has_records |= fits
        return fits

    def blocks(file: BinaryIO) -> Iterator[bytes]:
        for count, block in enumerate(iter(lambda: file.read(1 << 20), b"")):
            if is_long and count >= _SEARCHED_MIB and not has_records:
                return
            yield block

    is_long = beginning == b"{" and _begins_overlong(sample)
    if is_long and not any(_fitting(lists_of_objects([sample], is_found), required)):
        with open_file() as file:  # the lines after it show whether it is a row or a document
            others = (line for line in _lines(file) if len(line) <= MAX_RECORD_CHARS and not line.isspace())
            rest = next(others, b"") + file.read(SAMPLE_BYTES)
        if rest.lstrip().startswith(b"{") and _has_lines(rest):
            sample = rest
    by_lines = beginning == b"{" and _has_lines(sample)
    if by_lines or beginning == b"[":
        found = lists_of_objects([sample], is_found)
    else:
        with open_file() as file:
            found = lists_of_objects(blocks(file), is_found)
    fitting = _fitting(found, required)
    if required and beginning == b"{" and fitting in ([], [()]):
        _refuse_columns(sample, found.get((), set()), required, name)
    if (by_lines or beginning == b"[") and (not required or () in fitting or not fitting):
        return None if by_lines else ()
    if is_long and fitting == [()]:
        return None
    if is_long and not fitting:
        raise InvalidRequest(
            f"{name} begins with a line that is {_TOO_LONG}, the limit for a record, and has no list of objects with "
            f"{' and '.join(map(repr, required))} in its first {_SEARCHED_MIB} MiB: pass --records if one comes later. "
            f"If it has them in another form, {_REMEDY}"
        )
    path = _chosen(found, required, name)
    if path:
        notes.append(f"read the list {_shown(path)!r} of the JSON document")
    return path


def _refuse_columns(sample: bytes, names: set[str], required: Sequence[str], file: str) -> None:
    """Raise InvalidRequest for a file with one object that holds all records by columns or by keys.

    pandas writes such files by default. `names`: those of the object.
    """
    if _has_all(names, required) and not set(required) <= names:  # a record with nested columns
        return
    scanner = JsonScanner([sample], len(sample))
    try:
        for _ in scanner.members():
            if scanner.peek() not in (b"{", b"["):
                return
            scanner.value()
    except MalformedJson:
        return
    if not names or scanner.peek() or (scanner.is_cut and len(sample) < SAMPLE_BYTES):
        return
    shown = first_of(sorted(names)[:_MAX_NAMED], len(names))
    raise InvalidRequest(
        f"{file} has a single object, and its fields ({shown}) are not records with {' and '.join(required)}: {_REMEDY}"
    )


def _begins_overlong(sample: bytes) -> bool:
    """Return whether the first line, and the first value in it, are too long for a record."""
    if len(sample.lstrip().partition(b"\n")[0]) <= MAX_RECORD_CHARS:
        return False
    return len(JsonScanner([sample], len(sample)).value()) > MAX_RECORD_CHARS


def _has_lines(sample: bytes) -> bool:
    """Return whether the first line is an object of its own, or else at least half of the lines are."""
    whole = total = 0
    for line in sample.split(b"\n", _SAMPLE_LINES)[:_SAMPLE_LINES]:
        if not line.strip():
            continue
        total += 1
        try:
            whole += isinstance(decode_json(without_half_pairs(line)), dict)
        except ValueError:
            continue
        if whole == total == 1:
            return True
    return 2 * whole >= total


def _has_all(names: set[str], required: Sequence[str], key: Callable[[str], str] = str) -> bool:
    keys = set(map(key, names))
    return all(key(column) in keys or key(column.partition(".")[0]) in keys for column in required)


def _fitting(found: dict[Path, set[str]], required: Sequence[str]) -> list[Path]:
    """Return the lists whose objects have the required columns, without those inside of such objects."""
    fitting = [path for path, names in found.items() if _has_all(names, required)]
    fitting = fitting or [path for path, names in found.items() if _has_all(names, required, loose)]
    return [path for path in fitting if not any(path[:length] in fitting for length in range(len(path)))]


def _chosen(found: dict[Path, set[str]], required: Sequence[str], name: str) -> Path:
    fitting = _fitting(found, required) if required else [path for path in found if path]
    if len(fitting) == 1:
        return fitting[0]
    having = f" with {' and '.join(map(repr, required))}" if required else ""
    lists = [f"{_shown(path)} ({', '.join(sorted(names)[:_MAX_NAMED])})" for path, names in found.items() if path]
    described = "; ".join(lists[:_MAX_NAMED]) or "none"
    if fitting:
        raise InvalidRequest(
            f"{name} has {len(fitting)} lists of objects{having}: pass --records with one: {described}"
        )
    raise InvalidRequest(
        f"{name} is a JSON document without a list of objects{having}; its lists: {described}. If it "
        f"has them in another form, {_REMEDY}"
    )


def _shown(path: Path) -> str:
    return ".".join(path) or TOP


# ---------------------------------------------------------------- reading


def read_json(
    open_file: Callable[[], BinaryIO],
    where: Where,
    rejects: Rejects,
    notes: list[str],
    wanted: Sequence[str],
    max_chars: int = MAX_RECORD_CHARS,
) -> Records:
    """Yield the objects of a file in chunks, with the line number of each; in a document, its number in the list.

    `wanted`: the columns that the load uses, that of the owner first. Raises InvalidRequest if nothing is at `where`.
    """
    records: list[dict[str, Any]] = []
    numbers: list[int] = []
    size = number = 0
    problem = ""
    with open_file() as file:
        scanner = JsonScanner(iter(lambda: file.read(SAMPLE_BYTES), b""), max_chars)
        texts = _lines(file, max_chars) if where is None else scanner.records(where)
        for number, text in enumerate(texts, 1):
            if text.isspace():
                continue
            problem = detail = ""
            record: Any = None
            if len(text) > max_chars:
                problem, detail = "malformed JSON", f"the record is longer than {max_chars >> 20} MiB (--max-record-mb)"
            else:
                try:
                    record = _decoded(text, wanted, notes)
                    if not isinstance(record, dict):
                        problem, detail = "not a JSON object", f"a {type(record).__name__}"
                    elif meant := messenger_texts.repaired(record):
                        record = meant
                        notes += [] if messenger_texts.NOTE in notes else [messenger_texts.NOTE]
                except (ValueError, RecursionError) as error:
                    problem, detail = "malformed JSON", str(error)
            if problem:
                rejects.add(number, problem, text.decode(errors="backslashreplace").rstrip("\r\n"), detail)
                continue
            records.append(record)
            numbers.append(number)
            size += len(text)
            if len(records) >= CHUNK_RECORDS or size >= CHUNK_CHARS:
                yield records, numbers
                records, numbers, size = [], [], 0
    if records:
        yield records, numbers
    if scanner.is_cut and not problem:  # else the record at the cut stands for what is missing
        rejects.add(number + 1, "malformed JSON", "", "the document ends before its list does")
    if where and not scanner.has_found and not scanner.is_cut:
        raise InvalidRequest(f"--records {_shown(where)!r} is not in the document: leave it out to search for the list")


def _decoded(text: bytes, wanted: Sequence[str], notes: list[str]) -> Any:
    """Decode a record, also with half a surrogate pair, which JSON allows and UTF-8 can't hold. Raises ValueError."""
    try:
        return decode_json(text)
    except ValueError:
        if (whole := without_half_pairs(text)) == text:
            raise
    record, written = decode_json(whole), json.loads(text)
    if wanted and isinstance(record, dict):
        owner = pick(written, wanted[0])
        if isinstance(owner, str) and owner != pick(record, wanted[0]):  # two owners might become one
            raise ValueError(f"{wanted[0]} has half of a surrogate pair")
    notes += [] if _HALF_PAIRS in notes else [_HALF_PAIRS]
    return record


def _lines(file: BinaryIO, max_chars: int = MAX_RECORD_CHARS) -> Iterator[bytes]:
    """Yield the lines of a file; of a line that is too long, only enough to detect this."""
    while line := file.readline(max_chars + 1):
        rest = line
        while rest and len(line) > max_chars and not rest.endswith(b"\n"):
            rest = file.readline(MAX_RECORD_CHARS)
        yield line
