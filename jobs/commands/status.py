"""The command that shows the state of a cluster."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future
from pathlib import Path

import click

from ...actors.runtime.local_ray import find_local_ray
from ...actors.runtime.ray_session import default_data_dir
from ...cluster.api.connection.local_stores import find_local_store
from ...cluster.base.node_names import group_of, tier_of
from ...cluster.base.status.actors import ActorStatus
from ...cluster.base.status.cluster import MAY_END, ClusterStatus, LocalHistory, Note, UpgradeStatus
from ...cluster.base.status.gateways import GatewayStatus
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.base.status.router import RouterStatus
from ...cluster.base.status.scaling import AutoscalerStatus
from ...cluster.base.status.sink_runs import SinkRun
from ...cluster.base.status.summary import WORKS, has_alarm, headline, urls_of
from ...cluster.base.status.tasks import OK, WAITING
from ...cluster.base.support import formatting
from ...cluster.errors import Unavailable
from .common import ClusterOptions, as_default, cluster_options, one_line, run_async, show, table_of
from .disk import disks_table, listed_disk
from .endings import ending_lines, local_history, not_running_text
from .scrub import SCRUB_HEADINGS, STORAGE_SCRUB_HEADINGS, has_scrubbing, scrub_row, storage_scrub_row
from .sink import STARTED_BY

_FOLDER_S = 10.0
_SHOWN_RUNS = 5
_SHOWN_ERROR_CHARS = 80
_SEE_ALSO = "to see where data is stored, and why: `timetier tiers`, `timetier explain TABLE OWNER [TIMESTAMP]`"


@click.command()
@click.option("--figures", is_flag=True, help="Also show the counters of all nodes.")
@click.option("--tasks", is_flag=True, help="List all background tasks, not only those that fail or hang.")
@click.option("--strict", is_flag=True, help="Exit with 1 after any alarm too, such as a failed backup.")
@cluster_options
def status(figures: bool, tasks: bool, strict: bool, cluster: ClusterOptions) -> int:
    """Show the health of the cluster and its alarms.

    Lists the state and release of every actor, an unfinished upgrade, disks that are out of service, scrubbing, and the
    last runs of the sink. The exit status is 0 if the Router and all nodes serve.
    """
    folder = cluster.data_dir or default_data_dir()
    has_ray, history = _read_folder(folder, cluster.address)
    if not has_ray and cluster.is_local and (running := find_local_store(folder)) is not None:
        from .local_status import local_status

        with as_default(folder):
            local = run_async(local_status(running.pid))
        place = f"The local store in {one_line(running.folder)} runs in process {running.pid}."
        show(local, f"{place}\n{status_text(local, figures=figures, tasks=tasks)}", as_json=cluster.as_json)
        return 0 if local["state"] == "serving" and not (strict and local["alarms"]) else 1
    if not has_ray:
        closed = f"the local store in {folder} is closed: commands for data, such as `timetier tables`, open it"
        no_actors: dict[str, object] = {"router": None, "nodes": [], "gateways": [], "versions": None}
        result = {"namespace": cluster.namespace, "state": "down", **no_actors, **history}
        show(result, closed if cluster.is_local else not_running_text(folder, history), as_json=cluster.as_json)
        return 1
    cluster.enter()
    from ...actors.monitoring.status import cluster_status

    found: ClusterStatus = {**cluster_status(cluster.namespace, data_dir=folder), **history}
    show(found, status_text(found, figures=figures, tasks=tasks), as_json=cluster.as_json)
    return 0 if found["state"] == "serving" and not (strict and found.get("alarms")) else 1


def _read_folder(folder: Path, address: str | None) -> tuple[bool, LocalHistory]:
    """Return whether there is a Ray to ask, and the history of a local one. Raises Unavailable if the disk hangs."""
    found: Future[tuple[bool, LocalHistory]] = Future()

    def read() -> None:
        try:
            found.set_result(
                (find_local_ray(folder) is not None, local_history(folder)) if address is None else (True, {})
            )
        except Exception as error:
            found.set_exception(error)

    threading.Thread(target=read, daemon=True).start()
    try:
        return found.result(_FOLDER_S)
    except TimeoutError:
        raise Unavailable(
            f"the disk of {folder} hangs: a read has not returned for {formatting.duration(_FOLDER_S)}: look at that "
            "disk and its mount (`dmesg`)"
        ) from None


def headline_and_alarms(found: ClusterStatus) -> list[str]:
    """Return one line on the whole cluster, and one for each alarm; each advice follows the last alarm that has it."""
    alarms = found.get("alarms", ())
    last = {alarm["advice"]: alarm for alarm in alarms}
    lines = [headline(found)]
    for alarm in alarms:
        lines.append(f"ALARM {alarm['actor']}: {one_line(alarm['alarm'])}")
        lines += [f"      {text}" for text, its in last.items() if text and its is alarm]
    if slow := [node["node"] for node in found["nodes"] if node.get("native") is False]:
        who = "all nodes" if len(slow) == len(found["nodes"]) else ", ".join(slow)
        lines.append(f"note: TimeTier runs uncompiled on {who}: large calls are slower. Install it with a C compiler")
    return lines + [note_line(note) for note in found.get("notes", ())]


def note_line(note: Note) -> str:
    return f"{'WARNING' if note['kind'] == MAY_END else 'note'}: {one_line(note['text'])}"


def status_text(found: ClusterStatus, *, figures: bool = False, tasks: bool = False) -> str:
    """Format the result of `cluster_status`, what matters most first.

    `figures`: with the counters of all nodes. `tasks`: with the background tasks that are well, too.
    """
    gateways = found.get("gateways", [])
    actors: list[ActorStatus] = [found["router"], *found["nodes"], *gateways]
    headings = ["actor", "state", "pid", "version", "reason"]
    rows = [[actor["node"], *(str(actor.get(field, "")) for field in headings[1:])] for actor in actors]
    for row, actor in zip(rows, actors, strict=True):
        if not row[-1] and actor["state"] in WORKS and has_alarm(actor, found):
            row[-1] = "see the alarms above"
        elif actor.get("machine") and "version" not in actor:  # it does not answer, and may have to be killed
            row[-1] = "; ".join(filter(None, (row[-1], f"its process is on {actor['machine']}")))
    if any(actor.get("zone") for actor in actors):
        headings.insert(1, "zone")
        for row, actor in zip(rows, actors, strict=True):
            row.insert(1, "/".join(part for part in (actor.get("zone"), actor.get("host")) if part))
    lines = [*headline_and_alarms(found), *_version_lines(found), "", table_of(headings, rows)]
    if urls := [f"{one['node']}: {one['url']}" for one in gateways if one["state"] == "serving"]:
        lines += ["", *urls]
    upgrade = _upgrade_of(found)
    can_manage = not upgrade or upgrade["state"] != "needs_outage"  # else don't advise commands that are refused
    lines += ending_lines(found, can_manage=can_manage)
    if learners := [actor for actor in found["nodes"] if actor.get("rejoin")]:
        headings = ["learner", "phase", "from", "timelines", "bytes", "done", "time left"]
        lines += ["", table_of(headings, [_rejoin_row(actor) for actor in learners])]
    if copies := [actor for actor in found["nodes"] if actor.get("copy_check")]:
        headings = ["rejoined", "copied from", "compares with", "buckets", "differing", "time left"]
        lines += ["", table_of(headings, [_copy_check_row(actor) for actor in copies])]
    if out := [
        listed_disk(actor["node"], disk)
        for actor in found["nodes"]
        for disk in actor.get("disks", ())
        if disk["state"] != "serving"
    ]:
        lines += ["", disks_table(out)]
    lines += _store_lines(found)
    if replicas := [actor for actor in found["nodes"] if actor.get("storage_scrub")]:
        lines += ["", table_of(STORAGE_SCRUB_HEADINGS, list(map(storage_scrub_row, replicas)))]
    if cold := [actor for actor in found["nodes"] if has_scrubbing(actor)]:
        rows = [scrub_row(actor["node"], actor["scrub"], actor["repairs"]) for actor in cold]
        lines += ["", table_of(SCRUB_HEADINGS, rows)]
    lines += _autoscaler_lines(found.get("autoscaler"))
    lines += _sink_lines(found["router"])
    lines += _backup_lines(found["router"])
    lines += _erasure_lines(found)
    lines += _task_lines(found, is_complete=tasks)
    lines += _figures(found["nodes"], gateways) if figures else []
    lines += ["", _SEE_ALSO] if can_manage else []
    return "\n".join(lines)


def _upgrade_of(found: ClusterStatus) -> UpgradeStatus | None:
    return found.get("versions", {}).get("upgrade")


def _version_lines(found: ClusterStatus) -> list[str]:
    """Format the releases that run, the cluster version, and what an upgrade needs next."""
    versions, upgrade = found.get("versions", {}), _upgrade_of(found)
    if not versions.get("releases"):
        return []
    line = f"timetier {' and '.join(versions['releases'])}"
    line += f", cluster version {versions['cluster_version']}" if versions["cluster_version"] else ""
    return ["", line, *([upgrade["text"]] if upgrade else [])]


def _store_lines(found: ClusterStatus) -> list[str]:
    """Format each cold group in an object store, with its files by the latest listing of any of its nodes."""
    rows = []
    for group, url in urls_of(found).items():
        nodes = [node for node in found["nodes"] if group_of(node["node"]) == ("cold", group) and node.get("listed_at")]
        last = max(nodes, key=lambda node: node["listed_at"], default=None)
        figures = [f"{last['files']:,}", formatting.size(last["bytes"]), _time(last["listed_at"])] if last else None
        rows.append([str(group), url, *(figures or ["", "", "unknown"])])
    return ["", table_of(["cold group", "object store", "files", "size", "listed"], rows)] if rows else []


def _task_lines(found: ClusterStatus, *, is_complete: bool) -> list[str]:
    """Format the background tasks of all actors; unless `is_complete`, only those in trouble."""
    actors = (found["router"], *found["nodes"], *found.get("gateways", ()), found.get("autoscaler"))
    rows = [
        [
            actor["node"],
            task["name"],
            task["state"],
            _ago(task["succeeded_s_ago"]),
            one_line(f"{_ago(task['last_error_s_ago'])}: {task['last_error']}") if task["last_error"] else "",
        ]
        for actor in (*actors, *found.get("helpers", ()))
        if actor is not None
        for task in actor.get("tasks", ())
        if is_complete or task["state"] not in (OK, WAITING)
    ]
    return ["", table_of(["actor", "task", "state", "last success", "last error"], rows)] if rows else []


def _ago(seconds: float | None) -> str:
    return "none yet" if seconds is None else f"{formatting.duration(seconds)} ago"


def _figures(nodes: list[NodeStatus], gateways: list[GatewayStatus]) -> list[str]:
    """Format the metrics of all nodes that are not 0, sorted by name so that nodes can be compared."""
    rows = [
        [name, actor["node"], f"{value:,.15g}"]
        for actor in (*nodes, *gateways)
        for name, value in actor.get("figures", {}).items()
        if value
    ]
    lines = ["", table_of(["figure", "actor", "value"], sorted(rows))] if rows else []
    uncompiled = [actor["node"] for actor in nodes if actor.get("native") is False]
    if any("native" in actor for actor in nodes):
        loops = f"uncompiled on {', '.join(uncompiled)}" if uncompiled else "compiled"
        lines += ["", f"innermost loops: {loops}"]
    return lines


def _rejoin_row(actor: NodeStatus) -> list[str]:
    """Return the table row of a replica that copies its lost data from its peers."""
    rejoin = actor["rejoin"]
    peer = f"replica {rejoin['peer']}" if rejoin["peer"] >= 0 else ""
    figures = f"{rejoin['timelines']:,}", f"{rejoin['bytes']:,}", f"{rejoin['percent']} %"
    return [actor["node"], rejoin["phase"], peer, *figures, _time_left(rejoin["remaining_s"])]


def _copy_check_row(actor: NodeStatus) -> list[str]:
    """Return the table row of a replica that compares its copy of a peer's data with the other peer."""
    check = actor["copy_check"]
    peers = f"replica {check['donor']}", f"replica {check['peer']}"
    buckets = f"{check['buckets_done']:,} of {check['buckets']:,}"
    return [actor["node"], *peers, buckets, f"{check['differing']:,}", _time_left(check["remaining_s"])]


def _time_left(seconds: int | None) -> str:
    return "" if seconds is None else formatting.duration(seconds)


def _autoscaler_lines(autoscaler: AutoscalerStatus | None) -> list[str]:
    """Format the number of cache nodes if it follows the load."""
    if autoscaler is None or autoscaler.get("cache_nodes") is None:
        return []
    line = (
        f"cache nodes per storage group: {autoscaler['cache_nodes']}, by load from {autoscaler['min']} to "
        f"{autoscaler['max']}"
    )
    if autoscaler["load"] is not None:
        line += f", {autoscaler['load']:.0%} busy"
    return ["", line + (f"; {autoscaler['reason']}" if autoscaler["reason"] else "")]


def _sink_lines(router: RouterStatus) -> list[str]:
    """Format the schedule of the sink, and the results of its last runs."""
    sink, runs = router.get("sink", {}), router.get("runs", [])
    lines = []
    if sink.get("schedule"):
        following = f", next at {_time(sink['next_at'])}" if sink.get("next_at") else ""
        lines += ["", f"sink: {sink['schedule']}{following}"]
    if runs:
        headings = [
            "sink run",
            "started by",
            "began",
            "state",
            "items",
            "raw bytes",
            "cold bytes",
            "blocks",
            "seconds",
            "error",
        ]
        lines += ["", table_of(headings, [_run_row(run) for run in runs[-_SHOWN_RUNS:]])]
    return lines


def _backup_lines(router: RouterStatus) -> list[str]:
    """Format the schedule of backups, if there is one."""
    backup = router.get("backup")
    if not backup or not backup.get("schedule"):
        return []
    following = f", next at {_time(backup['next_at'])}" if backup["next_at"] else ""
    last = f"the last complete one began at {_time(backup['last_at'])}" if backup["last_at"] else "none is complete yet"
    return ["", f"backup: {backup['schedule']}{following}; {last}"]


def _erasure_lines(found: ClusterStatus) -> list[str]:
    """Say up to when all files are erased, if every node and a recent run of the sink tell it."""
    storage = [node for node in found["nodes"] if tier_of(node["node"]) == "storage"]
    until_s = [node.get("space", {}).get("erased_until_us", 0) / 1e6 for node in storage]
    until_s.append(max((run.get("erased_before", 0.0) for run in found["router"].get("runs", [])), default=0.0))
    for node in found["nodes"]:
        if disk := node.get("disk_cache"):
            until_s.append(time.time() - disk["oldest_s"])
        elif tier_of(node["node"]) == "cache" and node["state"] != "serving":
            until_s.append(0.0)
    if not storage or not min(until_s):
        return []
    return ["", f"no file of the cluster has a value that was deleted or replaced before {_time(min(until_s))}"]


def _run_row(run: SinkRun) -> list[str]:
    figures = run.get("rows"), run.get("raw_bytes"), run.get("cold_bytes"), run.get("blocks"), run.get("seconds")
    error = str(next(iter(run.get("errors") or []), ""))
    shown = one_line(error if len(error) <= _SHOWN_ERROR_CHARS else error[: _SHOWN_ERROR_CHARS - 3] + "...")
    return [
        run["run"],
        STARTED_BY.get(run.get("by", ""), ""),
        _time(run.get("started_at")),
        run["state"],
        *map(_number, figures),
        shown,
    ]


def _number(value: float | None) -> str:
    return "" if value is None else f"{value:,}" if isinstance(value, int) else f"{value:,.1f}"


def _time(seconds: float | None) -> str:
    """Format seconds since 1970 as local time, with its zone."""
    return "" if seconds is None else time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(seconds))
