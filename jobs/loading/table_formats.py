"""Recognise the files of Delta, Iceberg and Hudi tables. They keep deleted and replaced rows: only a log says which."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import PurePosixPath

_DATA_SUFFIXES = (".parquet", ".orc", ".avro")
_FORMATS = {  # the folder of its log, a part of the name of a file in that, and how to export the table
    "a Delta": ("_delta_log", ".json", "polars.scan_delta(TABLE).sink_parquet(FILE)"),
    "an Iceberg": ("metadata", ".metadata.json", "polars.scan_iceberg(TABLE).sink_parquet(FILE)"),
    "a Hudi": (".hoodie", "hoodie.properties", "spark.read.format('hudi').load(TABLE).write.parquet(FOLDER)"),
}


def table_warning(paths: Iterable[str], names_in: Callable[[str], Iterable[str]], prefix: str) -> str | None:
    """Return what to tell the user if one of the files is part of such a table.

    `names_in`: lists a folder. `prefix`: what precedes a path in messages.
    """
    folders = {folder for path in paths if path.endswith(_DATA_SUFFIXES) for folder in PurePosixPath(path).parents}
    for folder in sorted(folders):
        for kind, (log, part, export) in _FORMATS.items():
            if any(part in name for name in names_in(str(folder / log))):
                return (
                    f"{prefix}{folder} is {kind} table, whose files also hold deleted and replaced rows: export it by "
                    f"{export}, and load that"
                )
    return None
