"""The command that shows how much data of each age every tier holds, how much of it is read, and what it costs."""

from __future__ import annotations

import click

from .common import ClusterOptions, cluster_options, progress, run_async, show


@click.command()
@click.option("--table", help="Only this table.  [default: all tables with data]")
@click.option("--exact", is_flag=True, help="Query every bucket instead of a sample.")
@click.option(
    "--error",
    type=click.FloatRange(min=0.0, max=1.0, min_open=True),
    default=0.05,
    show_default=True,
    help="Relative error at which the sample is large enough.",
)
@cluster_options
def tiers(
    table: str | None,
    exact: bool,
    error: float,
    cluster: ClusterOptions,
) -> None:
    """Show by age how much data each tier holds, how much of it is read, and what it costs.

    Ages are based on the items' timestamps. Figures for storage and cold nodes come from a sample of buckets, which
    grows until the error is below --error. Costs come from the bytes on disk, which the nodes measure.
    """
    cluster.enter()
    from ..tiers import run_tiers
    from ..tiers_text import survey_json, survey_text

    with progress("querying buckets") as tell:
        found, prices, shape = run_async(
            run_tiers(cluster.namespace, table=table, exact=exact, error=error, progress=tell)
        )
    show(survey_json(found, prices, shape), survey_text(found, prices, shape), as_json=cluster.as_json)
