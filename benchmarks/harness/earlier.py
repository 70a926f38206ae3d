"""Runs today's benchmark on an earlier release, for a pair of figures."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import click

from .command import temporary_folder
from .layouts import with_imports_of

earlier_option = click.option(
    "--earlier",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="A checkout of an earlier release with its modules compiled.",
)


@contextlib.contextmanager
def with_earlier_release(checkout: Path, benchmark: Path) -> Iterator[Path]:
    """Provide a folder with the release as `timetier`, and with its `benchmarks`, of which one is today's.

    `benchmark`: that one's folder or file. It runs on the earlier harness, which knows how to start those nodes.
    """
    with temporary_folder("code") as code:
        (code / "timetier").symlink_to(checkout)
        shutil.copytree(checkout / "benchmarks", code / "benchmarks")
        copy = code / "benchmarks" / benchmark.name
        if benchmark.is_dir():
            shutil.copytree(benchmark, copy, dirs_exist_ok=True)
        for file in benchmark.rglob("*.py") if benchmark.is_dir() else [benchmark]:
            (copy / file.relative_to(benchmark)).write_text(with_imports_of(checkout, file.read_text()))
        yield code
