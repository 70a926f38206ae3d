"""The command that benchmarks a running cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from .common import ClusterOptions, cluster_options, progress, run_async, show, table_of

if TYPE_CHECKING:
    from ..bench.run import BenchOptions


@click.command()
@click.option("--table", default="bench", show_default=True, help="Table that the run writes to.")
@click.option(
    "--items",
    type=click.IntRange(25, 10_000_000),
    default=20_000,
    show_default=True,
    help="Number of items to load for the reads.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0.01, 3_600),
    default=1.0,
    show_default=True,
    help="Length of each run.",
)
@click.option("--repeats", type=click.IntRange(1, 1_000), default=3, show_default=True, help="Runs of each workload.")
@click.option(
    "--value-bytes",
    type=click.IntRange(16, 65_536),
    default=200,
    show_default=True,
    help="Size of each value.",
)
@click.option(
    "--only", multiple=True, metavar="WORKLOAD", help="Run only this workload, such as get1 or put100; may be repeated."
)
@click.option("--seed", default=0, show_default=True, help="Seed for the choice of items.")
@cluster_options
def bench(
    table: str,
    items: int,
    seconds: float,
    repeats: int,
    value_bytes: int,
    only: tuple[str, ...],
    seed: int,
    cluster: ClusterOptions,
) -> None:
    """Measure the speed of a running cluster.

    Repeats each workload from one process, and reports medians. It writes its own timelines, and deletes them at the
    end. To compare with other stores, run `python -m benchmarks.compare` in a checkout.
    """
    from ..bench.run import BenchOptions
    from ..bench.workloads import WORKLOADS

    unknown = [name for name in only if name not in WORKLOADS]
    if unknown:
        names = ", ".join(WORKLOADS)
        raise click.BadParameter(f"unknown workload {unknown[0]!r}: choose from {names}", param_hint="--only")
    options = BenchOptions(items, seconds, repeats, only or tuple(WORKLOADS), value_bytes, seed)
    cluster.enter()
    found = run_async(_run(cluster.address, cluster.namespace, table, options))
    show(found, _text(found), as_json=cluster.as_json)


async def _run(address: str | None, namespace: str, table: str, options: BenchOptions) -> dict[str, Any]:
    from ... import connect_async
    from ...cluster.api.client.sync_store import mark_reads_as_own
    from ..bench.run import run_bench

    async with await connect_async(address, namespace=namespace) as store:
        mark_reads_as_own(store)
        return await run_bench(store, table, options, progress)


def _text(found: dict[str, Any]) -> str:
    headings = ["workload", "items/s", "min", "max", "call p50 (us)", "call p99 (us)", "client CPU/item (us)"]
    rows = [
        [
            one["title"],
            *(f"{one['per_s'][which]:,.0f}" for which in ("median", "min", "max")),
            f"{one['p50_us']['median']:,.0f}",
            f"{one['p99_us']['median']:,.0f}",
            f"{one['cpu_us']['median']:,.2f}",
        ]
        for one in found["workloads"].values()
    ]
    lines = [
        f"table {found['table']}: {found['items']:,} items of {found['value_bytes']} bytes, loaded at "
        f"{found['loads_per_s']:,} items/s",
        "",
        table_of(headings, rows),
    ]
    if any(name.startswith("page") for name in found["workloads"]):
        lines.append("a page of the newest 20 items counts as one item")
    if found["merging"]:
        headings = ["writes", "items per batch", "fsyncs per replica", "messages per peer", "Prepares per 1,000 items"]
        names = ("items_per_batch", "fsyncs_per_batch", "messages_per_batch", "prepares_per_1000")
        rows = [
            [found["workloads"][workload]["title"], *(f"{cost[name]:g}" for name in names)]
            for workload, cost in found["merging"].items()
        ]
        lines += ["", "averages per batch; messages are counted in one direction:", table_of(headings, rows)]
    return "\n".join(lines)
