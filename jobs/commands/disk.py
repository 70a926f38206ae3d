"""Commands for the disks of cold nodes: list, retry, replace. The node does the work; a command only follows it."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypedDict

import click

from ...cluster.base.status.cold import DiskStatus, RebuildStatus
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.errors import InvalidRequest, TimeTierError, Unavailable
from .common import ClusterOptions, cluster_options, note, one_line, progress, show, table_of, with_store

if TYPE_CHECKING:
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.model.messages import Message


_POLL_S = 0.3
_CALL_TIMEOUT_S = 30.0
_ERASE_TIMEOUT_S = 600.0  # removing many files takes a while
_RESTART_WAIT_S = 120.0  # maximum wait for a node that does not respond; it resumes by itself after a restart
ALL = None

DiskProgress = Callable[[list[DiskStatus]], None]

_MIB = 1 << 20


class ListedDisk(DiskStatus):
    """A disk with the name of its node."""

    node: str


class SilentNode(TypedDict):
    """Stands in a list of disks for a node that does not report its disks."""

    node: str
    disk: None
    state: str  # "unknown"
    reason: str


def listed_disk(node: str, status: DiskStatus) -> ListedDisk:
    return {"node": node, **status}


@click.group()
def disk() -> None:
    """List, retry and replace the disks of cold nodes."""


@disk.command("list")
@cluster_options
def list_command(cluster: ClusterOptions) -> int:
    """Show the disks of all cold nodes.

    The exit status is 0 if all of them serve.
    """
    cluster.enter()

    disks, urls = with_store(cluster.namespace, _list_disks)
    lines = [disks_table(disks)] if disks else []
    lines += [
        f"cold group {group} has no disks: its files are in the object store {url}" for group, url in urls.items()
    ]
    stores = [{"group": group, "url": url} for group, url in urls.items()]
    show({"disks": disks, "object_stores": stores}, "\n".join(lines), as_json=cluster.as_json)
    return 0 if all(one["state"] == "serving" for one in disks) else 1


@disk.command()
@click.argument("node")
@click.argument("ordinal", type=click.IntRange(min=0))
@cluster_options
def retry(node: str, ordinal: int, cluster: ClusterOptions) -> int:
    """Check a failed or absent disk again.

    Use it when the disk has recovered or was mounted. NODE is a cold node, such as cold-0-1; ORDINAL is the number of
    its disk, as in `timetier disk list`.
    """
    cluster.enter()

    disks = with_store(cluster.namespace, lambda store: _retry_disk(store, node, ordinal))
    found = disks[ordinal]
    text = f"disk {ordinal} of {node} is {found['state']}"
    show({"node": node, **found}, text + (f": {found['reason']}" if found["reason"] else ""), as_json=cluster.as_json)
    return 0 if found["state"] in ("serving", "replacing") else 1


@disk.command()
@click.argument("node")
@click.argument("ordinal", type=click.IntRange(min=0), required=False)
@click.option("--all", "whole", is_flag=True, help="Replace all disks that do not serve, or the lost folder of a node.")
@click.option("--erase", is_flag=True, help="Erase the disk first. With --all, replace disks that serve, too.")
@click.option("--yes", is_flag=True, help="Erase without asking for confirmation.")
@click.option("--no-wait", is_flag=True, help="Only start the replacement; `timetier disk list` shows its progress.")
@cluster_options
def replace(
    node: str,
    ordinal: int | None,
    whole: bool,
    erase: bool,
    yes: bool,
    no_wait: bool,
    cluster: ClusterOptions,
) -> int:
    """Refill a disk from the other replicas.

    NODE is a cold node, such as cold-0-1; ORDINAL is the number of its disk, as in `timetier disk list`.

    First mount an empty disk in place of the old one, or pass --erase to empty the old one. The node does the work,
    also across restarts; this command only follows it. The exit status is 0 when the disk serves, or with --no-wait
    when the replacement has started.
    """
    if (ordinal is None) != whole:
        raise click.UsageError("pass the number of a disk, or --all")
    if erase and not yes:
        what = f"disk {ordinal}" if ordinal is not None else "all disks"
        if cluster.as_json:
            raise click.UsageError("--erase with --json requires --yes")
        click.confirm(
            f"erase {what} of {one_line(node, sys.stderr)}, and copy the files again from the other replicas?",
            abort=True,
            err=True,
        )
    cluster.enter()
    if whole:
        from ...actors.control.rebuild import restart_refused_node

        if restart_refused_node(node, cluster.namespace):
            note(f"{node} has restarted with an empty folder")
    result = _follow(cluster.namespace, node, ordinal, erase=erase, wait=not no_wait)
    found = {"node": node, "done": result.done, "seconds": round(result.seconds, 3)}
    show(
        {**found, "replaced": result.replaced, "disks": result.disks},
        _replacement_text(result),
        as_json=cluster.as_json,
    )
    return 0 if result.done or (no_wait and not result.failed) else 1


def _follow(namespace: str, node: str, ordinal: int | None, *, erase: bool, wait: bool) -> Replacement:

    with progress(f"filling disks of {node}, bytes") as draw:

        def on_poll(disks: list[DiskStatus]) -> None:
            rebuilds = [one.get("rebuild") for one in disks]
            known = [r for r in rebuilds if r is not None and r.get("bytes")]
            if known:
                done = sum(one["bytes"] for one in disks if "rebuild" not in one)
                draw(done + sum(r["bytes_done"] for r in known), done + sum(r["bytes"] for r in known))

        return with_store(
            namespace, lambda store: _replace_disks(store, node, ordinal, erase=erase, wait=wait, on_poll=on_poll)
        )


# ---------------------------------------------------------------- work


@dataclass
class Replacement:
    """Result of replacing disks.

    `replaced`: ordinals of the disks whose replacement was requested. `disks`: last reported state of the selected
    disks.
    """

    node: str
    replaced: list[int] = field(default_factory=list)
    disks: list[DiskStatus] = field(default_factory=list)
    seconds: float = 0.0

    @property
    def failed(self) -> list[DiskStatus]:
        """Disks that were taken out of service meanwhile, other than by a restart of the node."""
        from ...cluster.nodes.cold.disk import OPENING

        return [disk for disk in self.disks if disk["state"] in ("failed", "absent") and disk["reason"] != OPENING]

    @property
    def done(self) -> bool:
        """Whether all selected disks serve."""
        return all(disk["state"] == "serving" for disk in self.disks)


async def _list_disks(store: ClusterStore) -> tuple[list[ListedDisk | SilentNode], dict[int, str]]:
    """List all disks of all cold nodes, each with its `node`; a node that does not respond has one without a disk.

    Also return the URL of each group that is in an object store.
    """
    import asyncio

    topology = store.view.routing.topology
    urls = {group: prefix.url for group in topology.all_cold_groups if (prefix := topology.prefix_of(group))}
    names = [name for group in topology.all_cold_groups if group not in urls for name in topology.cold_nodes(group)]
    found = await asyncio.gather(*(_disks_or_reason(store, name) for name in names))
    return [disk for disks in found for disk in disks], urls


async def _replace_disks(
    store: ClusterStore, node: str, ordinal: int | None, *, erase: bool, wait: bool, on_poll: DiskProgress
) -> Replacement:
    """Make a node replace one disk, or all that do not serve (`ALL`; with `erase` also those that do).

    Returns when the disks are filled or one is taken out of service, or immediately without `wait`. `on_poll` is
    called with the state of the selected disks after every poll. Raises InvalidRequest, Unavailable.
    """
    import asyncio

    from ...cluster.model.messages import DiskReplace

    began_s = time.monotonic()
    disks = await _disks_of(store, node)
    if ordinal is not ALL and not 0 <= ordinal < len(disks):
        raise InvalidRequest(f"disk {ordinal}: {node} has disks 0 to {len(disks) - 1}")
    chosen = [ordinal] if ordinal is not ALL else [d["disk"] for d in disks if erase or d["state"] != "serving"]
    for number in chosen:
        if erase or disks[number]["state"] != "replacing":
            await _ask(store, node, DiskReplace(number, erase))
    selected = range(len(disks)) if ordinal is ALL else [ordinal]
    result = Replacement(node, chosen)
    while True:
        result.disks = [disk for disk in await _disks_with_retries(store, node) if disk["disk"] in selected]
        on_poll(result.disks)
        if not wait or result.done or result.failed:
            break
        await asyncio.sleep(_POLL_S)
    result.seconds = time.monotonic() - began_s
    return result


async def _retry_disk(store: ClusterStore, node: str, ordinal: int) -> list[DiskStatus]:
    """Make a node check a disk that is out of service again; return the new state of all its disks.

    Raises InvalidRequest, Unavailable.
    """
    from ...cluster.model.messages import DiskRetry

    await _ask(store, node, DiskRetry(ordinal))
    return await _disks_of(store, node)


async def _ask(store: ClusterStore, node: str, message: Message) -> Message:
    from ...actors.control.rebuild import check_cold_node
    from ...cluster.infra.transports.base import CallError
    from ...cluster.model.messages import DiskReplace, raise_failure

    check_cold_node(store.view.routing.topology, node)
    try:
        answer = await store.transport.call(
            node, message, _ERASE_TIMEOUT_S if isinstance(message, DiskReplace) else _CALL_TIMEOUT_S
        )
    except CallError as error:
        raise Unavailable(f"{node} does not respond: {error.message}") from None
    raise_failure(answer)
    return answer


async def _disks_of(store: ClusterStore, node: str) -> list[DiskStatus]:
    """Return the disks of a node. Raises Unavailable, with the node's reason, when it does not serve."""
    from ...cluster.model.messages import Status, StatusRequest

    answer = await _ask(store, node, StatusRequest())
    if not isinstance(answer, Status):
        raise Unavailable(f"{node} responded to StatusRequest with {type(answer).__name__}")
    status: NodeStatus = json.loads(answer.body)
    if "disks" not in status:
        raise Unavailable(f"{node} is {status['state']}: {status.get('reason', '')}")
    return status["disks"]


async def _disks_or_reason(store: ClusterStore, node: str) -> list[ListedDisk | SilentNode]:
    try:
        return [listed_disk(node, disk) for disk in await _disks_of(store, node)]
    except TimeTierError as error:
        return [SilentNode(node=node, disk=None, state="unknown", reason=error.message)]


async def _disks_with_retries(store: ClusterStore, node: str) -> list[DiskStatus]:
    """Return the disks of a node, retrying while it restarts: it resumes its work then. Raises Unavailable."""
    import asyncio

    deadline = time.monotonic() + _RESTART_WAIT_S
    while True:
        try:
            return await _disks_of(store, node)
        except Unavailable as error:
            if time.monotonic() > deadline:
                reason = f"{node} has not responded for {_RESTART_WAIT_S:.0f} s; it resumes by itself when it is back"
                raise Unavailable(f"{reason} ({error.message})") from None
            await asyncio.sleep(_POLL_S)


# ---------------------------------------------------------------- output


def _replacement_text(result: Replacement) -> str:
    text = disks_table([listed_disk(result.node, one) for one in result.disks])
    if result.done:
        held = sum(one["bytes"] for one in result.disks) / _MIB
        text += f"\n\ndone after {result.seconds:.1f} s: {held:,.1f} MiB on the disks"
    return text


def disks_table(disks: Sequence[ListedDisk | SilentNode]) -> str:
    """Format a table of disks, one per line, with the progress of those that are being refilled."""
    headings = ["node", "disk", "state", "files", "MiB", "free MiB", "folder", "remark"]
    return table_of(headings, [_row(one) for one in disks])


def _row(one: ListedDisk | SilentNode) -> list[str]:
    if one["disk"] is None:
        return [one["node"], "", one["state"], "", "", "", "", one_line(one["reason"])]
    figures = [f"{one['files']:,}", f"{one['bytes'] / _MIB:,.1f}", f"{one['free_bytes'] / _MIB:,.0f}"]
    remark = one["reason"] if "rebuild" not in one else _progress(one["rebuild"])
    return [one["node"], str(one["disk"]), one["state"], *figures, one["folder"], one_line(remark)]


def _progress(rebuild: RebuildStatus) -> str:
    if not rebuild.get("files"):
        text = rebuild["phase"]
    else:
        text = (
            f"{rebuild['files_done']:,} of {rebuild['files']:,} files, {rebuild['bytes_done'] / _MIB:,.1f} of "
            f"{rebuild['bytes'] / _MIB:,.1f} MiB, {rebuild['mb_per_s']:,.1f} MiB/s"
        )
        text += f" from {rebuild['peer']}" if rebuild["peer"] else ""
    return text + (f"; {rebuild['reason']}" if rebuild.get("reason") else "")
