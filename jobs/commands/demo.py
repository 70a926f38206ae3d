"""The command that demonstrates all three tiers with real events."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import click

from .common import json_option, note, progress, show, table_of

_SHOWN_APART = ("ages", "data_up_to_age", "reads_up_to_age", "disks", "costs")


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="New or empty data folder, which is kept.  [default: a temporary one]",
)
@click.option("--seed", default=0, show_default=True, help="Random seed that selects items to read and actors to kill.")
@json_option
def demo(data_dir: Path | None, seed: int, as_json: bool) -> int:
    """Load, read, sink and compare a quarter of a million real events, and kill actors meanwhile.

    Starts a cluster of its own and stops it at the end. The exit status is 1 if any item is lost or different.
    """
    from ..demo import DemoReport, run_demo
    from ..tiers_text import curves_text

    report: DemoReport = run_demo(data_dir, progress, seed=seed)
    fields = dataclasses.asdict(report)
    costs = fields.pop("costs_text")
    figures = {name: value for name, value in fields.items() if name not in _SHOWN_APART}
    rows = [
        [name, f"{value:,}" if isinstance(value, (int, float)) else ", ".join(value)] for name, value in figures.items()
    ]
    curves = curves_text(report.data_up_to_age, report.reads_up_to_age, "share of the newest pages")
    show(fields, f"{table_of(['figure', 'value'], rows)}\n\n{curves}\n\n{costs}", as_json=as_json)
    if not report.good:
        note("timetier: the demonstration found lost or different items")
    return 0 if report.good else 1
