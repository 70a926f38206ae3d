"""Find the files to load: files, folders, patterns, archives, addresses and standard input.

A folder stands for all files below it, in the order of their paths. Skipped are what Spark and Kafka Connect leave
beside the data: names that begin with a dot or an underscore, and empty files. So are web pages and pictures, with a
note. Folders named `column=value` add that column to their files, as in Hive, Spark and DuckDB; its values are text.
Files of Delta, Iceberg and Hudi tables are refused, unless they are named one by one: then they get a note.
"""

from __future__ import annotations

import os
import re
import sys
import zipfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import pyarrow as pa
import pyarrow.fs

from ...cluster.errors import InvalidRequest
from ...cluster.infra.object_stores.files import open_files
from ...cluster.operations.backup.archive.listing import list_folder
from ...cluster.operations.backup.archive.redacted_uri import RedactedUri
from .table_formats import table_warning
from .unpacking import keep_copy, open_member

STANDARD_INPUT = "-"

_NO_VALUE = "__HIVE_DEFAULT_PARTITION__"
_PAGES = (".html", ".htm", ".md", ".pdf", ".png", ".jpg", ".jpeg", ".gif", ".css", ".js")
_PATTERN = re.compile(r"[*?\[]")


@dataclass(frozen=True)
class InputPlace:
    """One file to load.

    * `name`: for messages, without credentials.
    * `constants`: columns that the names of its folders give to each of its rows.
    * `path`: the file itself, if it is a local one.
    """

    name: str
    constants: dict[str, str | None] = field(default_factory=dict)
    path: Path | None = None
    opener: Callable[[], Any] | None = None  # of a file that is not a local one
    found_stamp: tuple[int, int] | None = None  # its size and time of change when it was found
    notes: tuple[str, ...] = ()  # about the files beside it

    @classmethod
    def of(cls, path: Path) -> InputPlace:
        """Return the place of a local file, which need not exist."""
        return cls(str(path), _constants(path.parts[:-1]), path)

    def open(self) -> Any:
        """Open the file for reading at any position. Raises OSError."""
        if self.opener is not None:
            return self.opener()
        assert self.path is not None
        return self.path.open("rb")

    def stamp(self) -> tuple[int, int] | None:
        """Return size and time of change, to detect a file that changes between two passes; None if it is missing."""
        if self.path is None:
            return self.found_stamp
        try:
            found = self.path.stat()
        except OSError:
            return None  # opening it raises a better error
        return found.st_size, found.st_mtime_ns


def find_places(names: Sequence[str]) -> list[InputPlace]:
    """Return the files that the names stand for: in the order given, those of one folder or pattern by path.

    Raises InvalidRequest if a name stands for no file.
    """
    places: list[InputPlace] = []
    for name in names:
        if name == STANDARD_INPUT:
            found = [_standard_input()]
        elif "://" in name:
            found = _at_address(name)
        else:
            found = _local(name)
        expanded: list[InputPlace] = []
        for place in found:
            expanded += _members(place) if place.name.lower().endswith(".zip") else [place]
        places += _without_pages(expanded)
    return places


def _without_pages(places: list[InputPlace]) -> list[InputPlace]:
    """Leave out files that never hold records, if there are others. The first remaining file gets a note."""
    pages = [place.name for place in places if place.name.lower().endswith(_PAGES)]
    if not pages or len(pages) == len(places):
        return places
    first, *others = [place for place in places if not place.name.lower().endswith(_PAGES)]
    more = f" and {len(pages) - 1:,} more" if len(pages) > 1 else ""
    return [replace(first, notes=(*first.notes, f"left out {pages[0]}{more}")), *others]


def _constants(folders: Iterable[str]) -> dict[str, str | None]:
    pairs = (folder.partition("=") for folder in folders)
    return {
        unquote(column): None if value == _NO_VALUE else unquote(value) for column, equals, value in pairs if equals
    }


# ---------------------------------------------------------------- folders and patterns


def _local(name: str) -> list[InputPlace]:
    path, filesystem = Path(name), pa.fs.LocalFileSystem()
    anchored = name if path.is_absolute() else f"./{name}"  # Arrow would take `logs:old` for an address
    if path.is_dir():
        found = list(_below(filesystem, anchored))
        if not found:
            raise InvalidRequest(f"{name} is a folder without files to load")
    elif path.exists():
        found = [name]
    elif _PATTERN.search(name):
        found = list(_matching(filesystem, *_split_pattern(anchored)))
        if not found:
            raise InvalidRequest(f"no file matches the pattern {name}")
    else:
        raise InvalidRequest(f"{name} is not a file: pass an existing one")
    notes = _table_notes(filesystem, map(os.path.realpath, found), "", is_named=path.is_file())
    return [replace(InputPlace.of(Path(each)), notes=notes) for each in found]


def _table_notes(filesystem: Any, paths: Iterable[str], prefix: str, *, is_named: bool) -> tuple[str, ...]:
    """Raise InvalidRequest if files are part of a table with a log; return a note if the user has named the file."""

    def names_in(folder: str) -> list[str]:
        try:  # a name without a slash would be another bucket
            return [entry.base_name for entry in list_folder(filesystem, folder)] if "/" in folder else []
        except (pa.ArrowException, OSError):  # folders above the given one may be closed to this user
            return []

    warning = table_warning(paths, names_in, prefix)
    if warning and not is_named:
        raise InvalidRequest(warning)
    return (warning,) if warning else ()


def _split_pattern(pattern: str) -> tuple[str, list[str]]:
    """Split a pattern into the folder above its first wildcard, and the names or wildcards below that."""
    parts = pattern.split("/")
    first = next(at for at, part in enumerate(parts) if _PATTERN.search(part))
    return "/".join(parts[:first]) or ("/" if pattern.startswith("/") else "."), [
        part for part in parts[first:] if part
    ]


def _matching(filesystem: Any, folder: str, parts: list[str]) -> Iterator[str]:
    """Yield the sorted paths of the files that match a pattern; a folder that matches stands for all its files."""
    if not parts:
        yield from _below(filesystem, folder)
    elif parts[0] == "**":
        start = len(folder.rstrip("/")) + 1
        yield from (path for path in _below(filesystem, folder) if _fits(path[start:].split("/"), parts))
    else:
        for entry in _entries(filesystem, folder, recursive=False):
            if _is_hidden(entry.base_name) or not fnmatchcase(entry.base_name, parts[0]):
                continue
            if entry.type == pa.fs.FileType.Directory:
                yield from _matching(filesystem, entry.path, parts[1:])
            elif len(parts) == 1:
                yield entry.path


def _fits(names: list[str], parts: list[str]) -> bool:
    if not parts:
        return True
    if parts[0] == "**":
        return any(_fits(names[at:], parts[1:]) for at in range(len(names)))
    return bool(names) and fnmatchcase(names[0], parts[0]) and _fits(names[1:], parts[1:])


def _below(filesystem: Any, folder: str) -> Iterator[str]:
    """Yield the sorted paths of all data files below a folder."""
    start = len(folder.rstrip("/")) + 1
    for entry in _entries(filesystem, folder, recursive=True):
        is_data = entry.type == pa.fs.FileType.File and entry.size != 0
        if is_data and not any(map(_is_hidden, entry.path[start:].split("/"))):
            yield entry.path


def _entries(filesystem: Any, folder: str, *, recursive: bool) -> list[Any]:
    found = list_folder(filesystem, folder, recursive=recursive)
    return sorted(found, key=lambda entry: entry.path)


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or (name.startswith("_") and "=" not in name)


# ---------------------------------------------------------------- addresses


def _at_address(address: str) -> list[InputPlace]:
    """Find the files at a URI, or else at its path as it is written: Spark names folders `hour=09%3A00`."""
    shown = RedactedUri(address)
    scheme, _, rest = address.partition("://")
    place, question, settings = rest.partition("?")
    folder, parts = _split_pattern(place) if _PATTERN.search(place) else (place, [])
    host, slash, below = folder.partition("/")
    problems = []
    for written in dict.fromkeys([below, quote(below, safe="/=:")]):
        try:
            filesystem, path = open_files(f"{scheme}://{host}{slash}{written}{question}{settings}")
            is_file = not parts and filesystem.get_file_info(path).type == pa.fs.FileType.File
            files = [path] if is_file else list(_matching(filesystem, path, parts))
            infos = filesystem.get_file_info(files)
        except (pa.ArrowException, OSError, ValueError) as error:
            problems.append(f"can't be read: {shown.clear(str(error))}")
            continue
        if files:
            notes = _table_notes(filesystem, files, f"{scheme}://", is_named=is_file)
            return [replace(_remote(filesystem, scheme, each), notes=notes) for each in infos]
        problems.append("is neither a file nor a folder with files to load")
    raise InvalidRequest(f"{shown.shown} {problems[0]}")  # only in the first are credentials as `clear` knows them


def _remote(filesystem: Any, scheme: str, info: Any) -> InputPlace:
    if isinstance(filesystem, pa.fs.LocalFileSystem):
        return InputPlace.of(Path(info.path))

    def open_unchanged() -> Any:
        """A load opens a file more than once."""
        opened, now = filesystem.open_input_file(info.path), filesystem.get_file_info(info.path)
        if (now.size, now.mtime_ns) != (info.size, info.mtime_ns):
            opened.close()
            raise OSError("it was replaced while it was read")
        return opened

    return InputPlace(
        f"{scheme}://{info.path}",
        _constants(info.path.split("/")[:-1]),
        opener=open_unchanged,
        found_stamp=(info.size or 0, info.mtime_ns or 0),
    )


# ---------------------------------------------------------------- archives and standard input


def _standard_input() -> InputPlace:
    return InputPlace("standard input", opener=keep_copy(sys.stdin.buffer), found_stamp=(0, 0))


def _members(archive: InputPlace) -> Iterator[InputPlace]:
    """Yield the files of a ZIP archive. Raises InvalidRequest."""
    try:
        with archive.open() as file:
            directory = zipfile.ZipFile(file)
    except (OSError, zipfile.BadZipFile) as error:
        raise InvalidRequest(f"{archive.name} can't be read as a ZIP archive: {error}") from None
    members, folders = [], defaultdict(list)
    for info in directory.infolist():
        parts = [part for part in info.filename.split("/") if part not in ("", ".", "..")]
        if parts and info.file_size:
            folders["/".join(["", *parts[:-1]])].append(parts[-1])
            members += [] if any(map(_is_hidden, parts)) else [("/".join(["", *parts]), info)]
    if not members:
        raise InvalidRequest(f"{archive.name} is an archive without files to load")
    counts = Counter(path for path, _ in members)
    if warning := table_warning(counts, lambda folder: folders.get(folder, ()), archive.name):
        raise InvalidRequest(warning)
    stamp = archive.stamp()
    for path, info in sorted(members, key=lambda member: member[0]):
        constants = {**archive.constants, **_constants(path.split("/")[:-1])}
        opener = partial(open_member, archive.open, directory, info)
        notes = ("the archive has several files of one name: all are read, in its order",) * (counts[path] > 1)
        yield InputPlace(archive.name + path, constants, opener=opener, found_stamp=stamp, notes=notes)
