"""The command that makes a cluster the owner of its prefix in an object store."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import click

from ...cluster.errors import InvalidRequest, TimeTierError
from .common import ClusterOptions, cluster_options, note, one_line, show, with_store

if TYPE_CHECKING:
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.infra.scripting.effects import Script
    from ...cluster.infra.scripting.view import View
    from ...cluster.operations.sink.settings import SinkSettings


@click.command()
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@cluster_options
def adopt(yes: bool, cluster: ClusterOptions) -> None:
    """Make this cluster the owner of its prefix.

    Only the owner of a prefix in an object store writes and removes there. A cluster whose data folders were copied,
    moved or put back only reads. Adopt the prefix if this cluster replaces the owner for good: its sink then removes
    every file in the folders of its cold groups that it has no link to. To keep both clusters, use `timetier scale
    --cold-url` instead.
    """
    if cluster.as_json and not yes:
        raise click.UsageError("--json requires --yes")
    cluster.enter()
    from ...cluster.operations.sink.ownership import NotOwner, check_prefix, claim_prefix

    try:
        url = with_store(cluster.namespace, lambda store: _run(store, check_prefix))
    except NotOwner as refusal:
        url = refusal.url
        note(one_line(f"this cluster does not own {url}: {refusal.why}", sys.stderr))
    else:
        show({"url": url, "adopted": False}, f"this cluster already owns {url}", as_json=cluster.as_json)
        return
    note(
        "Once it does, its sink removes every file in the folders of its cold groups that it has no link to: all, if "
        "it is a new cluster. The former owner then loses these items, and so do backups that only reference the "
        "files. A folder group-G/ whose G is no cold group in `timetier status` is never removed or erased: remove it "
        "by hand."
    )
    if not yes:
        click.confirm(f"adopt {url}?", abort=True, err=True)
    with_store(cluster.namespace, lambda store: _run(store, partial(claim_prefix, adopt=True), url))
    text = f"this cluster owns {url} now; `timetier sink --check-files` shows whether files are missing there"
    show({"url": url, "adopted": True}, text, as_json=cluster.as_json)


async def _run(
    store: ClusterStore, script: Callable[[View, SinkSettings, int], Script[object]], agreed: str = ""
) -> str:
    """Run a script on the prefix that gets new blocks, and return its URL. `agreed`: the URL that it must have."""
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.operations.sink.settings import SinkSettings

    topology = store.view.routing.topology
    if topology.goal_prefix is None:
        raise InvalidRequest("this cluster writes its cold files to disks: it has no prefix to adopt")
    if agreed not in ("", topology.goal_prefix.url):
        raise InvalidRequest(f"the cluster has begun to move away from {agreed}: nothing was adopted")
    await drive(script(store.view, SinkSettings(), topology.goal_cold_groups.start), store.transport)
    with contextlib.suppress(TimeTierError):  # else the alarm ends a minute later
        await store.router_call("check_prefixes")
    return topology.goal_prefix.url
