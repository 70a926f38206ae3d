"""The requests that cold nodes have sent to object stores, and what they cost. *Pure* (a script, see `effects.py`)."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from ...base.support import formatting
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts
from ...model.config.model import PricesConfig
from ...model.messages import Status, StatusRequest
from ...model.placement.topology import Topology
from .disk_use import cold_groups

MONTH_S = 30 * 86_400
_TIMEOUTS = Timeouts(20.0, quiet_s=1.0)
_NAMES = {
    "get": "GET",
    "put": "PUT",
    "list": "LIST",
    "remove": "DELETE",
    "read_bytes": "bytes read",
    "written_bytes": "bytes written",
}


@dataclass(slots=True)
class Requests:
    """Requests by kind, `read_bytes` and `written_bytes`, of all nodes that have answered.

    `counted`: since the start of each node. `per_month`: in 30 days, if each node goes on at its mean rate.
    `counted_s`: for how long each node has counted.
    """

    counted: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_NAMES, 0))
    per_month: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_NAMES, 0))
    counted_s: dict[str, float] = field(default_factory=dict)


def ask_requests(topology: Topology, silent: dict[str, str]) -> Script[Requests | None]:
    """Return what the nodes of object stores have counted; None without any. `silent` gets those that don't answer."""
    nodes = [node for group in cold_groups(topology, in_object_store=True) for node in group]
    if not nodes:
        return None
    found = Requests()
    answers, reasons = yield from Query(StatusRequest(), Status, _TIMEOUTS).ask_all(nodes)
    for node in nodes:
        store = json.loads(answers[node].body).get("object_store") if node in answers else None
        if store is None:
            silent.setdefault(node, reasons.get(node, "it does not serve"))
            continue
        found.counted_s[node] = store["counted_s"]
        figures = store | store["requests"]
        for name in _NAMES:
            found.counted[name] += figures[name]
            found.per_month[name] += round(figures[name] * MONTH_S / max(1.0, store["counted_s"]))
    return found


def priced(figures: dict[str, int], prices: PricesConfig) -> dict[str, float]:
    """Return the cost of each figure of `Requests`."""
    get, put = prices.object_million_gets / 1e6, prices.object_million_puts / 1e6
    each = {"get": get, "put": put, "list": put, "read_bytes": prices.object_read_gb / 1e9}
    return {name: figure * each.get(name, 0.0) for name, figure in figures.items()}


def requests_table(found: Requests, prices: PricesConfig) -> tuple[list[str], list[list[str]]]:
    """Return the headings and rows of a table of requests with their costs."""
    so_far, monthly, money = priced(found.counted, prices), priced(found.per_month, prices), formatting.money
    rows = []
    for name, heading in _NAMES.items():
        shown = formatting.size if name.endswith("bytes") else "{:,}".format
        counted, per_month = shown(found.counted[name]), shown(found.per_month[name])
        rows.append([heading, counted, money(so_far[name]), per_month, money(monthly[name])])
    rows.append(["all", "", money(sum(so_far.values())), "", money(sum(monthly.values()))])
    return ["requests", "counted", prices.currency, "a month at this rate", f"{prices.currency} a month"], rows


def requests_notes(found: Requests) -> list[str]:
    """Say over which time the requests were counted, which were not, and where the prices come from."""
    times = found.counted_s.values()
    spans = dict.fromkeys(formatting.duration(max(1, end(times))) for end in (min, max)) if times else {}
    when = f"Requests are those of all tables, counted by each cold node since its start: for {' to '.join(spans)}."
    return [
        when if times else "No cold node has reported its requests.",
        "Not counted: those of datasets and other engines that read the objects themselves, of the trial by up and "
        "scale, and of nodes that don't answer.",
        "The default prices for an object store are the list prices of S3 Standard in us-east-1.",
    ]
