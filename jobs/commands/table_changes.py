"""The command that lists which timelines of a table have changed."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from ...cluster.base.support import formatting
from ...cluster.errors import Unavailable
from .common import ClusterOptions, cluster_options, note, show
from .data import cell

if TYPE_CHECKING:
    from ...cluster.access.catalog.table_changes import ChangesPage
    from ...cluster.api.client.sync_store import Table

_WAIT_S, _RETRY_S = 60.0, 0.5


@click.command()
@click.argument("table")
@click.option("--cursor", metavar="TEXT", help="Continue from the cursor that an earlier call printed.")
@click.option("--follow", "-f", is_flag=True, help="Keep printing changes, also after outages, until Ctrl-C.")
@cluster_options
def changes(table: str, cursor: str | None, follow: bool, cluster: ClusterOptions) -> None:
    """List the owners whose timelines have changed.

    Each line has an owner, escaped as by `owners`, and after a tab a version that its timeline has reached. An owner
    may come more than once. The line `restart` says that all owners follow: without --cursor, or if it is too old. The
    cursor goes to stderr at the end. With --json each page is one line, with its cursor.
    """
    with cluster.open() as store:
        try:
            for page in _pages(store.table(table), cursor, follow=follow):
                lines = ["restart"] * page.restart + [f"{cell(os.fsencode(o))}\t{v}" for o, v in page.changed]
                if lines or (cluster.as_json and (page.cursor != cursor or not follow)):
                    changed = [
                        {**formatting.text_fields("owner", os.fsencode(o)), "version": v} for o, v in page.changed
                    ]
                    show(page._asdict() | {"changed": changed}, "\n".join(lines), as_json=cluster.as_json)
                cursor = page.cursor
        except (KeyboardInterrupt, Unavailable):
            _note_cursor(cursor, cluster)
            raise
        _note_cursor(cursor, cluster)


def _pages(table: Table, cursor: str | None, *, follow: bool) -> Iterator[ChangesPage]:
    is_waiting = False
    while True:
        try:
            page = table.changes(cursor, wait_s=_WAIT_S * follow)
        except Unavailable as error:
            if not follow:
                raise
            if not is_waiting:
                note(f"{error}; waiting")
            is_waiting = True
            time.sleep(_RETRY_S)
        else:
            yield page
            cursor, is_waiting = page.cursor, False
            if not (page.more or follow):
                return


def _note_cursor(cursor: str | None, cluster: ClusterOptions) -> None:
    if cursor is not None and not cluster.as_json:
        note(f"continue with --cursor {cursor}")
