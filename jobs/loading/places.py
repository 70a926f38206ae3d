"""Find the files to load: files, folders, patterns, archives, addresses of `pyarrow.fs` and standard input.

A folder stands for all files below it, in the order of their paths. Skipped are what Spark and Kafka Connect leave
beside the data: names that begin with a dot or an underscore, and empty files. So are web pages and pictures, with a
note. Folders named `column=value` add that column to their files, as in Hive, Spark and DuckDB; its values are text.
"""

from __future__ import annotations

import re
import sys
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.fs

from ...cluster.backup.listing import list_folder
from ...cluster.backup.redacted_uri import RedactedUri
from ...cluster.errors import InvalidRequest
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
    first, *others = [place for place in places if place.name not in pages]
    more = f" and {len(pages) - 1:,} more" if len(pages) > 1 else ""
    return [replace(first, notes=(f"left out {pages[0]}{more}",)), *others]


def _constants(folders: Iterable[str]) -> dict[str, str | None]:
    pairs = (folder.partition("=") for folder in folders)
    return {
        unquote(column): None if value == _NO_VALUE else unquote(value) for column, equals, value in pairs if equals
    }


# ---------------------------------------------------------------- folders and patterns


def _local(name: str) -> list[InputPlace]:
    path = Path(name)
    if path.is_dir():
        found = list(_below(pa.fs.LocalFileSystem(), name))
        if not found:
            raise InvalidRequest(f"{name} is a folder without files to load")
    elif path.exists():
        found = [name]
    elif _PATTERN.search(name):
        found = list(_matching(pa.fs.LocalFileSystem(), *_split_pattern(name)))
        if not found:
            raise InvalidRequest(f"no file matches the pattern {name}")
    else:
        raise InvalidRequest(f"{name} is not a file: pass an existing one")
    return [InputPlace.of(Path(each)) for each in found]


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
    shown = RedactedUri(address)
    scheme, _, rest = address.partition("://")
    place, question, settings = rest.partition("?")
    try:
        if _PATTERN.search(place):
            folder, parts = _split_pattern(place)
            filesystem, path = pa.fs.FileSystem.from_uri(f"{scheme}://{folder}{question}{settings}")
            files = list(_matching(filesystem, path, parts))
        else:
            filesystem, path = pa.fs.FileSystem.from_uri(address)
            (info,) = filesystem.get_file_info([path])
            files = [path] if info.type == pa.fs.FileType.File else list(_below(filesystem, path))
        infos = filesystem.get_file_info(files)
    except (pa.ArrowException, OSError, ValueError) as error:
        raise InvalidRequest(f"{shown.shown} can't be read: {shown.clear(str(error))}") from None
    if not files:
        raise InvalidRequest(f"{shown.shown} is neither a file nor a folder with files to load")
    return [_remote(filesystem, scheme, each) for each in infos]


def _remote(filesystem: Any, scheme: str, info: Any) -> InputPlace:
    if isinstance(filesystem, pa.fs.LocalFileSystem):
        return InputPlace.of(Path(info.path))
    return InputPlace(
        f"{scheme}://{info.path}",
        _constants(info.path.split("/")[:-1]),
        opener=lambda: filesystem.open_input_file(info.path),
        found_stamp=(info.size or 0, info.mtime_ns or 0),
    )


# ---------------------------------------------------------------- archives and standard input


def _standard_input() -> InputPlace:
    return InputPlace("standard input", opener=keep_copy(sys.stdin.buffer), found_stamp=(0, 0))


def _members(archive: InputPlace) -> Iterator[InputPlace]:
    """Yield the files of a ZIP archive. Raises InvalidRequest."""
    try:
        with archive.open() as file, zipfile.ZipFile(file) as opened:
            names = [info.filename for info in opened.infolist() if info.file_size]
    except (OSError, zipfile.BadZipFile) as error:
        raise InvalidRequest(f"{archive.name} can't be read as a ZIP archive: {error}") from None
    names = sorted(name for name in names if not any(map(_is_hidden, name.split("/"))))
    if not names:
        raise InvalidRequest(f"{archive.name} is an archive without files to load")
    for name in names:
        constants = {**archive.constants, **_constants(name.split("/")[:-1])}
        opener = partial(open_member, archive.open, name)
        yield InputPlace(f"{archive.name}/{name}", constants, opener=opener, found_stamp=archive.stamp())
