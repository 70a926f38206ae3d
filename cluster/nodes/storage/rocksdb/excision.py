"""Cuts damaged table files out of a closed database, and keeps all of their rows that can be read.

RocksDB can't compact a file with a bad block, and has no call that removes one. So the file is dropped from the
MANIFEST, which is all that `ldb unsafe_remove_sst_file` does. That alone would lose its good blocks, and bring back
what they have replaced or deleted. So first the database is compared with a *view* of it without the file, over the
file's range of keys, and each row that differs is written or deleted again. These writes change nothing that can be
read, so a crash at any point does no harm.

Where the database can't be read, the view's rows will show. These *gaps* are recorded before the file goes
(`replica/upkeep/gaps.py`). The file itself goes to the folder `damaged`.

One bit in a footer or an index would lose all rows of its file that way. So such bits are flipped back first.
"""

from __future__ import annotations

import re
import shutil
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import chain
from pathlib import Path

from rocksdict import AccessType, Rdict

from ....base.support.durable_file import SystemNameOperations, write_durably
from ....base.support.key_ranges import KeyRange, covers, union
from ....base.support.open_files import LEAST_TABLES
from ....errors import Corrupt
from ...replica.state.engine import EngineFailed, RowsUnreadable
from ...replica.state.readable_rows import readable_rows
from ...replica.upkeep.gaps import note_gaps
from .checkpoint import manifest_of
from .engine import DAMAGED_FOLDER, FAMILY, RocksEngine, indicates_damage, rows_upwards
from .engine_space import tables_of
from .file_checks import TableCheck
from .frozen import uncached_up_to
from .garbage import SstFile
from .options import block_cache, database_options
from .tree_shape import TreeShape
from .wal_reader import manifest_without

VIEW_FOLDER = "view"
SOME_TABLE = "a table"
BATCH_BYTES = 1 << 20
_ALL_TABLES = -1  # as the limit of open files: RocksDB then opens each table at its start
_ROW_BYTES = 32  # that a row takes beside its key and value
_MISSING = "No such file or directory"
_TABLE = re.compile(r"\d+\.sst\b")
# RocksDB parses the properties of a table before it checks their sum, and then doesn't name the file.
_OF_PROPERTIES = re.compile("properties unsorted|bad entry in block|bad block contents")

_Row = tuple[bytes, bytes]


def damaged_table(error: str) -> str:
    """Return the name of the table file that an error of RocksDB is about, or `SOME_TABLE`; "" for none.

    A missing file does not count: it may come back.
    """
    if _MISSING in error:
        return ""
    found = _TABLE.search(error)
    return found[0] if found else SOME_TABLE if _OF_PROPERTIES.search(error) else ""


def cut_out(folder: Path, table: str, open_damaged: Callable[[], RocksEngine], check: Callable[[], None]) -> bool:
    """Cut a table out of the database in a folder, and any other that turns out damaged in its range of keys.

    `open_damaged`: opens it with `is_damaged`. `check`: called now and then; it raises to give up.
    Return False if a bit of the table was corrected instead: further damage shows when the database is used again.
    Raises Corrupt if more than table files is damaged or one is missing, EngineFailed, OSError.
    """
    doomed: dict[str, SstFile] = {}
    (folder / DAMAGED_FOLDER).mkdir(mode=0o700, exist_ok=True)
    while True:
        with _read_only(folder, checks_tables=False) as database:
            listed = tables_of(database)
        if table == SOME_TABLE:
            table = _first_that_fails_to_open(folder, listed, [name for name in listed if name not in doomed])
        if table in doomed or table not in listed:
            raise Corrupt(f"{table} is not what is damaged")
        if not TableCheck(table, listed[table].size).correct_bits(folder):
            doomed[table] = listed[table]
        elif not doomed:
            return False
        try:
            _keep_readable_rows(folder, doomed, open_damaged, check)
            break
        except (Corrupt, RowsUnreadable) as error:
            if not (table := damaged_table(str(error))):
                raise
    _set_aside(folder, doomed)  # first: once the MANIFEST lacks a table, RocksDB removes it at its next start
    name, content = _manifest_without(folder, doomed)
    write_durably(folder / name, content)
    for table in doomed:
        assert (folder / DAMAGED_FOLDER / table).exists(), "No damaged table is removed before it is set aside"
        (folder / table).unlink()
    return True


def _set_aside(folder: Path, tables: Iterable[str]) -> None:
    """Durably give tables a second name, or a copy, in the folder `damaged`."""
    names = SystemNameOperations()
    for table in tables:
        names.remove(folder / DAMAGED_FOLDER / table)  # of a cut that was interrupted; a copy may be incomplete
        names.link(folder / table, folder / DAMAGED_FOLDER / table)
    names.sync_folder(folder / DAMAGED_FOLDER)
    names.sync_folder(folder)


def _first_that_fails_to_open(folder: Path, listed: Mapping[str, SstFile], suspects: list[str]) -> str:
    """Search by halves, in views with only some tables. Return `SOME_TABLE` if all open."""

    def fails(count: int) -> bool:
        kept = set(suspects[:count])
        try:
            with _view_without(folder, {name: listed[name] for name in listed.keys() - kept}, open_files=_ALL_TABLES):
                return False
        except Corrupt:
            return True

    count = bisect_left(range(len(suspects) + 1), True, key=fails)
    return suspects[count - 1] if 0 < count <= len(suspects) else SOME_TABLE


def _keep_readable_rows(
    folder: Path, doomed: Mapping[str, SstFile], open_damaged: Callable[[], RocksEngine], check: Callable[[], None]
) -> None:
    """Make the database the same without some tables, except in gaps, and record these. All is then durable."""
    with ExitStack() as stack:
        view = stack.enter_context(_view_without(folder, doomed))  # first, since only it checks the write-ahead log
        engine = open_damaged()
        stack.callback(engine.abandon)
        if (facts := engine.spare.rows) is None:
            raise Corrupt("the facts of the replica are damaged, and so is their spare copy")
        gaps: list[KeyRange] = []
        for low, high in union((file.low, file.high) for file in doomed.values()):
            bounds = uncached_up_to(high)
            wanted = readable_rows(engine, low, high, lambda *gap: gaps.append(gap))
            _write_differences(engine, wanted, rows_upwards(view.iter(bounds), low, high, bounds), high, gaps, check)
        if gaps:
            note_gaps(engine, union(gaps), facts)
        engine.commit()
        engine.sync()


def _write_differences(
    engine: RocksEngine,
    wanted: Iterator[_Row],
    beneath: Iterator[_Row],
    high: bytes,
    gaps: list[KeyRange],
    check: Callable[[], None],
) -> None:
    """Write what makes the rows `beneath` into those `wanted`. `gaps` grows while the latter are read."""
    end = high, b""
    other, size = next(beneath, end), 0

    def count(name: bytes, row: bytes) -> None:
        nonlocal size
        size += len(name) + len(row) + _ROW_BYTES
        if size >= BATCH_BYTES:
            size = 0
            engine.commit()
            check()

    for row in chain(wanted, [end]):
        while other[0] < row[0]:
            if not covers(gaps, other[0]):
                engine.delete(other[0])
            count(other[0], b"")
            other = next(beneath, end)
        if row != other:
            engine.put(*row)
        if other[0] == row[0]:
            other = next(beneath, end)
        count(*row)


@contextmanager
def _view_without(folder: Path, doomed: Mapping[str, SstFile], open_files: int = LEAST_TABLES) -> Iterator[Rdict]:
    """Open the database as it will be. It stays valid while no table is removed, so while nothing is compacted."""
    place = folder / DAMAGED_FOLDER / VIEW_FOLDER
    shutil.rmtree(place, ignore_errors=True)
    place.mkdir(mode=0o700)
    try:
        for file in (*folder.glob("*.sst"), *folder.glob("*.log")):
            (place / file.name).symlink_to(Path("../..") / file.name)
        name, content = _manifest_without(folder, doomed)
        (place / name).write_bytes(content)
        (place / "CURRENT").write_text(f"{name}\n")
        with _read_only(place, checks_tables=True, open_files=open_files) as view:
            yield view
    finally:
        shutil.rmtree(place, ignore_errors=True)


@contextmanager
def _read_only(folder: Path, *, checks_tables: bool, open_files: int = LEAST_TABLES) -> Iterator[Rdict]:
    options = database_options(TreeShape.usual(16 << 20, 0), block_cache(8), open_files)
    options.set_paranoid_checks(checks_tables)
    try:
        database = Rdict(str(folder), options, column_families={FAMILY: options}, access_type=AccessType.read_only())
    except Exception as error:  # rocksdict raises plain Exception
        raise (Corrupt if indicates_damage(str(error)) else EngineFailed)(str(error)) from None
    try:
        yield database
    finally:
        database.close()


def _manifest_without(folder: Path, doomed: Mapping[str, SstFile]) -> tuple[str, bytes]:
    """Return the name of the MANIFEST, and its content without some tables."""
    name, _ = manifest_of(folder)
    tables = [(file.level, int(table.removesuffix(".sst"))) for table, file in doomed.items()]
    return name, manifest_without((folder / name).read_bytes(), tables)
