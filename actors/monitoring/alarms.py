"""Derive the state and the alarms of a cluster from the status of its actors. Does not use Ray.

A node that responds may still block work: a replica with a full disk votes but accepts no writes, and a full cold disk
keeps everything from sinking. What a group can do is decided in `availability.py`; here it is put into words.

To add an alarm, write a rule like `_low_priority`, and give it a row in `RULES`, by severity. `timetier status`, the
dashboard and the metric `timetier_alarms` then show it. A test reminds you to list a new kind in
docs/guide/monitoring.md. A problem that a node can describe by itself needs no rule: its service lists the text under
`alarms` in its `status()`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from ...cluster.base.node_names import group_of
from ...cluster.base.status.actors import SERVING, SERVING_STATES, ActorStatus, NamedProcess
from ...cluster.base.status.cluster import Alarm
from ...cluster.base.status.cold import DiskStatus
from ...cluster.base.status.consumers import LAG_ALARM_S, LOSS_ALARM_S
from ...cluster.base.status.gateways import GatewayStatus
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.base.status.router import RouterStatus
from ...cluster.base.status.scaling import AutoscalerStatus
from ...cluster.base.status.storage import STALLED
from ...cluster.base.support.formatting import count, duration
from ...cluster.model.placement.topology import Topology
from ..runtime.environments import LOST_ENVIRONMENT_REMEDY
from ..runtime.names import STARTING, by_reason
from .advice import actor_advice, cold_advice, storage_advice, store_advice
from .availability import (
    COLD_ROOM_BYTES,
    Group,
    groups_of,
    lost_by,
    takes_files,
    takes_writes,
    trouble_of,
    unreadable_disks,
    usable_disks,
    works,
)
from .group_sizes import SIZE_SECTION
from .slow_nodes import slow_disk, slow_node_alarms
from .task_alarms import erasure_alarms, explains_waits, task_alarms

_NICENESS_REMEDY = "start Ray without `nice`, and with RAY_worker_niceness=0 in its environment, on every machine"


def state_of(router: RouterStatus, nodes: Sequence[NodeStatus], topology: Topology | None = None) -> str:
    """Return the state of a running cluster: `serving` or `degraded`. `topology`: None if it is unknown.

    It is `serving` if every actor serves and every group that has data accepts reads and writes. During a restore
    groups that serve no requests are ignored: this is intended, and reported separately.
    """
    good = nodes and all(map(works, (router, *nodes)))
    lost = {lost_by(group) for group in groups_of(nodes, topology)}
    is_blocked = not router.get("restoring") and lost & {"calls", "writes", "cold reads"}
    return SERVING if good and not is_blocked else "degraded"


def alarms_of(
    router: RouterStatus,
    nodes: Iterable[NodeStatus],
    autoscaler: AutoscalerStatus | None = None,
    topology: Topology | None = None,
    gateways: Sequence[GatewayStatus] = (),
    helpers: Sequence[NamedProcess] = (),
) -> list[Alarm]:
    """Return the alarms, the most severe first. `helpers`: the dashboard and the movers, as far as they run."""
    listed = list(nodes)
    reports = _Reports(router, listed, autoscaler, topology, groups_of(listed, topology), gateways, helpers)
    return [
        {"actor": actor, "alarm": text, "kind": rule.kind, "advice": advice[0] if advice else rule.advice}
        for rule in RULES
        for actor, text, *advice in rule.find(reports)
    ]


def count_by_kind(alarms: Iterable[Alarm]) -> dict[str, int]:
    """Return the number of alarms of each kind that there is."""
    counts = {rule.kind: 0 for rule in RULES}
    for alarm in alarms:
        counts[alarm["kind"]] += 1
    return counts


# ---------------------------------------------------------------- rules


class _Reports(NamedTuple):
    """The status of each actor. `autoscaler`: None if the cluster has none."""

    router: RouterStatus
    nodes: list[NodeStatus]
    autoscaler: AutoscalerStatus | None
    topology: Topology | None
    groups: list[Group]
    gateways: Sequence[GatewayStatus]
    helpers: Sequence[NamedProcess]


_Alarms = Iterator[tuple[str, str] | tuple[str, str, str]]
"""What a rule yields: the actor that an alarm is about, its text, and the advice if it differs from case to case."""


class Rule(NamedTuple):
    """A way to find alarms. `kind`: their label in the metric. `advice`: "" if their texts say what to do."""

    kind: str
    find: Callable[[_Reports], _Alarms]
    advice: str = ""


def _blocked_storage_groups(reports: _Reports) -> _Alarms:
    for group in reports.groups:
        if group.tier == "storage" and (why := _why_blocked(group)):
            yield group.name, why, storage_advice(group)


def _blocked_cold_groups(reports: _Reports) -> _Alarms:
    for group in reports.groups:
        if group.tier == "cold" and (why := _why_blocked(group)):
            yield group.name, why, cold_advice(group)


def _full_cold_groups(reports: _Reports) -> _Alarms:
    for group in reports.groups:
        if _holds_up_the_sink(group):
            yield group.name, _why_nothing_sinks(group), cold_advice(group)


def _object_stores(reports: _Reports) -> _Alarms:
    """Yield each problem of an object store once, however many of its nodes report it."""
    for url, groups in _by_store(reports).items():
        said = [alarm for group in groups for node in group.nodes for alarm in node.get("alarms", ())]
        reasons = _store_reasons(groups)
        alarms = [
            _why_store_fails(groups, _sink_waits(reports, url)),
            _why_foreign(reports, url),
            *(a for a in said if a not in reasons.values()),
        ]
        for alarm in dict.fromkeys(filter(None, alarms)):
            yield f"object store {url}", alarm, store_advice(groups)


def _sink(reports: _Reports) -> _Alarms:
    stores = _by_store(reports)
    explained = [url for url, groups in stores.items() if _store_reasons(groups) or _why_foreign(reports, url)]
    is_sink_explained = any(_sink_waits(reports, url) for url in explained)  # by the alarm of an object store
    sink = reports.router.get("sink", {})
    if not is_sink_explained and (alarm := sink.get("alarm")) and alarm != sink.get("erasure_alarm"):  # see `_erasure`
        yield "sink", alarm


def _backups(reports: _Reports) -> _Alarms:
    if alarm := reports.router.get("backup", {}).get("alarm"):
        yield "backup", alarm


def _erasure(reports: _Reports) -> _Alarms:
    return erasure_alarms(reports.router, reports.nodes)


def _tasks(reports: _Reports) -> _Alarms:
    actors: list[NamedProcess] = [reports.router, *reports.nodes, *reports.gateways, *reports.helpers]
    actors += [reports.autoscaler] if reports.autoscaler else []
    return task_alarms(actors, are_waits_explained=explains_waits(reports.router, reports.nodes, reports.topology))


def _paused_moves(reports: _Reports) -> _Alarms:
    if reports.topology is None:
        return
    storage, cold = reports.topology.rebalancing, reports.topology.cold_rebalancing
    if storage is not None and storage.is_under_way and storage.paused:
        before = storage.high if storage.back else storage.low
        yield "move", f"the change from {before} to {storage.goal} storage groups is paused"
    if cold is not None and cold.is_under_way and cold.paused:
        yield "move", f"the change {reports.topology.cold_change} is paused"


def _router(reports: _Reports) -> _Alarms:
    router = reports.router
    if router.get("state", SERVING) not in SERVING_STATES:
        yield router["node"], _describe(router), actor_advice(router)
    if alarm := router.get("copies", {}).get("alarm"):
        yield router["node"], alarm
    # With a topology, `_why_foreign` reports this as an alarm of the object store.
    if not reports.topology and (alarm := router.get("prefix", {}).get("alarm")):
        yield router["node"], alarm


def _autoscaler(reports: _Reports) -> _Alarms:
    autoscaler = reports.autoscaler
    if autoscaler is not None and (autoscaler["state"] not in SERVING_STATES or autoscaler["alarm"]):
        yield autoscaler["node"], autoscaler.get("alarm") or _describe(autoscaler), actor_advice(autoscaler)


def _gateways(reports: _Reports) -> _Alarms:
    for gateway in reports.gateways:
        if not works(gateway) and gateway["reason"] != STARTING:  # a start that is blocked has another reason
            yield gateway["node"], _describe(gateway), actor_advice(gateway)


def _single_nodes(reports: _Reports) -> _Alarms:
    """Yield the nodes' own alarms, and an alarm for each failed node that no alarm of its group mentions."""
    explained = {node["node"] for group in reports.groups if _why_blocked(group) for node in group.nodes}
    holding_up = filter(_holds_up_the_sink, reports.groups)
    explained |= {node["node"] for group in holding_up for node in group.nodes if not works(node)}
    empty = {(group.tier, group.number) for group in reports.groups if not group.has_data}
    for node in reports.nodes:
        tier, number = group_of(node["node"])
        if _is_starting(node) and ("storage" if tier == "cache" else tier, number) in empty:
            continue  # the group is being added
        own = () if "object_store" in node else node.get("alarms", ())  # see `_object_stores`
        is_stalled = node["state"] == STALLED
        is_unsaid = is_stalled or not own
        if node["node"] not in explained and (not node.get("takes_writes", True) or (not works(node) and is_unsaid)):
            text = _describe(node)
            if is_stalled and tier == "storage":
                text += f". Storage group {number} has no redundancy left"
            yield node["node"], text, actor_advice(node)
        for alarm in (*own, *node.get("quarantine", ())):
            yield node["node"], alarm, actor_advice(node)


def _slow_nodes(reports: _Reports) -> _Alarms:
    for group in reports.groups:
        for node, alarm, advice in slow_node_alarms(group):
            yield f"slow {node}", alarm, advice
    if found := slow_disk(reports.router):
        yield f"slow {reports.router['node']}", f"{found.cause}. Changes to the cluster wait for it", found.advice


def _shortages(reports: _Reports) -> _Alarms:
    for node in reports.nodes:
        for shortage in node["capacity"]["shortages"] if "capacity" in node else ():
            yield f"capacity {node['node']}", shortage


def _consumers(reports: _Reports) -> _Alarms:
    for lag in reports.router.get("consumers", ()):
        if (lost := lag.get("lost_owners")) and lag["lost_s"] < LOSS_ALARM_S:  # a Router of 0.9 does not count them
            yield (
                f"consumer {lag['table']}/{lag['group']}",
                f"it has lost changes of {count(lost, 'owner')}, and gets gaps in their place",
            )
        if lag["lag_s"] >= LAG_ALARM_S:
            failing = f", {lag['failing']:,} failing" if lag["failing"] else ""
            behind = f"{count(lag['owners'], 'owner')} behind{failing}; {count(lag['workers'], 'worker')}"
            yield (
                f"consumer {lag['table']}/{lag['group']}",
                f"changes have waited for {duration(lag['lag_s'])} ({behind}), and are kept for half of erase_within",
            )
        elif lag.get("unknown_s", 0.0) >= LAG_ALARM_S:
            yield (
                f"consumer {lag['table']}/{lag['group']}",
                f"its lag has been unknown for {duration(lag['unknown_s'])}: {lag['unknown']}",
            )


def _lost_environments(reports: _Reports) -> _Alarms:
    actors: list[NamedProcess] = [reports.router, *reports.nodes, *reports.gateways]
    for lost, machine in sorted({(one.get("lost_environment", ""), one.get("machine", "")) for one in actors}):
        if lost:
            yield "environment", f"on {machine} {lost}, neither a node that ends nor a job: {LOST_ENVIRONMENT_REMEDY}"


def _low_priority(reports: _Reports) -> _Alarms:
    niced = {node["node"]: f"niceness {node['niceness']}" for node in reports.nodes if node.get("niceness", 0) > 0}
    if niced:
        problem = f"any busy program starves nodes that run at a low priority ({by_reason(niced)})"
        yield "processor", f"{problem}: {_NICENESS_REMEDY}"


RULES = (
    Rule("environment", _lost_environments),
    Rule("storage group", _blocked_storage_groups),
    Rule("cold group", _blocked_cold_groups),
    Rule("object store", _object_stores),
    Rule("router", _router),
    Rule("gateway", _gateways),
    Rule("cold group", _full_cold_groups),
    Rule("sink", _sink, 'The next run does what this one has left; "timetier sink" starts one now.'),
    Rule("backup", _backups, "Until a backup succeeds, a restore loses everything since the last one."),
    Rule("autoscaler", _autoscaler),
    Rule("node", _single_nodes),
    Rule("slow", _slow_nodes),
    Rule("erasure", _erasure, 'When the cause is gone, "timetier sink --purge" erases at once, and checks every node.'),
    Rule("task", _tasks, '"timetier logs" has the traceback; if a restart does not help, report it as a bug.'),
    Rule("capacity", _shortages, f"Reads are slower until then. Or add a storage group: see {SIZE_SECTION}"),
    Rule("move", _paused_moves, '"timetier scale resume" continues it, "timetier scale roll-back" undoes it.'),
    Rule(
        "consumer",
        _consumers,
        'Start its workers, or more of them. "timetier consumers" names failing owners, and removes a group.',
    ),
    Rule("processor", _low_priority),
)
"""All alarms, the most severe first."""


# ---------------------------------------------------------------- reasons


def _is_starting(node: NodeStatus) -> bool:
    """Return whether a node is starting. `restarts` is missing until an actor's first process runs."""
    return node["state"] in (STARTING, "joining") or (node["state"] == "unreachable" and "restarts" not in node)


def _why_blocked(group: Group) -> str:
    """Return why a group that has data serves no requests or accepts no writes; "" if it does both."""
    lost, size = lost_by(group), len(group.nodes)
    if lost == "cold reads" and group.culprit == group.name:
        disks = unreadable_disks(group)
        reasons = by_reason({node["node"]: _describe_cold(node, disks) for node in group.nodes})
        if any(map(usable_disks, group.nodes)):
            return f"some of its items can't be read, because their disk serves on no node: {reasons}"
        return f"its items can't be read, and nothing can sink to it: {reasons}"
    if lost not in ("calls", "writes"):
        return ""
    reasons = by_reason({node["node"]: _describe(node) for node in group.nodes if not takes_writes(node)})
    if lost == "writes":
        writing = sum(map(takes_writes, group.nodes))
        return f"accepts no writes: {writing} of {size} replicas do, and it needs {group.majority}: {reasons}"
    voting = sum(map(works, group.nodes))
    return f"serves no requests: {voting} of {size} replicas vote, and it needs {group.majority}: {reasons}"


def _holds_up_the_sink(group: Group) -> bool:
    """Return whether a cold group on disks can be read, but takes no files."""
    return group.tier == "cold" and not group.url and group.gets_data and not lost_by(group) and not takes_files(group)


def _why_nothing_sinks(group: Group) -> str:
    away = {node["node"]: _describe_cold(node, set()) for node in group.nodes if not usable_disks(node)}
    if away:
        return f"nothing can sink, because a file needs all nodes of the group: {by_reason(away)}"
    wrong = {
        node["node"]: _describe_cold(node, unfit)
        for node in group.nodes
        if (unfit := {disk["disk"] for disk in node.get("disks", ())} - usable_disks(node, COLD_ROOM_BYTES))
    }
    return f"nothing can sink, because no disk has room on all nodes of the group: {by_reason(wrong)}"


def _by_store(reports: _Reports) -> dict[str, list[Group]]:
    urls = dict.fromkeys(group.url for group in reports.groups if group.url)
    return {url: [group for group in reports.groups if group.url == url] for url in urls}


def _store_reasons(groups: Iterable[Group]) -> dict[str, str]:
    """Return the latest object store error of each node that reports one."""
    nodes = [node for group in groups for node in group.nodes]
    return {node["node"]: reason for node in nodes if (reason := node.get("object_store", {}).get("reason"))}


def _sink_waits(reports: _Reports, url: str) -> bool:
    """Return whether the sink's last run failed because of this store."""
    return reports.router.get("sink", {}).get("waits_for_store") == url


def _why_store_fails(groups: Sequence[Group], sink_waits: bool) -> str:
    """Return the effects and the cause of an object store's failures; "" if it has none."""
    reasons = _store_reasons(groups)
    if not reasons:
        return ""
    working = [(group, nodes) for group in groups if (nodes := list(filter(works, group.nodes)))]
    lost = {lost_by(group) for group, _ in working}
    words = {"cold reads": "its items can't be read", "slow cold reads": "reads of its items are slow"}
    effects = [text for fails, text in words.items() if fails in lost][:1]
    if sink_waits or any(
        group.gets_data and all("fails" in (trouble_of(node, "get"), trouble_of(node, "put")) for node in nodes)
        for group, nodes in working
    ):
        effects.append("the sink waits")
    if len(reasons) < sum(len(nodes) for _, nodes in working):
        return f"{', and '.join(effects) or 'some nodes have trouble with it'}: {by_reason(reasons)}"
    return f"{', and '.join(effects) or 'requests are slow or fail'}: {'; '.join(dict.fromkeys(reasons.values()))}"


def _why_foreign(reports: _Reports, url: str) -> str:
    """Return the ownership alarm of the prefix `url`, if new blocks go there and the cluster does not own it."""
    goal = reports.topology.goal_prefix if reports.topology else None
    return reports.router.get("prefix", {}).get("alarm", "") if goal and goal.url == url else ""


def _describe_cold(node: NodeStatus, disks: set[int]) -> str:
    """Describe these disks of a cold node. If the node does not work or lacks these disks, describe the node."""
    if not works(node):
        return _describe(node)
    described = [_describe_disk(disk) for disk in node.get("disks", ()) if disk["disk"] in disks]
    return ", ".join(described or node.get("alarms", ())) or _describe(node)


def _describe_disk(disk: DiskStatus) -> str:
    if disk["state"] == "serving":
        return f"disk {disk['disk']} has {disk['free_bytes'] >> 20} MiB free"
    return f"disk {disk['disk']} is {disk['state']}"


def _describe(node: ActorStatus) -> str:
    reason = node.get("reason") or "no reason given"
    if works(node) or reason == node["state"]:
        return reason
    return f"{node['state']}: {reason}"
