"""The command that shows how much data of each age every tier holds, how much of it is read, and what it costs."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from ...cluster.base.support import formatting
from ...cluster.base.support.formatting import money
from .common import ClusterOptions, cluster_options, one_line, progress, run_async, show, table_of

if TYPE_CHECKING:
    from ...cluster.model.config.model import PricesConfig
    from ...cluster.model.placement.topology import Topology
    from ...cluster.operations.admin.costs import Costs
    from ...cluster.operations.admin.tiers import Survey, TableTiers


_BAR_CHARS = 25


@click.command()
@click.option("--table", help="Only this table.  [default: all tables with data]")
@click.option("--exact", is_flag=True, help="Query every bucket instead of a sample.")
@click.option(
    "--error",
    type=click.FloatRange(min=0.0, max=1.0, min_open=True),
    default=0.05,
    metavar="SHARE",
    show_default=True,
    help="Acceptable relative error of the sample: 0.05 is 5%.",
)
@cluster_options
def tiers(
    table: str | None,
    exact: bool,
    error: float,
    cluster: ClusterOptions,
) -> None:
    """Show data and reads by age and tier, and what they cost.

    Ages are based on the items' timestamps. Storage and cold figures come from a sample of buckets, which grows until
    it meets --error. Costs come from measured bytes and requests.
    """
    cluster.reach()

    with progress("querying buckets") as advance:
        found, prices, topology = run_async(
            run_tiers(cluster.namespace, table=table, exact=exact, error=error, progress=advance)
        )
    show(survey_json(found, prices, topology), survey_text(found, prices, topology), as_json=cluster.as_json)


async def run_tiers(
    namespace: str,
    *,
    table: str | None = None,
    exact: bool = False,
    error: float = 0.05,
    progress: Callable[[int, int | None], None] = lambda done, total: None,
    freeing_s: float = 0.0,
) -> tuple[Survey, PricesConfig, Topology]:
    """Survey the cluster in a Ray namespace; return the survey, the configured prices and the topology.

    Raises Unavailable when there is no such cluster or a storage group does not respond, InvalidRequest for an unknown
    table.
    """
    from ...actors.client.connection import connect_async
    from ...cluster.infra.scripting.drive import drive
    from ...cluster.operations.admin.tiers import survey

    async with await connect_async(namespace=namespace) as store:
        if table is not None:
            store.table(table)
        now_us = time.time_ns() // 1_000
        script = survey(
            store.view, now_us=now_us, table=table, exact=exact, error=error, progress=progress, freeing_s=freeing_s
        )
        return await drive(script, store.transport), store.config.prices, store.view.routing.topology


# ---------------------------------------------------------------- JSON


def survey_json(survey: Survey, prices: PricesConfig, topology: Topology) -> dict[str, Any]:
    """Return the survey as one JSON object: figures by age, curves as cumulative shares, costs per month."""
    from ...cluster.model.timelines.ages import BIN_NAMES

    return {
        "asked_at_us": survey.asked_at_us,
        "exact": survey.exact,
        "seconds": round(survey.seconds, 3),
        "ages": list(BIN_NAMES),
        "tables": [_table_json(tiers, prices, topology, survey.objects_share) for tiers in survey.tables],
        "reads_since_us": survey.reads_since_us,
        "disks": disks_json(survey),
        "requests": _requests_json(survey, prices),
        "costs": costs_json(survey, prices, topology),
        "prices": prices.model_dump(),
        "storage_replicas": topology.storage_replicas,
        "cold_replicas": topology.cold_replicas,
        "silent": survey.silent,
    }


def disks_json(survey: Survey) -> dict[str, Any]:
    """Return what the tiers take on disk, and in object stores."""
    uses = {"storage": survey.storage, "cold": survey.cold, "object_store": survey.objects}
    return {"measured_at_us": survey.disks_at_us, **{name: asdict(use) for name, use in uses.items()}}


def _requests_json(survey: Survey, prices: PricesConfig) -> dict[str, Any] | None:
    from ...cluster.operations.admin.object_requests import priced

    found = survey.requests
    if found is None:
        return None
    return {**asdict(found), "costs": priced(found.counted, prices), "costs_per_month": priced(found.per_month, prices)}


def costs_json(survey: Survey, prices: PricesConfig, topology: Topology) -> dict[str, float | None]:
    """Return the costs per month."""
    from ...cluster.operations.admin.costs import costs_of

    fields: dict[str, float | None] = {**_costs_json(costs_of(survey, prices, topology))}
    if not survey.is_complete:
        fields["saving_share"] = None
    return fields


def _table_json(tiers: TableTiers, prices: PricesConfig, topology: Topology, objects_share: float) -> dict[str, Any]:
    from ...cluster.operations.admin.costs import costs_of_table

    figures = asdict(tiers)
    for name in ("storage_error", "cold_error"):
        if not math.isfinite(figures[name]):
            figures[name] = None  # JSON can't represent it
    return {
        **figures,
        "data_up_to_age": [round(share, 6) for share in tiers.data_curve()],
        "reads_up_to_age": [round(share, 6) for share in tiers.read_curve()],
        "costs": _costs_json(costs_of_table(tiers, prices, topology, objects_share)),
    }


def _costs_json(costs: Costs) -> dict[str, float]:
    sums = {"total": costs.total, "disks": costs.disks, "saving_share": costs.saving_share}
    return {name: round(value, 6) for name, value in {**asdict(costs), **sums}.items()}


# ---------------------------------------------------------------- text


def survey_text(survey: Survey, prices: PricesConfig, topology: Topology) -> str:
    parts = [_table_text(tiers, survey.asked_at_us) for tiers in survey.tables] or ["no table has data"]
    parts += [costs_text(survey, prices, topology), _times_text(survey)]
    parts += [f"no response from {node}: {one_line(reason)}" for node, reason in survey.silent.items()]
    return "\n\n".join(parts)


def _table_text(tiers: TableTiers, now_us: int) -> str:
    from ...cluster.model.timelines.ages import BIN_NAMES
    from ...cluster.operations.admin.tiers import accuracy_text

    headings = ["age up to", "memory items", "bytes", "storage items", "bytes", "cold items", "raw", "encoded"]
    headings += ["reads/hour", "reads/day"]
    columns = (
        (tiers.memory_items, _count),
        (tiers.memory_bytes, formatting.size),
        (tiers.storage_items, _count),
        (tiers.storage_bytes, formatting.size),
        (tiers.cold_items, _count),
        (tiers.cold_raw_bytes, formatting.size),
        (tiers.cold_bytes, formatting.size),
        (tiers.reads_hour, _count),
        (tiers.reads_day, _count),
    )
    rows = [[name, *(formatted(figures[at]) for figures, formatted in columns)] for at, name in enumerate(BIN_NAMES)]
    rows.append(["all", *(formatted(sum(figures)) for figures, formatted in columns)])
    reads = tiers.read_curve() if sum(tiers.reads_day) else None
    chart = curves_text(tiers.data_curve(), reads, "share of the last day's reads")
    lines = [f"table {tiers.table} ({accuracy_text(tiers)})", table_of(headings, rows)]
    if tiers.sunk_items:
        lines.append(f"of the cold items, {tiers.sunk_items:,} are still to be deleted from the storage tier")
    if tiers.unsunk_since_us is not None and tiers.unsunk_since_us < now_us:
        waited = formatting.duration((now_us - tiers.unsunk_since_us) / 1e6)
        lines.append(f"oldest item of the storage tier, by the later of timestamp and time of writing: {waited}")
    return "\n".join([*lines, "", chart])


def _count(figure: float) -> str:
    return f"{figure:,}"


def curves_text(data: Sequence[float], reads: Sequence[float] | None, heading: str) -> str:
    """Format data by age and reads by age, both as cumulative shares from the youngest age on.

    `heading`: of the reads. None for `reads`: there were none.
    """
    from ...cluster.model.timelines.ages import BIN_NAMES

    bars = [""] * len(BIN_NAMES) if reads is None else map(_bar, reads)
    rows = [[name, _bar(share), bar] for name, share, bar in zip(BIN_NAMES, data, bars, strict=True)]
    return table_of(["age up to", "share of the data", heading], rows)


def _bar(share: float) -> str:
    return f"{share:6.1%} " + "#" * round(share * _BAR_CHARS)


def costs_text(survey: Survey, prices: PricesConfig, topology: Topology) -> str:
    """Format what is on the disks, what it costs, and what the cold tier saves."""
    from ...cluster.operations.admin.costs import cost_rows, costs_of, saving_text
    from ...cluster.operations.admin.disk_use import part_names
    from ...cluster.operations.admin.object_requests import requests_notes, requests_table

    costs, currency = costs_of(survey, prices, topology), prices.currency
    parts = part_names(of_all_tables=survey.only is None)
    whose = "" if survey.only is None else " of the table"
    headings = ["on disk", "copies", "total", *parts.values(), f"{currency}/GB/month", f"{currency}/month{whose}"]
    rows = [
        [
            name,
            str(copies),
            *(formatting.size(getattr(use, part)) for part in ("total", *parts)),
            f"{price:g}",
            money(cost),
        ]
        for name, (use, copies, price, cost) in cost_rows(survey, costs, prices, topology).items()
    ]
    memory = formatting.size(sum(sum(table.memory_bytes) for table in survey.tables))
    lines = [
        table_of(headings, rows),
        f"disks{' and object store' if survey.requests else ''}: {money(costs.disks)} {currency}/month; "
        f"all on SSDs: at least {money(costs.all_in_storage)}. {saving_text(survey, costs)}",
        f"memory, not included: {memory}, {money(costs.memory)} {currency}/month; "
        f"one copy of all items in memory: {money(costs.all_in_memory)}",
        "prices come from `prices` in the configuration; the defaults for memory and disks are examples",
    ]
    if survey.storage.log > survey.storage.items:
        lines.append("the log of items that have sunk or are deleted is removed after `storage.log_keep_for`")
    if assumed := survey.storage.assumed + survey.cold.assumed:
        lines.append(f"not measured, and counted like the other nodes of the group: {', '.join(assumed)}")
    if survey.requests is not None:
        lines += ["", table_of(*requests_table(survey.requests, prices)), *requests_notes(survey.requests)]
    return "\n".join(lines)


def _times_text(survey: Survey) -> str:
    """Say when each figure was measured."""
    from ...cluster.model.timelines.ages import AGES_S

    ended_us = survey.asked_at_us + survey.seconds * 1e6
    took = formatting.duration(max(1, survey.seconds))
    lines = [
        f"totals on disk: measured at {formatting.instant(survey.disks_at_us)}",
        f"items, memory and the parts of the totals: counted in the {took} before",
    ]
    if survey.reads_since_us > ended_us - AGES_S["day"] * 1e6:
        counted = formatting.duration((ended_us - survey.reads_since_us) / 1e6)
        lines.append(f"reads: a node has only counted for {counted}, since its start")
    return "\n".join(lines)
