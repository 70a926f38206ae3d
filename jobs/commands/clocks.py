"""The command that shows the clocks of the storage nodes, and recovers from wrong ones."""

from __future__ import annotations

import click
import msgspec

from ...cluster.base.node_names import in_tiers
from ...cluster.base.support import formatting
from ...cluster.errors import Unavailable
from ...cluster.model.keys import MIN_TIMESTAMP
from ...cluster.model.messages import CLOCK_TOLERANCE_US, ClockReading
from .common import ClusterOptions, cluster_options, run_async, show


@click.command()
@click.option("--confirm", is_flag=True, help="Accept the clocks after a jump or a long stop; items expire by them.")
@click.option(
    "--reset-horizon", "table", metavar="TABLE", help="Lower a table's horizon now, as the next sink run would."
)
@cluster_options
def clocks(confirm: bool, table: str | None, cluster: ClusterOptions) -> None:
    """Show the clocks, or recover from a wrong one.

    When all clocks have jumped, or the whole cluster was stopped for more than a day, items don't expire by the new
    time until you --confirm it. If a wrong time has let a table expire, --reset-horizon makes it take new items again;
    what has expired stays gone.
    """
    if confirm and table is not None:
        raise click.UsageError("pass either --confirm or --reset-horizon")
    cluster.reach()
    run_async(_show_clocks(cluster, confirm) if table is None else _reset_horizon(cluster, table))


async def _show_clocks(cluster: ClusterOptions, confirm: bool) -> None:
    from ...actors.client.connection import connect_async
    from ...cluster.infra.scripting.clocks import read_clocks
    from ...cluster.infra.scripting.drive import drive

    async with await connect_async(namespace=cluster.namespace) as store:
        nodes = in_tiers(store.view.routing.topology.node_names(), "storage")
        readings = await drive(read_clocks(store.view, nodes, confirm=confirm), store.transport)
    fields = {
        node: {"error": one} if isinstance(one, str) else msgspec.structs.asdict(one) for node, one in readings.items()
    }
    lines = [f"{node}  {_describe(reading)}" for node, reading in readings.items()]
    show({"nodes": fields}, "\n".join(lines), as_json=cluster.as_json)
    if all(isinstance(reading, str) for reading in readings.values()):
        raise Unavailable("no storage node reports the time: see `timetier status`")


def _describe(reading: ClockReading | str) -> str:
    if isinstance(reading, str):
        return f"no answer: {formatting.one_line(reading)}"
    parts = [formatting.instant(reading.own_us)]
    if abs(reading.error_us) > CLOCK_TOLERANCE_US:
        direction = "ahead of" if reading.error_us > 0 else "behind"
        parts.append(f"{formatting.duration(reading.error_us / 1e6)} {direction} its group")
    if reading.jump_us:
        parts.append(f"not confirmed: items expire as of {formatting.instant(reading.deletion_time_us)}")
    return ", ".join(parts)


async def _reset_horizon(cluster: ClusterOptions, table: str) -> None:
    from ...actors.client.connection import connect_async
    from ...cluster.access.catalog.horizon_lowering import lower_horizon
    from ...cluster.access.catalog.table_drop import require_table
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.model.keys import table_bytes

    table_bytes(table)
    async with await connect_async(namespace=cluster.namespace) as store:
        await drive(require_table(store.view, table), store.transport)
        buckets, horizon = await drive(lower_horizon(store.view, table), store.transport)
    left = horizon if buckets and horizon != MIN_TIMESTAMP else None
    if not buckets:
        text = f"table {table} has no horizon that its retention does not explain"
    elif left is None:
        text = f"table {table} takes items of any age again"
    else:
        text = f"table {table} takes items with a timestamp from {left} on again"
    show({"table": table, "buckets": buckets, "horizon": left}, text, as_json=cluster.as_json)
