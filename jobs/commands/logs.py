"""The command that shows the logs of a cluster: logs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from ...actors.runtime.local_ray import find_local_ray
from ...actors.runtime.ray_session import default_data_dir
from ...cluster.api.connection.local_stores import is_local_folder
from ...cluster.base.support.iso_times import EXAMPLES, iso_ns
from ...cluster.errors import InvalidRequest, TimeTierError, Unavailable
from ...cluster.operations.logs.lines import FOLDER, LEVELS, Event
from ...cluster.operations.logs.reader import Merger, Query, read_folder
from .common import ClusterOptions, cluster_options, note, show

_LINES = 100
_POLL_S = 0.5
_ROUTER_S = 10.0
_MACHINES_S = 30.0

_Read = Callable[[], tuple[list[Event], dict[str, str]]]
"""Returns the new events, and the machines that were not read, each with the reason."""


def _since(text: str) -> int:
    """Parse a duration before now, or an ISO date or time, into microseconds since 1970."""
    from ...cluster.base.support.durations import parse_duration

    with contextlib.suppress(ValueError, OverflowError):
        return round((time.time() - parse_duration(text)) * 1e6)
    try:
        time_ns = iso_ns(text, "since")
    except InvalidRequest as error:
        raise click.BadParameter(error.fields["problem"]) from None
    if time_ns is None:
        raise click.BadParameter(f"{text!r} is not a duration such as 90s, 15m, 2h or 7d, or a time such as {EXAMPLES}")
    return time_ns // 1_000


@click.command()
@click.argument("nodes", metavar="[NODE]...", nargs=-1)
@click.option(
    "--follow", "-f", is_flag=True, help="Keep printing new lines until Ctrl-C; with --json, an object for each."
)
@click.option(
    "--lines",
    "-n",
    metavar="N",
    type=click.IntRange(min=0),
    help=f"Only the last N lines.  [default: {_LINES}, or all with --since]",
)
@click.option("--since", "since_us", metavar="TIME", type=_since, help="Only from then on: 15m, 7d, or an ISO time.")
@click.option("--level", type=click.Choice(LEVELS), default=LEVELS[0], help="Only lines of this level or a higher one.")
@cluster_options
def logs(
    nodes: tuple[str, ...], follow: bool, lines: int | None, since_us: int | None, level: str, cluster: ClusterOptions
) -> None:
    """Show the logs of all actors, merged by time.

    NODE is a name such as storage-0-1, router or sink, or its first parts, such as storage or gateway. The cluster need
    not run. With --address the logs of all its machines are read, else those in the data folder. Times are in UTC.
    """
    merger = Merger(Query(nodes, _LINES if lines is None and since_us is None else lines, since_us or 0, level))
    began_us = time.time_ns() // 1_000
    folder, read = _source(cluster, merger)
    events, missing = read()
    _note_missing(missing, {})
    if problem := _why_nothing(merger, folder):
        if not follow:
            raise InvalidRequest(problem)
        note(f"{problem}; waiting")
    if not follow:
        if events or cluster.as_json:
            result = {"events": [_fields(event) for event in events], "missing": missing}
            show(result, "\n".join(event.line() for event in events), as_json=cluster.as_json)
        return
    merger.follow(began_us)
    while True:
        for event in events:
            show(_fields(event), event.line(), as_json=cluster.as_json)
        time.sleep(_POLL_S)
        before, (events, missing) = missing, read()
        _note_missing(missing, before)


def _source(cluster: ClusterOptions, merger: Merger) -> tuple[Path, _Read]:
    """Return the data folder and how to read it: through Ray if the cluster may be elsewhere. Raises Unavailable."""
    folder = cluster.data_dir or default_data_dir()
    missing: dict[str, str] = {}
    if cluster.address is not None or (cluster.given_namespace is not None and find_local_ray(folder) is not None):
        try:
            cluster.enter()
        except Unavailable as error:
            if not (folder / FOLDER).is_dir():
                raise
            missing["other machines"] = error.message
        else:
            return _through_ray(cluster.namespace, folder, merger)
    return folder, lambda: (merger.merge([read_folder(folder, merger.query, merger.places)]), missing)


def _through_ray(namespace: str, folder: Path, merger: Merger) -> tuple[Path, _Read]:
    from ...actors.lifecycle.actor_calls import call_actor, find_actor
    from ...actors.monitoring.logs import ClusterLogs
    from ...cluster.base.node_names import ROUTER
    from ...cluster.model.config.model import Config
    from ...cluster.version import check_version

    try:
        router = find_actor(ROUTER, namespace)
        if router is None:
            raise Unavailable(f"no cluster is running in the Ray namespace {namespace!r}")
        hello = call_actor(router, "hello", timeout_s=_ROUTER_S)
        folder = Path(Config.of_running_cluster(call_actor(router, "config", timeout_s=_ROUTER_S)).data_dir)
    except TimeTierError as error:
        note(f"{error.message}; looking for logs in {folder} (--data-dir) on each machine")
    else:
        check_version(hello, is_client=True)  # the machines read their logs with the code of their own release
    machines = ClusterLogs(folder, merger)
    return folder, lambda: (machines.read(_MACHINES_S), machines.missing)


def _why_nothing(merger: Merger, folder: Path) -> str:
    """Return what is wrong if there is no log at all, or none of a node that was asked for; else ""."""
    if not merger.nodes and is_local_folder(folder):
        return f"the local store in {folder} keeps no logs: they go to its program's `logging`, under the name timetier"
    if not merger.nodes:
        return f"there are no logs in {folder}"
    unknown = [node for node in merger.query.nodes if not any(map(Query((node,)).selects, merger.nodes))]
    return f"there is no log of {unknown[0]!r}, only of {', '.join(sorted(merger.nodes))}" if unknown else ""


def _note_missing(missing: dict[str, str], before: dict[str, str]) -> None:
    for machine in sorted(missing.keys() - before.keys()):
        note(f"the logs of {machine} are missing: {missing[machine]}")


def _fields(event: Event) -> dict[str, Any]:
    return {"time": event.time, **event._asdict()}
