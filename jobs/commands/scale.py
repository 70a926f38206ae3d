"""The command that changes the numbers of cache nodes, gateways and groups of a cluster, and its cold tier's store."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import click

from ...cluster.base.status.scaling import ActorChanges, BlockMoveStatus, BucketMoveStatus
from ...cluster.base.support import formatting
from ...cluster.errors import InvalidRequest
from ...cluster.model.placement.cold_placement import ObjectPrefix, checked_endpoint, checked_region, prefix_at
from .common import ByteRate, ClusterOptions, WithSubcommands, cluster_options, one_line, progress, show, timeout_option


def checked_by(check: Callable[[str], str]) -> Callable[[click.Context, click.Parameter, str | None], str]:
    """Return the callback of an option whose value is not quoted in errors, since it may hold credentials."""

    def callback(context: click.Context, parameter: click.Parameter, text: str | None) -> str:
        try:
            return "" if text is None else check(text)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return callback


def cold_prefix(url: str | None, endpoint: str, region: str) -> ObjectPrefix | None:
    """Return the prefix that --cold-url, --cold-endpoint and --cold-region name. Raises UsageError."""
    if url is None:
        if endpoint or region:
            raise click.UsageError("--cold-endpoint and --cold-region go with --cold-url")
        return None
    try:
        return prefix_at(url, endpoint, region)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=["--cold-url"]) from None


@click.command(cls=WithSubcommands)
@click.option("--cache-nodes", type=click.IntRange(1, 64), help="Number of cache nodes per storage group.")
@click.option("--gateways", type=click.IntRange(0, 64), help="Number of HTTP gateways per zone, on consecutive ports.")
@click.option("--storage-groups", type=click.IntRange(1, 1_000), help="Number of storage groups.")
@click.option("--cold-groups", type=click.IntRange(1, 1_000), help="Number of cold groups.")
@click.option(
    "--cold-url",
    metavar="URL",
    help="Move the cold tier to this prefix in an object store: s3://BUCKET/PREFIX, gs://... or az://...",
)
@click.option("--cold-endpoint", metavar="URL", callback=checked_by(checked_endpoint), help="The server of --cold-url.")
@click.option("--cold-region", metavar="NAME", callback=checked_by(checked_region), help="The region of --cold-url.")
@click.option("--cold-disks", is_flag=True, help="Move the cold tier from its object store to the nodes' disks.")
@click.option(
    "--rate",
    type=ByteRate("MiB/s", min=0),
    metavar="MiB/s",
    help="Maximum copy rate per node, in MiB/s or with a unit: 10MB/s. Alone, it changes the limit of the "
    "move under way, and 0 removes that limit.",
)
@timeout_option("for added nodes")
@cluster_options
def scale(
    cache_nodes: int | None,
    gateways: int | None,
    storage_groups: int | None,
    cold_groups: int | None,
    cold_url: str | None,
    cold_endpoint: str,
    cold_region: str,
    cold_disks: bool,
    rate: float | None,
    timeout_s: float,
    cluster: ClusterOptions,
) -> int:
    """Add or remove nodes, gateways and groups, or move the cold tier.

    Reads and writes continue meanwhile. Cache nodes hold no durable data, so they change at once, within any bounds in
    cache.nodes, where the autoscaler may change them later. For groups and the cold tier, data moves in the background,
    also after the command ends. The changes persist across `timetier down` and `up`.
    """
    prefix = cold_prefix(cold_url, cold_endpoint, cold_region)
    if cold_url and cold_disks:
        raise click.UsageError("pass --cold-url or --cold-disks, not both")
    has_cold = bool(cold_groups or cold_url or cold_disks)
    has_groups = storage_groups is not None or has_cold
    is_new_rate = rate is not None and not has_groups
    if sum(map(bool, (cache_nodes, gateways is not None, storage_groups, has_cold, is_new_rate))) != 1:
        raise click.UsageError(
            "pass one of --cache-nodes, --gateways, --storage-groups, --cold-groups, --cold-url and --cold-disks; "
            "or --rate, alone or with what starts a move; or a subcommand, such as status"
        )
    if rate == 0 and has_groups:
        raise click.UsageError("--rate 0 lifts the limit of a move that is under way: pass it alone")
    from ...cluster.model.placement.rebalancing import checked_rate

    mb_per_s = checked_rate(rate or 0.0)
    cluster.enter()
    if cache_nodes is not None:
        return _scale_cache(cache_nodes, timeout_s, cluster)
    if gateways is not None:
        return _scale_gateways(gateways, timeout_s, cluster)
    from ...actors.control import scale, scale_cold

    if is_new_rate:
        _control_move("rate", mb_per_s, timeout_s, cluster)
    else:
        start = (
            partial(scale.scale_storage, groups=storage_groups)
            if storage_groups is not None
            else partial(scale_cold.scale_cold, groups=cold_groups, to=scale_cold.DISKS if cold_disks else prefix)
        )
        with progress("starting nodes") as advance:
            start(
                cluster.namespace,
                mb_per_s=mb_per_s,
                timeout_s=timeout_s,
                progress=lambda done, total, what: advance(done, total),
            )
    return _show_moves(cluster)


def _order_command(name: str, help_text: str) -> click.Command:
    @click.command(name, help=help_text)
    @timeout_option("for the cluster")
    @cluster_options
    def command(timeout_s: float, cluster: ClusterOptions) -> int:
        cluster.enter()
        _control_move(name.replace("-", " "), 0.0, timeout_s, cluster)
        return _show_moves(cluster)

    return command


scale.add_command(_order_command("status", "Show the progress of a change of groups."))
scale.add_command(_order_command("pause", "Pause the move of data."))
scale.add_command(_order_command("resume", "Continue a paused move of data."))
scale.add_command(_order_command("roll-back", "Move the data back to where it came from."))


def _show_moves(cluster: ClusterOptions) -> int:
    from ...actors.monitoring import status

    found, cold = status.rebalancing_status(cluster.namespace), status.cold_rebalancing_status(cluster.namespace)
    lines = [_storage_text(found), _cold_text(cold)]
    if "moving" in (found["state"], cold["state"]):
        lines.append("progress: `timetier scale status`")
    show({**found, "cold": cold}, "\n".join(lines), as_json=cluster.as_json)
    return 0


def _control_move(order: str, mb_per_s: float, timeout_s: float, cluster: ClusterOptions) -> None:
    """Pause, resume, limit or roll back the changes of groups under way. Raises InvalidRequest if there is none."""
    from ...actors.control import scale, scale_cold
    from ...actors.monitoring import status

    if order == "status":
        return
    idle_states = ("none", "done")
    storage = status.rebalancing_status(cluster.namespace)["state"] not in idle_states
    cold = status.cold_rebalancing_status(cluster.namespace)["state"] not in idle_states
    if not storage and not cold:
        raise InvalidRequest("no number of groups is changing")
    if storage:
        scale.order_bucket_mover(cluster.namespace, order, mb_per_s=mb_per_s, timeout_s=timeout_s)
    if cold:
        scale_cold.order_block_mover(cluster.namespace, order, mb_per_s)


def _scale_cache(cache_nodes: int, timeout_s: float, cluster: ClusterOptions) -> int:
    from ...actors.control.scale import scale_cluster

    with progress("starting nodes") as advance:
        found = scale_cluster(
            cluster.namespace,
            cache_nodes=cache_nodes,
            timeout_s=timeout_s,
            progress=lambda done, total, what: advance(done, total),
        )
    changes = _change_lines(found)
    text = "\n".join([f"{cache_nodes} cache nodes per storage group", *(changes or ["nothing to change"])])
    show(found, text, as_json=cluster.as_json)
    return 0 if found["state"] == "serving" else 1


def _scale_gateways(count: int, timeout_s: float, cluster: ClusterOptions) -> int:
    from ...actors.control.gateways import scale_gateways

    found = scale_gateways(cluster.namespace, count, timeout_s)
    lines = [f"{count} gateway{'s' if count != 1 else ''} per zone"]
    lines += _change_lines(found)
    lines += [f"{one['node']}: {one['state']}: {one_line(one['reason'] or one['url'])}" for one in found["gateways"]]
    show(found, "\n".join(lines), as_json=cluster.as_json)
    return 0 if all(one["state"] == "serving" for one in found["gateways"]) else 1


def _change_lines(changes: ActorChanges) -> list[str]:
    parts = {"added": changes["added"], "removed": changes["removed"]}
    return [f"{what}: {', '.join(names)}" for what, names in parts.items() if names]


def _storage_text(found: BucketMoveStatus) -> str:
    """Return the progress of a change of storage groups as text."""
    groups = found.get("storage_groups")
    if found["state"] in ("none", "done"):
        return f"{groups} storage group{'s' if groups != 1 else ''}; nothing moves"
    if "buckets" not in found:
        return f"{found['state']}: {found.get('reason', '')}"
    lines = [
        f"{found['state']}: from {found['from_groups']} to {groups} storage group{'s' if groups != 1 else ''}, "
        f"{found['buckets_moved']:,} of {found['buckets']:,} buckets moved ({found['share']:.0%})"
    ]
    if found.get("moved_bytes"):
        lines[0] += f", {formatting.size(found['moved_bytes'])}"
    if found.get("max_mb_per_s"):
        lines.append(f"limit: {found['max_mb_per_s']:g} MiB/s per node")
    if (left_s := found.get("left_s")) and found["state"] == "moving":
        lines.append(f"about {formatting.duration(left_s)} left, {found['buckets_per_s']:,.0f} buckets/s")
    if found.get("reason") and found["state"] == "moving":
        lines.append(f"waits: {found['reason']}")
    return "\n".join(lines)


def _cold_text(found: BlockMoveStatus) -> str:
    """Return the progress of a change of cold groups as text."""
    groups = found.get("cold_groups")
    store, from_store = found.get("store"), found.get("from_store")
    goal = f"{groups} cold group{'s' if groups != 1 else ''}" + (f" on {store}" if store else "")
    if found["state"] in ("none", "done"):
        return f"{goal}; nothing moves"
    lines = [f"{found['state']}: from {found['from_groups'] if from_store == store else from_store} to {goal}"]
    if found.get("buckets_left") is not None:
        lines[0] += (
            f", {found['buckets_left']:,} buckets left; {formatting.size(found['moved_bytes'])} of blocks have moved"
        )
    if found.get("max_mb_per_s"):
        lines.append(f"limit: {found['max_mb_per_s']:g} MiB/s per node")
    if found.get("reason") and found["state"] == "moving":
        lines.append(f"waits: {found['reason']}")
    return "\n".join(lines)
