"""The command that lists the backups in a folder."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from ...cluster.base.support import formatting
from ...cluster.errors import InvalidRequest
from .common import ClusterOptions, absolute_uri, cluster_options, one_line, show, table_of, with_store

if TYPE_CHECKING:
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.operations.backup.upkeep.contents import ListedBackup


@click.command("list")
@click.argument("uri", required=False)
@cluster_options
def list_command(uri: str | None, cluster: ClusterOptions) -> None:
    """List backups with their times and tables.

    URI is the folder that holds the backups; it needs no cluster. Default: the configured backup.uri. A backup is
    `complete` (in JSON: `whole`) if all its files are there; `timetier backup --verify` also reads them.
    """
    from ...cluster.operations.backup.archive.target import Target
    from ...cluster.operations.backup.upkeep.contents import list_backups

    if uri is None:
        cluster.reach()
        if (uri := with_store(cluster.namespace, _configured_uri)) is None:
            raise InvalidRequest("pass the URI of the backups, or set backup.uri in the configuration")
    target = Target.of(absolute_uri(uri))
    if not (found := list_backups(target)):
        raise InvalidRequest(f"there is no backup in {target.uri}")
    show({"uri": target.uri, "backups": list(map(asdict, found))}, _text(found), as_json=cluster.as_json)


async def _configured_uri(store: ClusterStore) -> str | None:
    return store.config.backup.uri


def _text(found: list[ListedBackup]) -> str:
    from ...cluster.operations.backup.upkeep.contents import WHOLE

    headings = ["backup", "began", "state", "size", "cold files", "cluster", "tables"]
    rows = [
        [
            one.name,
            formatting.instant(one.began_us),
            "complete" if one.state == WHOLE else one.state,
            formatting.size(one.bytes),
            "copied" if one.has_cold_files else "referenced",
            one.cluster_id[:8],
            ", ".join(one.tables) or "none",
        ]
        if one.began_us is not None
        else [one.name, "", one.state, "", "", "", ""]
        for one in found
    ]
    problems = [one_line(f"{one.name}: {one.problem}") for one in found if one.problem]
    return "\n".join([table_of(headings, rows), *problems])
