"""The command that makes cold nodes check all their files, or shows their progress."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import click

from ...cluster.base.node_names import in_tiers
from ...cluster.base.status.cold import FileChecks, ObjectStoreStatus, RepairStatus, RoundFigures, ScrubStatus
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.errors import InvalidRequest, Unavailable
from .common import ByteRate, ClusterOptions, cluster_options, one_line, progress, show, table_of, with_store
from .verify import check_files

if TYPE_CHECKING:
    from ...cluster.api.client.store import AsyncStore
    from ...cluster.infra.transports.base import Transport


_CALL_TIMEOUT_S = 10.0
_POLL_S = 0.2
_SILENT_POLLS = 50  # maximum number of consecutive polls without a response of a node

STORAGE_SCRUB_HEADINGS = ["database scrub", "state", "done", "last round ended"]
SCRUB_HEADINGS = [
    "scrub",
    "state",
    "files",
    "MB",
    "MB/s",
    "found",
    "repaired",
    "to repair",
    "failing",
    "last round",
    "next",
]


class ScrubState(FileChecks, total=False):
    """What the command shows of a node's status."""

    object_store: ObjectStoreStatus
    reason: str  # the only field if the node does not serve


@click.command()
@click.option("--node", help="Only this cold node, such as cold-0-1.  [default: all]")
@click.option("--now", "begin", is_flag=True, help="Start a round immediately, and wait until it has ended.")
@click.option(
    "--mb-per-s",
    type=ByteRate("MB/s", min=0.001, max=100_000.0),
    metavar="MB/s",
    help="Read rate of each node in this round, in MB/s or with a unit: 10MiB/s.  "
    "[default: cold.scrub_mb_per_s of the configuration]",
)
@cluster_options
def scrub(
    node: str | None,
    begin: bool,
    mb_per_s: float | None,
    cluster: ClusterOptions,
) -> int:
    """Check the files of the cold tier for damage.

    Cold nodes check all their files in rounds, in the background, and repair damaged ones from the other replicas.
    Without --now this only shows their progress. The exit status is 0 if nothing is left to repair.

    Files in an object store are checked only with --now, by one node of each group; only a backup can replace them.
    """
    if mb_per_s is not None and not begin:
        raise click.UsageError("--mb-per-s sets the rate of a new round: add --now")

    cluster.reach()
    states = with_store(cluster.namespace, lambda store: _run(store, node, begin, mb_per_s or 0.0))
    good = all(map(_is_good, states.values()))
    show({"ok": good, "nodes": states}, scrub_text(states), as_json=cluster.as_json)
    return 0 if good else 1


def _is_good(state: ScrubState) -> bool:
    return "scrub" in state and not state["repairs"]["queued"] and not _unread(state)


def _unread(state: ScrubState) -> int:
    """Return the errors of the last round in an object store, which no schedule makes up for."""
    last = state["scrub"]["last"]
    return last.get("errors", 0) if last and "object_store" in state else 0


def scrub_text(states: dict[str, ScrubState]) -> str:
    rows = [scrub_row(name, state["scrub"], state["repairs"]) for name, state in states.items() if has_scrubbing(state)]
    lines = [table_of(SCRUB_HEADINGS, rows)] if rows else []
    for name, state in states.items():
        if "scrub" not in state:
            lines.append(f"{name}: {one_line(state['reason'])}")
            continue
        for one in state["repairs"]["last_reasons"]:
            where = one["file"] if one["offset"] < 0 else f"{one['file']} at {one['offset']}"
            lines.append(f"{name}: {where} can't be repaired: {one_line(one['reason'])}")
        if _unread(state):
            why = state["object_store"]["reason"] or f"see `timetier logs {name}`"
            lines.append(f"{name}: its last round could not read everything: {one_line(why)}")
    for url in dict.fromkeys(state["object_store"]["url"] for state in states.values() if "object_store" in state):
        lines.append(f"files in {url} are checked only by --now, through one node of each group: reading costs money")
    return "\n".join(lines)


# ---------------------------------------------------------------- work


async def _run(store: AsyncStore, node: str | None, begin: bool, mb_per_s: float) -> dict[str, ScrubState]:

    nodes = _selected_nodes(store, node)
    if not begin:
        return await _scrub_states(store, nodes)
    files = await check_files(store)  # a round reads only the files that are there
    with progress("checking bytes") as advance:
        states = await scrub_now(store, nodes, mb_per_s, advance)
    if files is not None and files.problem and all(map(_is_good, states.values())):
        raise Unavailable(f"no damage was found, but files may be missing: {files.problem}")
    return states


async def scrub_now(
    store: AsyncStore, nodes: Sequence[str], mb_per_s: float, progress: Callable[[int, int], None]
) -> dict[str, ScrubState]:
    """Start rounds and follow them. Each node of an object store would read all files of its group, so one does.

    Or those that are in a round, or know of damage or errors: only a round of their own clears these.
    """
    topology, states = store.view.routing.topology, await _scrub_states(store, nodes)
    chosen: list[str] = []
    for group in topology.all_cold_groups:
        own = [name for name in topology.cold_nodes(group) if name in nodes]
        if topology.prefix_of(group) is not None:
            up = [name for name in own if "scrub" in states[name]]
            busy = [name for name in up if "round" in states[name]["scrub"] or not _is_good(states[name])]
            own = busy or (up or own)[:1]
        chosen += own
    await _start_rounds(store.transport, chosen, mb_per_s)
    return await follow_rounds(store, chosen, progress)


def _selected_nodes(store: AsyncStore, node: str | None) -> list[str]:
    """Return the names of the selected cold nodes: `node`, or all if None. Raises InvalidRequest if it is unknown."""
    topology = store.view.routing.topology
    names = in_tiers(topology.node_names(), "cold")
    if node is None:
        return names
    if node not in names:
        raise InvalidRequest(f"--node {node!r} is not a cold node: pass one of {', '.join(names)}")
    return [node]


async def _scrub_states(store: AsyncStore, nodes: Sequence[str]) -> dict[str, ScrubState]:
    """Return the state of scrubbing and repairs by node; only a `reason` for a node that does not respond."""
    found = (await store.status())["nodes"]
    return {name: _scrub_state(found[name]) for name in nodes}


def _scrub_state(node: NodeStatus) -> ScrubState:
    if "scrub" not in node:
        return {"reason": node.get("reason") or node["state"]}
    state: ScrubState = {"scrub": node["scrub"], "repairs": node["repairs"]}
    if "object_store" in node:
        state["object_store"] = node["object_store"]
    return state


async def _start_rounds(transport: Transport, nodes: Sequence[str], mb_per_s: float) -> None:
    """Start a round on each node. Raises Unavailable when one does not respond."""
    from ...cluster.infra.transports.base import CallError
    from ...cluster.model.messages import Pong, ScrubNow, raise_failure

    for name in nodes:
        try:
            answer = await transport.call(name, ScrubNow(mb_per_s), _CALL_TIMEOUT_S)
        except (CallError, TimeoutError) as error:
            raise Unavailable(f"{name} does not respond: {error or 'timed out'}") from None
        raise_failure(answer)
        if not isinstance(answer, Pong):
            raise Unavailable(f"{name} sent an unexpected response")


async def follow_rounds(
    store: AsyncStore, nodes: Sequence[str], progress: Callable[[int, int], None]
) -> dict[str, ScrubState]:
    """Wait until the rounds have ended and all damage is repaired or can't be; return the state of each node then.

    `progress` is called with the bytes done and the total. Raises Unavailable when a node stops responding.
    """
    import asyncio

    silent = dict.fromkeys(nodes, 0)
    while True:
        states = await _scrub_states(store, nodes)
        done = total = busy = 0
        for name, state in states.items():
            silent[name] = silent[name] + 1 if "scrub" not in state else 0
            if silent[name] > _SILENT_POLLS:
                raise Unavailable(
                    f"{name} has stopped responding ({state['reason']}); it continues its round when it is back"
                )
            if "scrub" not in state:
                busy += 1
                continue
            current, last = state["scrub"].get("round"), state["scrub"]["last"]
            last_bytes = last["bytes"] if last else 0
            busy += current is not None or state["repairs"]["queued"] > state["repairs"]["failing"]
            done += current["bytes"] if current else last_bytes
            total += current["bytes_total"] if current else last_bytes
        progress(done, total)
        if not busy:
            return states
        await asyncio.sleep(_POLL_S)


# ---------------------------------------------------------------- output


def has_scrubbing(node: ScrubState | NodeStatus) -> bool:
    """Return whether the status of a node is worth a row: most nodes of an object store never check anything."""
    scrub = node.get("scrub")
    if not scrub or "object_store" not in node:
        return bool(scrub)
    return bool(scrub.get("round") or scrub["last"] or node["repairs"]["queued"])


def scrub_row(node: str, scrub: ScrubStatus, repairs: RepairStatus) -> list[str]:
    """Return a node's row of a table with `SCRUB_HEADINGS`: the current round, or else the last one."""
    current, last = scrub.get("round"), scrub.get("last")
    shown = current or last or RoundFigures(began_at=0.0, files=0, bytes=0, found=0, repaired=0, errors=0)
    files, size = f"{shown['files']:,}", f"{shown['bytes'] / 1e6:,.1f}"
    if current:
        files, size = f"{files} of {current['files_total']:,}", f"{size} of {current['bytes_total'] / 1e6:,.1f}"
        speed = f"{current['mb_per_s']:,.1f}"
    else:
        speed = f"{last['bytes'] / 1e6 / max(last['seconds'], 1e-3):,.1f}" if last else ""
    return [
        node,
        scrub["state"],
        files,
        size,
        speed,
        str(shown["found"]),
        str(shown["repaired"]),
        str(repairs["queued"]),
        str(repairs["failing"]),
        f"{_time(last['ended_at'])} ({last['seconds']:,.0f} s)" if last else "never",
        _time(next_at) if (next_at := scrub.get("next_at")) else "on request",
    ]


def storage_scrub_row(node: NodeStatus) -> list[str]:
    """Return a storage node's row of a table with `STORAGE_SCRUB_HEADINGS`."""
    scrub = node["storage_scrub"]
    done = "" if scrub["percent"] is None else f"{scrub['percent']} %"
    return [node["node"], scrub["state"], done, _time(at) if (at := scrub["last_ended_at"]) else "never"]


def _time(seconds: float) -> str:
    """Format seconds since 1970 as local time, with its zone."""
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(seconds))
