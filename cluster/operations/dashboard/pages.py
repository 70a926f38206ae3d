"""What the pages about nodes and their work show: plain values for the templates, from the status of the cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...base.node_names import NodeName, tier_of
from ...base.status.actors import ActorStatus
from ...base.status.cluster import ClusterStatus
from ...base.status.gateways import is_gateway_status
from ...base.status.nodes import NodeStatus, disk_latencies, is_node_status
from ...base.status.storage import STALLED
from ...base.status.summary import STATES, WORKS, has_alarm, urls_of
from ...base.support import formatting
from .charts import Chart, Formatter, Values, line_chart, milliseconds, percent, rate
from .history import HOUR, SPANS_S, History, NodeLoad

_TIERS = (
    ("cache", "Memory", "pages of recent items, in the memory of cache nodes"),
    ("storage", "Storage", "all recent items, three times on SSDs"),
    ("cold", "Cold", "old items, {cold}"),
)


class _Charts:
    """Draws fields of the history's points over one of its spans."""

    def __init__(self, history: History, span: str, now_s: float) -> None:
        self._points = history.points(span)
        self._span_s = SPANS_S[span]
        self._now_s = now_s

    def draw(self, title: str, formatter: Formatter, **lines: str) -> Chart:
        """Return a chart. `lines`: the field that each line shows, by its name."""

        def values(field: str) -> Values:
            return [(point.at_s, getattr(point, field) if point.is_known else None) for point in self._points]

        named = [(name.replace("_", " "), values(field)) for name, field in lines.items()]
        return line_chart(title, named, formatter, self._span_s, self._now_s)


def overview(found: ClusterStatus, history: History, span: str, now_s: float) -> dict[str, Any]:
    """Return how much the cluster does, now and over time, and where its nodes are."""
    draw = _Charts(history, span, now_s).draw
    return {
        "work": _work_now(history),
        "silent": points[-1].silent if (points := history.points(HOUR)) else 0,
        "tiers": _map(found),
        "gateways": [_marked(one, found) for one in found.get("gateways", ())],
        "charts": [
            draw("Calls a second", rate, reads="reads_per_s", writes="writes_per_s", errors="errors_per_s"),
            draw("Items in these calls, a second", rate, read="items_read_per_s", written="items_written_per_s"),
            draw("Duration of calls that read", milliseconds, p50="read_p50_s", p99="read_p99_s"),
            draw("Duration of calls that write", milliseconds, p50="write_p50_s", p99="write_p99_s"),
        ],
    }


def _marked(actor: ActorStatus, found: ClusterStatus) -> dict[str, object]:
    """Return the status of an actor with what decides its mark."""
    return {**actor, "works": actor["state"] in WORKS, "has_alarm": has_alarm(actor, found)}


def _work_now(history: History) -> list[dict[str, str]]:
    """Return calls and latencies of the last seconds; if they are not known, `value` is "" and `lack` says so."""
    points = history.points(HOUR)
    if not points or not points[-1].is_known:
        lack, more = ("unknown", "no node answers") if points else ("being counted", "takes ten seconds")
        return [{"name": name, "value": "", "lack": lack, "more": more} for name in ("Reads", "Writes", "Errors")]
    last = points[-1]
    return [
        {"name": "Reads", "value": rate(last.reads_per_s), "more": _quantiles(last.read_p50_s, last.read_p99_s)},
        {"name": "Writes", "value": rate(last.writes_per_s), "more": _quantiles(last.write_p50_s, last.write_p99_s)},
        {"name": "Errors", "value": rate(last.errors_per_s), "more": "attempts that failed"},
    ]


def _quantiles(p50_s: float | None, p99_s: float | None) -> str:
    if p50_s is None or p99_s is None:
        return "none at the moment"
    return f"p50 {milliseconds(p50_s)}, p99 {milliseconds(p99_s)}"


def _map(found: ClusterStatus) -> list[dict[str, Any]]:
    """Return the nodes by tier, group and zone, in the order in which a read meets them."""
    tiers = []
    for tier, name, what in _TIERS:
        own = [node for node in found["nodes"] if tier_of(node["node"]) == tier]
        zones = sorted({node.get("zone") or "" for node in own})
        groups: dict[int, dict[str, list[dict[str, object]]]] = {}
        for node in own:
            by_zone = groups.setdefault(NodeName.parse(node["node"]).group, {zone: [] for zone in zones})
            by_zone[node.get("zone") or ""].append(_marked(node, found))
        rows = [(number, list(by_zone.values())) for number, by_zone in sorted(groups.items())]
        text = what.format(cold=_cold_places(sorted(groups), urls_of(found)))
        shown = {"name": name, "tier": tier, "what": text, "free": _least_free(own)}
        tiers.append({**shown, "zones": zones if any(zones) else [], "groups": rows})
    return tiers


def _least_free(nodes: Sequence[NodeStatus]) -> str:
    """Say how much space is free on the fullest disk of these nodes; "" if they report none."""
    free = [(disk["free_bytes"], n["node"]) for n in nodes for disk in n.get("disks", ()) if disk["state"] in WORKS]
    free += [
        (int(n["figures"]["disk_free_bytes"]), n["node"]) for n in nodes if "disk_free_bytes" in n.get("figures", ())
    ]
    return f"{formatting.size(min(free)[0])} free on the fullest disk ({min(free)[1]})" if free else ""


def _cold_places(groups: Sequence[int], urls: Mapping[int, str]) -> str:
    """Say where cold groups store; during a move to another store, which group does where."""
    places: dict[str, list[str]] = {}
    for group in groups or [0]:
        place = f"once in the object store {urls[group]}" if group in urls else "three times on cheap disks"
        places.setdefault(place, []).append(f"group {group}")
    return " and ".join(f"{place} ({', '.join(its)})" if len(places) > 1 else place for place, its in places.items())


def memory(found: ClusterStatus, history: History, span: str, now_s: float) -> dict[str, Any]:
    """Return how well the memory tier works."""
    draw = _Charts(history, span, now_s).draw
    rows = [
        {
            "node": node["node"],
            "entries": node["figures"].get("entries", 0),
            "size": formatting.size(node["figures"].get("bytes", 0)),
            "evictions": node["figures"].get("evictions", 0),
        }
        for node in found["nodes"]
        if node.get("tier") == "cache" and "figures" in node
    ]
    scaler = found.get("autoscaler")
    return {
        "caches": rows,
        "scaler": scaler if scaler and scaler.get("cache_nodes") is not None else None,
        "charts": [
            draw("Reads answered from", percent, memory="hit_share", disk="disk_share", storage="miss_share"),
            draw("Reads for each message to the storage tier", rate, reads="reads_per_message"),
            draw("Load of both tiers, a second", rate, reads="items_read_per_s", messages_to_storage="messages_per_s"),
            draw("Cache nodes", rate, nodes="cache_nodes"),
        ],
    }


def actors_of(found: ClusterStatus) -> list[ActorStatus]:
    """Return the status of each actor that the page of nodes lists."""
    return [found["router"], *filter(None, [found.get("autoscaler")]), *found["nodes"], *found.get("gateways", ())]


def nodes(
    found: ClusterStatus, logs: Mapping[str, str], on_disk: Mapping[str, int], loads: Mapping[str, NodeLoad]
) -> dict[str, Any]:
    """Return each node with its state, process, load, memory and disks.

    By node: `logs`: the address of its page in Ray's dashboard; `on_disk`: its bytes.
    """
    return {
        "nodes": [
            {
                **_marked(node, found),
                "means": "" if node.get("tier") == "gateway" else STATES.get(node["state"], ""),  # it has no data
                "doing": _doing(node),
                "disks": _disks(node, on_disk.get(node["node"])) if is_node_status(node) else [],
                "disk_latencies": _latencies(node),
                "log": logs.get(node["node"], ""),
                "work": _work(loads.get(node["node"])),
            }
            for node in actors_of(found)
        ]
    }


def _work(load: NodeLoad | None) -> dict[str, str]:
    if load is None:
        return {}
    return {"processor": percent(load.processor), "calls": "" if load.calls_per_s is None else rate(load.calls_per_s)}


def _disks(node: NodeStatus, nbytes: int | None) -> list[dict[str, str]]:
    """Return each disk of a node: what the node has on it, and how much is free."""
    figures = node.get("figures", {})
    if store := node.get("object_store"):
        return [{"name": f"none, its files are in {store['url']}", "used": "", "free": "", "problem": store["reason"]}]
    if "engine_bytes" in node:
        free = figures.get("disk_free_bytes")
        used = "not measured" if nbytes is None else formatting.size(nbytes)
        return [{"name": "", "used": used, "free": formatting.size(free) if free else ""}]
    return [
        {
            "name": f"disk {disk['disk']}: " if len(node["disks"]) > 1 else "",
            "used": formatting.size(disk["bytes"]),
            "free": formatting.size(disk["free_bytes"]),
            "problem": "" if disk["state"] == "serving" else f"{disk['state']}: {disk['reason']}",
        }
        for disk in node.get("disks", ())
    ]


def _latencies(actor: ActorStatus) -> list[str]:
    """Say for each disk of an actor how long an access takes."""
    if actor["state"] == STALLED:
        return ["hangs"]
    disks = actor.get("disks", []) if is_node_status(actor) else []
    names = {disk["folder"]: f"disk {disk['disk']}: " for disk in disks if len(disks) > 1}
    return [names.get(folder, "") + milliseconds(took_s) for folder, took_s in disk_latencies(actor).items() if took_s]


def _doing(node: ActorStatus) -> str:
    """Return what a node does besides serving."""
    if is_gateway_status(node) and node.get("url") and node["state"] in WORKS:
        return "at {url}; connections: {figures[connections]:,}, event streams: {figures[streams]:,}".format(**node)
    if not is_node_status(node):
        return ""
    if rejoin := node.get("rejoin"):
        return f"copies its lost data: {rejoin['percent']} % of the phase {rejoin['phase']}"
    if check := node.get("copy_check"):
        return f"compares its copied data: {check['buckets_done']:,} of {check['buckets']:,} buckets"
    if (rebalancing := node.get("growth")) and rebalancing.get("buckets_missing"):
        return f"copies {rebalancing['buckets_missing']:,} buckets from another group"
    filling = [disk for disk in node.get("disks", ()) if disk["state"] == "replacing"]
    if filling:
        rebuild = filling[0].get("rebuild", {})
        done = f": {rebuild['files_done']:,} of {rebuild['files']:,} files" if rebuild.get("files") else ""
        return f"fills disk {filling[0]['disk']}{done}"
    if node.get("repair_queue") and "object_store" not in node:
        return f"repairs {node['repair_queue']:,} blocks or files"
    if (scrub := node.get("scrub")) and scrub.get("state") == "running":
        return "checks its files"
    if node.get("chores"):
        return "deletes rows that have sunk or expired"
    return ""
