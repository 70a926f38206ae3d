"""Shows a report of `benchmarks.festival` as a table and as a plot."""

from __future__ import annotations

from pathlib import Path

from ..harness.command import Report
from ..harness.plots import BLUE, GREY, ORANGE, PURPLE, figure_in

_RATES = {
    "reads_per_s": ("reads", BLUE, "-"),
    "questions_per_s": ("timelines queried", ORANGE, "--"),
    "messages_per_s": ("messages to storage", GREY, ":"),
}


def text(report: Report) -> str:
    """Format the report as a table."""
    columns = ["due_per_s", "reads_per_s", "p50_ms", "p99_ms", "messages_per_s", "questions_per_s", "failed"]
    headings = ["due/s", "reads/s", "p50, ms", "p99, ms", "messages/s", "timelines/s", "failed"]
    lines = [" ".join([f"{'phase':<15}", *(f"{name:>12}" for name in headings)])]
    for name, phase in report["phases"].items():
        lines.append(" ".join([f"{name:<15}", *(f"{phase[column]:>12,}" for column in columns)]))
    growth, took = report["growth"], report.get("took_load_after_s")
    lines += [
        "",
        f"from calm to peak: reads x{growth['reads_per_s']}, messages to the storage tier "
        f"x{growth['messages_per_s']}, timelines queried x{growth['questions_per_s']}",
    ]
    if took is None:
        lines.append("cache nodes: " + ", ".join(f"{nodes} from {at_s:.0f} s" for at_s, nodes in report["cache_nodes"]))
    else:
        lines.append(
            f"the added cache node took load {took['asked']} s after the command, {took['published']} s after it was "
            f"published; items or bytes moved: {report['moved']:,.0f}"
        )
    return "\n".join([*lines, *(f"{count}x {error}" for error, count in report["errors"].items())])


def draw(report: Report, path: Path) -> None:
    """Draw the rates over time, and below them the 99th percentile of latency."""
    curves = report["curves"]
    with figure_in(path, 8, 4.8) as figure:
        rates, latency = figure.subplots(2, sharex=True, height_ratios=[2, 1])
        for name, (label, colour, dashes) in _RATES.items():
            rates.plot(*zip(*curves[name], strict=True), color=colour, linestyle=dashes, label=label)
        latency.plot(*zip(*curves["p99_ms"], strict=True), color=PURPLE)
        for panel, title in ((rates, "Per second"), (latency, "p99 of reads, ms")):
            panel.set_title(title)
            panel.set_ylim(bottom=0)
            for at_s, _ in _events(report):
                panel.axvline(at_s, color=GREY, linewidth=0.6)
        for at_s, label in _events(report):
            rates.text(at_s, 1.01, label, ha="center", transform=rates.get_xaxis_transform())
        latency.set_xlabel("seconds")
        figure.legend(loc="outside lower center", ncols=len(_RATES))


def _events(report: Report) -> list[tuple[float, str]]:
    """Return when the number of cache nodes changed, each time with a label."""
    if scaled := report.get("scaled"):
        return [(scaled.get("published_s", scaled["asked_s"]), "a cache node is added")]
    return [(at_s, f"{nodes} node{'s' if nodes != 1 else ''}") for at_s, nodes in report["cache_nodes"][1:]]
