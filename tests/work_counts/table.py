"""Tables of counts: their text, and their comparison."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

from .meter import CALLS, CALLS_ARE_COMPARABLE, MEASURES, PARTS, Work
from .operations import OPERATIONS

COMMAND = "python -m tests.work_counts"
COUNTS = Path(__file__).with_name("counts.txt")
RELEASE, RELEASE_COUNTS = "0.9", Path(__file__).with_name("release_0_9.txt")
MARGIN = Decimal("0.03")
COMPARABLE = tuple(measure for measure in MEASURES if measure != CALLS or CALLS_ARE_COMPARABLE)


class Cell(NamedTuple):
    operation: str
    part: str
    measure: str

    def __str__(self) -> str:
        return " ".join(self)


Table = dict[Cell, Decimal]


def table_of(work: Mapping[str, Work]) -> Table:
    """Return the totals of each operation's work, for one item."""
    return {
        Cell(name, part, measure): Decimal(its[part, measure].total()) / OPERATIONS[name].items
        for name, its in work.items()
        for part in PARTS
        for measure in MEASURES
    }


def read_table(path: Path) -> Table:
    (_, _, *measures), *rows = (line.split() for line in path.read_text().splitlines() if line)
    return {
        Cell(operation, part, measure): Decimal(count)
        for operation, part, *counts in rows
        for measure, count in zip(measures, counts, strict=True)
    }


def text_of(table: Table, beside: Table | None = None) -> str:
    """Return a line for each part of each operation. `beside`: add the ratios to this table, where they are not 1."""
    width = 9 if beside is None else 16

    def line(operation: str, part: str, counts: Iterable[str]) -> str:
        return f"{operation:<15}{part:<8}{''.join(count.rjust(width) for count in counts)}\n"

    def shown(cell: Cell) -> str:
        count = table[cell]
        former = count if beside is None or cell.measure not in COMPARABLE else beside.get(cell, count)
        if count == former:
            return str(count)
        return f"({count / former:.3f}) {count}" if former else f"(new) {count}"

    blocks = (
        "".join(line(name, part, (shown(Cell(name, part, measure)) for measure in MEASURES)) for part in PARTS)
        for name in dict.fromkeys(cell.operation for cell in table)
    )
    return "\n".join([line("operation", "part", MEASURES), *blocks])


def rises(table: Table, limits: Table, measures: Iterable[str] = COMPARABLE) -> dict[Cell, str]:
    """Return the cells of `limits` that `table` exceeds by more than the margin, each with a line for people."""
    return {
        cell: f"{cell}: {table[cell]} instead of {limit}" + (f" (+{table[cell] / limit - 1:.1%})" if limit else "")
        for cell, limit in limits.items()
        if cell.measure in measures and table[cell] > limit * (1 + MARGIN)
    }


def require_no_rise(table: Table, limits: Table, measures: Iterable[str] = COMPARABLE) -> None:
    """Raise AssertionError if there are `rises`."""
    if found := rises(table, limits, measures):
        lines = (
            f"more than {MARGIN:.0%} above {COUNTS.name}:",
            *(f"  {line}" for line in found.values()),
            f"`{COMMAND} --explain {next(iter(found))}` lists what is behind a cell.",
            f"If the work is needed, run `{COMMAND} --write`, and say why in the commit.",
        )
        raise AssertionError("\n".join(lines))
