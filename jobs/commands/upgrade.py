"""The command that moves a running cluster to another release: upgrade."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from ...cluster.base.support import formatting
from .common import ClusterOptions, cluster_options, show, tell, timeout_option

if TYPE_CHECKING:
    from ...actors.control.upgrade import FinishResult, UpgradeResult


@click.command()
@click.option("--finish", is_flag=True, help="Allow the new release's formats and keys. This can't be undone.")
@click.option("--undo", is_flag=True, help="Return to the release before the upgrade.")
@click.option("--force", is_flag=True, help="Also stop nodes whose group has no redundancy. Calls may wait or fail.")
@timeout_option("for each step", default_s=600.0)
@cluster_options
def upgrade(finish: bool, undo: bool, force: bool, timeout_s: float, cluster: ClusterOptions) -> None:
    """Move the cluster to this release, without an outage.

    Install the new release in an environment beside the old one, at the same path on every machine, and run its
    `timetier upgrade`. Nodes restart in waves, as with `timetier restart`. Until --finish the cluster writes nothing
    that the old release can't read, and --undo goes back. If it is interrupted or leaves a group out, run it again.
    """
    if finish and undo:
        raise click.UsageError("pass --finish or --undo, not both")
    if finish and force:
        raise click.UsageError("--finish stops no node, and can't be forced")
    cluster.enter()
    from ...actors.control.upgrade import finish_upgrade, upgrade_cluster

    if finish:
        done = finish_upgrade(cluster.namespace, timeout_s=timeout_s, tell=tell)
        show(done, _finish_text(done), as_json=cluster.as_json)
        return
    found = upgrade_cluster(cluster.namespace, undo=undo, force=force, timeout_s=timeout_s, tell=tell)
    show(found, _upgrade_text(found, undo=undo), as_json=cluster.as_json)


def _upgrade_text(found: UpgradeResult, *, undo: bool) -> str:
    restarted = formatting.count(len(found["restarted"]), "actor")
    text = f"restarted {restarted}; the cluster runs timetier {found['version']} from {found['python']}"
    if found["restarted"] and not undo:
        text += "\nnext: `timetier upgrade --finish` once you trust it, or `timetier upgrade --undo`"
    return text


def _finish_text(done: FinishResult) -> str:
    return f"the upgrade to timetier {done['version']} is finished: cluster version {done['cluster_version']}"
