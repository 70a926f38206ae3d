"""Measures bytes and time between three hosts, with and without compression. Needs root and `ip`.

    python -m benchmarks.hosts [--json] [--quick] [--mbit N] [--round-trip-ms MS] [--items N] [--rounds N]

The hosts are network namespaces of this machine, joined by a relay that delays packets (`network.py`). Each has one
replica of each storage group; the client is on the first, and the cache nodes are on the second. Two clusters run side
by side, one of which compresses, and each workload runs on them in turns. All that is done twice: with events of the
sample as JSON, in random order, and with random bytes of the same lengths.

Bytes are those that the interfaces of all hosts have sent, with the headers of IP and TCP. Times are medians: of the
calls, or of the rejoins; there is one move. CPU is that of client and nodes, without the relay.
"""

from __future__ import annotations

from dataclasses import replace

import click

from ..harness.command import Output, Report, output_options
from .run import WORKLOADS, Plan, measure


def text(report: Report) -> str:
    """Format the report as a Markdown table."""
    plan = report["plan"]
    lines = [
        f"{plan['items']:,} items; {plan['mbit']:,} Mbit/s; a round trip takes {report['round_trip_ms']:.2f} ms; the "
        f"relay took {report['relay_cpu_s']:.1f} s of CPU, client and nodes {report['cpu_s']:.1f} s",
        "",
        "| workload | values | kB plain | compressed | ratio | ms plain | compressed | ratio | CPU ratio |",
        "|---|---|--:|--:|--:|--:|--:|--:|--:|",
    ]
    for workload, title in WORKLOADS.items():
        for data in plan["values"]:
            plain, compressed = (report["figures"][data][workload][mode] for mode in ("plain", "compressed"))
            cells = [title, data]
            for unit in ("kb", "ms"):
                cells += [_number(plain[unit]), _number(compressed[unit]), f"{compressed[unit] / plain[unit]:.2f}"]
            cells.append(f"{compressed['cpu_ms'] / plain['cpu_ms']:.2f}")
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"


@click.command()
@click.option("--quick", is_flag=True, help="A smoke test: few items and calls, only the sample.")
@click.option("--mbit", type=click.IntRange(10), default=Plan.mbit, show_default=True, help="What each host can send.")
@click.option(
    "--round-trip-ms",
    type=click.FloatRange(0, 100),
    default=Plan.round_trip_ms,
    show_default=True,
    help="The delay between two hosts, there and back.",
)
@click.option("--items", type=click.IntRange(2_000, 250_000), default=Plan.items, show_default=True, help="To write.")
@click.option("--rounds", type=click.IntRange(1), default=Plan.rounds, show_default=True, help="Turns of a workload.")
@output_options()
def main(output: Output, quick: bool, mbit: int, round_trip_ms: float, items: int, rounds: int) -> None:
    """Compare bytes and time between three hosts with and without compression."""
    plan = Plan(mbit, round_trip_ms, items, rounds)
    if quick:
        plan = replace(plan, items=2_000, rounds=1, calls=5, buckets=128, values=("sample",))
    output.run("hosts", lambda: measure(plan), text)


if __name__ == "__main__":
    main()
