"""The command that shows where a timeline and its items are stored, and why."""

from __future__ import annotations

import os

import click

from .common import ClusterOptions, cluster_options, show
from .times import TIME


@click.command()
@click.argument("table")
@click.argument("owner")
@click.argument("timestamp", type=TIME, required=False)
@click.option("--id", "item_id", help="Only the item with this id.  [default: all items at TIMESTAMP]")
@cluster_options
def explain(
    table: str,
    owner: str,
    timestamp: int | str | None,
    item_id: str | None,
    cluster: ClusterOptions,
) -> None:
    """Show where the timeline of OWNER is stored and why; with TIMESTAMP, also each item at that instant.

    TIMESTAMP is an ISO date or time, or an integer in the table's unit, as in `timetier put`: microseconds since 1970
    by default. Put `--` before a negative one.

    Shows replicas and their versions, rows of the storage tier by window, and cold links with the copies of their
    blocks; for an item its tier, its versions, and when it may sink.
    """
    if timestamp is None and item_id is not None:
        raise click.UsageError("--id selects one of the items at an instant: pass TIMESTAMP too")
    from ..explanation_text import explanation_text

    with cluster.open() as store:
        found = store.table(table).explain(
            os.fsencode(owner), timestamp, id=None if item_id is None else os.fsencode(item_id)
        )
    show(found.to_json(), explanation_text(found), as_json=cluster.as_json)
