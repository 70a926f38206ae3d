"""The commands that list, retry, reset and remove consumer groups."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import click

from ...cluster.base.status.consumers import GroupLag, lag_text
from ...cluster.base.support import formatting
from ...cluster.errors import InvalidRequest
from .common import ClusterOptions, cluster_options, one_line, show, table_of

if TYPE_CHECKING:
    from ...cluster.access.consumers.group_calls import Start
    from ...cluster.infra.scripting.effects import Script
    from ...cluster.infra.scripting.view import View

T = TypeVar("T")


@click.group(invoke_without_command=True)
@click.option("--table", help="Only the groups of this table.")
@cluster_options
def consumers(table: str | None, cluster: ClusterOptions) -> None:
    """List, retry, reset or remove consumer groups.

    Alone, it lists each group's workers, waiting owners and versions, longest wait, and the owners for which it has
    lost changes; then the owners whose work has failed most often, or is held too long.
    """
    if click.get_current_context().invoked_subcommand is not None:
        return
    from ...cluster.access.consumers.lag import measure_groups

    groups = _run(cluster, lambda view: measure_groups(view, table))
    headings = [
        "table",
        "group",
        "workers",
        "owners behind",
        "versions behind",
        "lag",
        "failing owners",
        "owners with lost changes",
    ]
    lines = [table_of(headings, list(map(_row, groups)))] if groups else ["there is no consumer group"]
    for lag in groups:
        if lag["unknown"]:
            lines.append(f"{lag['table']}/{lag['group']}: the lag is unknown: {one_line(lag['unknown'])}")
        for one in lag["failing_owners"]:
            failures = formatting.count(one["failures"], "time")
            lines.append(f"{lag['table']}/{lag['group']}: '{one_line(one['owner'])}' has failed {failures} in a row")
        for held in lag["held_owners"]:
            since = formatting.duration(held["held_s"])
            lines.append(f"{lag['table']}/{lag['group']}: work of '{one_line(held['owner'])}' has not ended in {since}")
    show({"groups": groups}, "\n".join(lines), as_json=cluster.as_json)


def _row(lag: GroupLag) -> list[str]:
    counts = [f"{count:,}{'' if lag['is_exact'] else '+'}" for count in (lag["owners"], lag["versions"])]
    waited = lag_text(lag, formatting.duration)
    return [
        lag["table"],
        lag["group"],
        str(lag["workers"]),
        *counts,
        waited,
        f"{lag['failing']:,}",
        f"{lag['lost_owners']:,}",
    ]


@consumers.command()
@click.argument("table")
@click.argument("group")
@cluster_options
def retry(table: str, group: str, cluster: ClusterOptions) -> None:
    """End the pauses of owners whose work has failed.

    Use it when you have removed the cause. Their counts of failures stay.
    """
    from ...cluster.access.consumers.groups import Group

    owners = _run(cluster, lambda view: Group(view, table, group).retry())
    outcome = f"retries {formatting.count(owners, 'owner')} now" if owners else "has no failed owner"
    text = f"group {group} of table {table} {outcome}"
    show({"table": table, "group": group, "owners": owners}, text, as_json=cluster.as_json)


@consumers.command()
@click.argument("table")
@click.argument("group")
@click.option(
    "--start",
    type=click.Choice(["all", "now"]),
    required=True,
    help="With `all`, deliver all items again; with `now`, skip all changes that are waiting.",
)
@cluster_options
def reset(table: str, group: str, start: Start, cluster: ClusterOptions) -> None:
    """Reset a group's positions. Its workers keep running."""
    from ...cluster.access.consumers.groups import Group

    _run(cluster, lambda view: Group(view, table, group).reset(start))
    begins = "with all that is there" if start == "all" else "with the next change"
    text = f"group {group} of table {table} starts again, {begins}"
    show({"table": table, "group": group, "start": start}, text, as_json=cluster.as_json)


@consumers.command()
@click.argument("table")
@click.argument("group")
@cluster_options
def remove(table: str, group: str, cluster: ClusterOptions) -> None:
    """Remove a group with its positions.

    Its workers get an error. One that is started afterwards creates the group again.
    """
    from ...cluster.access.consumers.groups import Group

    if not _run(cluster, lambda view: Group(view, table, group).remove()):
        raise InvalidRequest(f"table {table!r} has no group {group!r}: `timetier consumers` lists them")
    show({"table": table, "group": group}, f"removed group {group} of table {table}", as_json=cluster.as_json)


def _run(cluster: ClusterOptions, script: Callable[[View], Script[T]]) -> T:
    from ...cluster.api.client.sync_store import run_script

    with cluster.open() as store:
        return run_script(store, script)
