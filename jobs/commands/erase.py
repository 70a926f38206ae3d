"""The command that answers an erasure request: it deletes an owner in all tables, purges, and looks at the backups."""

from __future__ import annotations

import os
import sys
from dataclasses import asdict, dataclass, field

import click

from ...cluster.errors import Corrupt, InvalidRequest, TimeTierError
from ...cluster.support import formatting
from .common import ClusterOptions, absolute_uri, cluster_options, note, one_line, progress, run_async, show
from .sink import follow_sink


@dataclass(slots=True)
class _Result:
    """What an erasure has done.

    `items`: by each table in which the owner has or had a timeline, how many it had; None if that could not be told.
    `obstacles`: to the purge. `backups`: those in `backups_uri` that have one of these timelines, or are unreadable.
    """

    items: dict[str, int | None]
    backups_uri: str | None
    purged: bool = False
    obstacles: list[str] = field(default_factory=list)
    backups: list[str] = field(default_factory=list)
    backups_error: str = ""


@click.command()
@click.argument("owner")
@click.option("--backups", metavar="URI", help="Folder of the backups to look at.  [default: backup.uri]")
@click.option("--no-purge", is_flag=True, help="Leave the bytes to a later purge, or to erase_within.")
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@cluster_options
def erase(owner: str, backups: str | None, no_purge: bool, yes: bool, cluster: ClusterOptions) -> int:
    """Erase an owner's data from all tables and files.

    Deletes the timeline of OWNER in every table, purges as `timetier sink --purge` does, and names the backups that may
    still have the data. It first shows what it has found, and asks. The exit status is 1 if no table ever had this
    owner, if the purge fails, or if the backups can't be read; it is safe to run the command again.
    """
    if not yes and (cluster.as_json or not sys.stdin.isatty()):
        raise click.UsageError(
            f"this would delete the data of {owner!r} for ever: with --json, or without a terminal, it requires --yes"
        )
    backups = None if backups is None else absolute_uri(backups)
    cluster.reach()
    name = os.fsencode(owner)
    items, configured_uri = run_async(_find(cluster.namespace, name))
    if not items:
        raise InvalidRequest(f"nothing was erased: no table has, or had, the owner {owner!r}. Check the name")
    if not yes:
        note(f"{owner!r} has {_items_text(items)}")
        click.confirm("erase them for ever?", abort=True, err=True)
    run_async(_delete(cluster.namespace, name, list(items)))
    result = _Result(items, backups or configured_uri)
    if not no_purge:
        _purge(cluster.namespace, result)
    _search_backups(name, result)
    show(asdict(result), _text(owner, result), as_json=cluster.as_json)
    return 1 if result.obstacles or result.backups_error else 0


async def _find(namespace: str, owner: bytes) -> tuple[dict[str, int | None], str | None]:
    """Return `_Result.items`, and the configured folder of backups."""
    from ...actors.client.connection import connect_async
    from ...cluster.client.catalog.table_listing import written_tables
    from ...cluster.keys import MAX_TIMESTAMP
    from ...cluster.scripting.drive import drive
    from .data import count_if_quick

    items: dict[str, int | None] = {}
    async with await connect_async(namespace=namespace) as store:
        for name in sorted(await drive(written_tables(store.view, with_emptied=True), store.carrier)):
            table = store.table(name)
            if (await table.timeline(owner, limit=1, after=MAX_TIMESTAMP - 1)).version:  # reads no old items
                items[name] = await count_if_quick(table, owner)
        return items, store.config.backup.uri


async def _delete(namespace: str, owner: bytes, tables: list[str]) -> None:
    from ...actors.client.connection import connect_async

    async with await connect_async(namespace=namespace) as store:
        for name in tables:
            await store.table(name).delete_timeline(owner)


def _purge(namespace: str, result: _Result) -> None:
    from ...actors.router.sink_jobs import SinkOptions

    try:
        with progress("purging, buckets") as advance:
            run = run_async(follow_sink(namespace, SinkOptions(purge=True), advance))
    except TimeTierError as error:
        result.obstacles = [error.message]
        return
    result.purged = bool(run.get("purged"))
    if not result.purged:
        reasons = [*run.get("errors", ()), *run.get("erasure_waits_for", ())]
        result.obstacles = reasons or [f"the run {run['id']} of the sink has ended as {run['state']}"]


def _search_backups(owner: bytes, result: _Result) -> None:
    """An empty timeline counts too: the cold files of its backup may have what was deleted."""
    from ...cluster.backup.contents import tables_of_owner
    from ...cluster.backup.format import COLD_FOLDER
    from ...cluster.backup.reader import read_manifest
    from ...cluster.backup.redacted_uri import RedactedUri
    from ...cluster.backup.target import Target

    if (uri := result.backups_uri) is None:
        return
    result.backups_uri = RedactedUri(uri).shown
    try:
        target = Target.of(uri)
        for name in target.entries()[0]:
            try:
                may_have = name != COLD_FOLDER and bool(tables_of_owner(target, read_manifest(target, name), owner))
            except (Corrupt, InvalidRequest):
                may_have = True
            result.backups += [name] * may_have
    except TimeTierError as error:
        result.backups_error = error.message


def _items_text(items: dict[str, int | None]) -> str:
    return ", ".join(
        f"{'uncounted items' if found is None else formatting.count(found, 'item')} in table {table}"
        for table, found in items.items()
    )


def _text(owner: str, result: _Result) -> str:
    lines = [f"deleted from {owner!r}: {_items_text(result.items)}"]
    if result.purged:
        lines.append("no file of the cluster has these items any more; only the owner's name stays")
    elif result.obstacles:
        lines.append("no read returns these items, but files may still have them: the purge has failed")
        lines += [f"  {obstacle}" for obstacle in result.obstacles]
    else:
        lines.append("no read returns these items; files keep them until `timetier sink --purge`, or erase_within")
    if result.backups_uri is None:
        lines.append("no backups were searched: the configuration has no backup.uri, and --backups was not given")
    elif result.backups_error:
        lines.append(f"the backups could not be searched: {result.backups_error}")
    elif result.backups:
        lines.append(f"backups in {result.backups_uri} that may still have them: {', '.join(result.backups)}")
    else:
        lines.append(f"no backup in {result.backups_uri} has this owner")
    return "\n".join(map(one_line, lines))
