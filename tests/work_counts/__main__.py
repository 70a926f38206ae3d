"""Count the work of the most common calls, and print the table.

In brackets is the ratio to the last release, where it is not 1. Exit status 1 if a count is more than 3 % above the
committed table.
"""

from __future__ import annotations

import argparse
import sys

from .meter import CALLS_ARE_COMPARABLE, MEASURES, PARTS
from .operations import OPERATIONS, count_work
from .table import (
    COUNTS,
    MARGIN,
    RELEASE,
    RELEASE_COUNTS,
    Cell,
    Table,
    read_table,
    require_no_rise,
    rises,
    table_of,
    text_of,
)

_ONLY_THERE = "the table's Python calls are those of Python 3.11 on Linux, with the compiled modules"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.work_counts", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--write", action="store_true", help=f"rewrite {COUNTS.name}")
    choice.add_argument(
        "--explain",
        nargs=3,
        metavar=("OPERATION", "PART", "MEASURE"),
        help="list the functions, messages or methods of RocksDB behind a cell, by name, for a diff of two commits",
    )
    options = parser.parse_args()
    if options.explain:
        for word, known in zip(options.explain, (OPERATIONS, PARTS, MEASURES), strict=True):
            if word not in known:
                parser.error(f"--explain: {word!r} is none of {', '.join(known)}")
        _explain(Cell(*options.explain))
        return 0
    if options.write and not CALLS_ARE_COMPARABLE:
        parser.error(f"--write: {_ONLY_THERE}; after editing one of these, install again")
    table = table_of(count_work())
    if options.write:
        COUNTS.write_text(text_of(table))
    _show(table)
    try:
        require_no_rise(table, read_table(COUNTS))
    except AssertionError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def _explain(cell: Cell) -> None:
    counts, items = count_work()[cell.operation][cell.part, cell.measure], OPERATIONS[cell.operation].items
    for name, count in sorted(counts.items()):
        print(f"{count:>7}  {name}")
    print(f"{counts.total():>7}  in all" + (f", for {items:,} items" if items > 1 else ""))


def _show(table: Table) -> None:
    release = read_table(RELEASE_COUNTS)
    print(text_of(table, beside=release))
    if not CALLS_ARE_COMPARABLE:
        print(f"The calls are not compared: {_ONLY_THERE}.")
    found = list(rises(table, release).values())
    print(f"More than {MARGIN:.0%} above release {RELEASE}:", *found or ["nothing"], sep="\n  " if found else " ")


if __name__ == "__main__":
    sys.exit(main())
