"""Shows a report of `benchmarks.compare` as tables and as a plot."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from timetier.jobs.commands.common import table_of

from ..harness.command import Report
from ..harness.plots import figure_in, log_y_axis
from ..systems.feeds import COMPARED, NEWEST, NEXT, measured_on
from ..systems.servers import LINES, TITLES
from .large.report import tables
from .rounds import with_range

_PANELS = {"get": "Reads", "put": "Durable writes"}
_FEED_PAGES = {NEWEST.name: "newest page", NEXT.name: "second page"}


def text(report: Report) -> str:
    """Format the tables."""
    parts = [_head(report), *(_small_tables(report) if report["figures"] else ())]
    parts += [part for part in (_cold_text(report), _memory_text(report)) if part]
    parts += [
        f"{TITLES[name]}: {calls} calls failed during loading, and were retried"
        for name, calls in report.get("loads_repeated", {}).items()
        if calls
    ]
    parts += [f"{TITLES[name]} is missing: {why}" for name, why in report["missing"].items()]
    parts += tables(report["large"]) if "large" in report else []
    parts += [f"failed: {error}" for error in report["errors"]]
    return "\n\n".join(parts)


def _small_tables(report: Report) -> list[str]:
    names = [name for name in TITLES if any(name in found for found in report["figures"].values())]
    parts = []
    if not all(measured_on(name, workload) for name in names for workload in report["figures"]):
        parts.append("-: not measured, since etcd is not used for feeds, and PostgreSQL for nothing else")
    parts.append("items, pages or feeds a second: median (min - max)\n" + _table(report, names, _rate_cell))
    parts.append("latency of a call, us: p50 / p99\n" + _table(report, names, _latency_cell))
    parts.append(
        "CPU of all processes, us per item, page or feed (the client's share)\n" + _table(report, names, _cpu_cell)
    )
    if len(names) > 1 and "timetier" in names:
        parts.append("TimeTier relative to the others: throughput, p50, CPU\n" + _ratios(report, names))
    return parts + [part for part in (_rounds_text(report), _parts_text(report), _merging_text(report)) if part]


def _head(report: Report) -> str:
    machine, options = report["machine"], report["options"]
    idle = ", ".join(f"{TITLES[name]} {cores:.3f} cores" for name, cores in report["idle_cores"].items())
    return (
        f"{machine['cores']} cores, {machine['cpu']}, {machine['file_system']}; {machine['python']}\n"
        f"{options['items']:,} items of 200 bytes; "
        f"{options['repeats']} slices of {options['seconds']:g} s of each workload and system; "
        f"{report['cores_kept_awake']} cores kept awake; load before: {machine['load_before']:.1f}"
        + (f"; idle: {idle}" if idle else "")
    )


def _table(report: Report, names: list[str], cell: Callable[[dict[str, Any]], str]) -> str:
    rows = []
    for workload, found in report["figures"].items():
        cells = [
            cell(found[name]) if name in found else "failed" if measured_on(name, workload) else "-" for name in names
        ]
        rows.append([COMPARED[workload].title, *cells])
    return table_of(["workload", *(TITLES[name] for name in names)], rows)


def _rate_cell(found: dict[str, Any]) -> str:
    return with_range(found["per_s"], ",.0f")


def _latency_cell(found: dict[str, Any]) -> str:
    return f"{found['p50_us']['median']:,.0f} / {found['p99_us']['median']:,.0f}"


def _cpu_cell(found: dict[str, Any]) -> str:
    return f"{found['cpu_us']['median']:,.2f} ({found['cpu_us_by_part']['client']:,.2f})"


def _ratios(report: Report, names: list[str]) -> str:
    others = [name for name in names if name != "timetier"]
    rows = []
    for workload, found in report["figures"].items():
        row = [COMPARED[workload].title]
        for name in others:
            if "timetier" not in found or name not in found:
                row.append("" if measured_on(name, workload) else "-")
                continue
            ratios = (
                found["timetier"][figure]["median"] / found[name][figure]["median"]
                for figure in ("per_s", "p50_us", "cpu_us")
            )
            row.append(" ".join(f"{ratio:6.2f}x" for ratio in ratios))
        rows.append(row)
    return table_of(["workload", *(TITLES[name] for name in others)], rows)


def _rounds_text(report: Report) -> str:
    ratios = report.get("ratios", {})
    others = [name for name in TITLES if any(name in found for found in ratios.values())]
    if not others:
        return ""
    rows = [
        [COMPARED[workload].title, *(with_range(found.get(name), ".2f") for name in others)]
        for workload, found in ratios.items()
    ]
    about = "TimeTier's throughput relative to the others within a round: median (min - max)\n"
    return about + table_of(["workload", *(TITLES[name] for name in others)], rows)


def _parts_text(report: Report) -> str:
    found = {
        workload: by_system["timetier"]["cpu_us_by_part"]
        for workload, by_system in report["figures"].items()
        if "timetier" in by_system
    }
    if not found:
        return ""
    headings = ["", *next(iter(found.values()))]
    rows = [[COMPARED[name].title, *(f"{used:,.2f}" for used in by_part.values())] for name, by_part in found.items()]
    return "CPU of TimeTier by part, us per item or page\n" + table_of(headings, rows)


def _merging_text(report: Report) -> str:
    if not report["merging"]:
        return ""
    names = ("items_per_batch", "fsyncs_per_batch", "messages_per_batch", "prepares_per_1000")
    rows = [
        [COMPARED[workload].title, *(f"{found[name]['median']:g}" if name in found else "" for name in names)]
        for workload, found in report["merging"].items()
    ]
    headings = ["", "items in it", "fsyncs of a replica", "messages to a peer, each way", "Prepares for 1,000 items"]
    return "what a batch of writes costs TimeTier (a call makes up to three)\n" + table_of(headings, rows)


def _cold_text(report: Report) -> str:
    if "cold" not in report:
        return ""
    cold = report["cold"]
    titles = {
        "disk": "cold read, page cache dropped",
        "raw_disk": "  pread and decode of the same block",
        "page_cache": "cold read, block in the page cache",
        "raw_page_cache": "  pread and decode of the same block",
        "decoded": "cold read, block decoded in the cold node",
    }
    rows = [
        [title, *(f"{cold['us'][name][which]:,.0f}" for which in ("median", "min", "max"))]
        for name, title in titles.items()
        if name in cold["us"]
    ]
    about = (
        f"cold reads, us, of {cold['blocks']} blocks of {cold['rows_a_block']:,} items, {cold['bytes_a_block']:,} bytes"
    )
    return about + "\n" + table_of(["", "p50", "min", "max"], rows)


def _memory_text(report: Report) -> str:
    if "memory" not in report:
        return ""
    items = report["memory"]["items"]
    rows = [
        [
            TITLES[name],
            *(f"{found[which] / 2**20:,.0f}" for which in ("before", "after")),
            f"{found['bytes_an_item']:,}",
        ]
        for name, found in report["memory"].items()
        if name != "items"
    ]
    about = f"memory (PSS) of one process with all the data, MiB, before and after {items:,} more items"
    return about + "\n" + table_of(["", "before", "after", "bytes per item"], rows)


# ---------------------------------------------------------------- the plot


def draw(report: Report, path: Path) -> None:
    """Draw items a second against items per call, and feeds a second if they were measured."""
    feeds = [name for name in _FEED_PAGES if name in report["figures"]]
    with figure_in(path, 8, 4.8 if feeds else 3.4) as figure:
        grid = figure.add_gridspec(2 if feeds else 1, 2, height_ratios=[3, 1] if feeds else None)
        first = None
        for column, (kind, title) in enumerate(_PANELS.items()):
            panel = figure.add_subplot(grid[0, column], sharey=first)
            _draw_batches(panel, report, kind, title)
            first = panel
        first = None
        for column, name in enumerate(feeds):
            panel = figure.add_subplot(grid[1, column], sharex=first)
            _draw_feeds(panel, report["figures"][name], f"Feeds a second, {_FEED_PAGES[name]}")
            first = panel
        about = (
            f"medians of {report['options']['repeats']} slices, with min and max; {report['machine']['cores']} cores"
        )
        figure.supxlabel(about, fontsize=8)


def _draw_batches(panel: Any, report: Report, kind: str, title: str) -> None:
    """Draw a line for each system through the workloads of one kind that have a single caller."""
    by_batch = {
        COMPARED[name].per_call: found
        for name, found in report["figures"].items()
        if (COMPARED[name].kind, COMPARED[name].callers) == (kind, 1)
    }
    panel.set(xscale="log", xlabel="items per call, one call at a time")
    for system, label in TITLES.items():
        rates = {batch: found[system]["per_s"] for batch, found in sorted(by_batch.items()) if system in found}
        if rates:
            panel.plot(
                list(rates), [rate["median"] for rate in rates.values()], marker="o", label=label, **LINES[system]
            )
            ends = ([rate[end] for rate in rates.values()] for end in ("min", "max"))
            panel.vlines(list(rates), *ends, color=LINES[system]["color"], alpha=0.6)
    panel.set_title(f"{title}, items a second")
    panel.set_xticks(sorted(by_batch), [f"{batch:,}" for batch in sorted(by_batch)])
    log_y_axis(panel)
    if by_batch:
        panel.legend(loc="lower right")


def _draw_feeds(panel: Any, found: dict[str, Any], title: str) -> None:
    for system in reversed(TITLES):
        if system in found:
            low, median, high = (found[system]["per_s"][which] for which in ("min", "median", "max"))
            bar = panel.barh(
                TITLES[system], median, xerr=[[median - low], [high - median]], color=LINES[system]["color"]
            )
            panel.bar_label(bar, fmt="{:,.0f}", padding=4)
    panel.set_title(title)
    panel.margins(x=0.15)
    panel.grid(visible=False)
