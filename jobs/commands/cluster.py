"""Commands that start and stop a cluster, and the one that measures its map of buckets: up, down, map."""

from __future__ import annotations

import contextlib
import os
import tempfile
from functools import partial
from pathlib import Path

import click

from ...actors.runtime.endings import DOWN, note_start
from ...actors.runtime.interrupts import signals_deferred
from ...actors.runtime.local_ray import find_local_ray, note_ending, remark_on_copy, start_local_ray, stop_local_ray
from ...actors.runtime.ray_session import default_data_dir, is_connected, locate_ray
from ...actors.runtime.supervisor_lock import find_supervisor, supervisor_dismissed
from ...cluster.connection.local_stores import is_local_folder
from ...cluster.errors import ConfigError, InvalidRequest, TimeTierError, Unavailable
from ...cluster.status.cluster import MAY_END, ClusterStatus, Note
from ...cluster.support import formatting
from ...cluster.support.durable_file import make_folder_durably
from .common import (
    NAMESPACE,
    ClusterOptions,
    cluster_options,
    config_option,
    enter,
    json_option,
    note,
    one_line,
    progress,
    require_cluster,
    show,
    timeout_option,
)
from .dashboard import dashboard_place
from .expiry_question import NotConfirmed, ask, expiry_option
from .named_store import NamedFolder, refuse_other_ray
from .status import headline_and_alarms, note_line

_ROOM_BYTES = 1 << 20  # free space that a data folder needs at least


@click.command()
@config_option("Configuration file (YAML).  [default: the one the data folder was created with, or the built-in one]")
@timeout_option("for Ray, and then again for all nodes; a slow machine needs minutes", default_s=600.0)
@click.option(
    "--ray-client-port",
    "client_port",
    metavar="PORT",
    type=click.IntRange(1, 65_535),
    envvar="TIMETIER_RAY_CLIENT_PORT",
    help="Port of the local Ray for ray:// clients.  [default: $TIMETIER_RAY_CLIENT_PORT or any free one]",
)
@click.option(
    "--foreground",
    is_flag=True,
    help="Keep running until SIGTERM or Ctrl-C, and then stop the cluster; for systemd and containers.",
)
@click.option(
    "--one-machine",
    is_flag=True,
    help="Create a cluster without zones in a Ray of several machines: all its data are on the head.",
)
@click.option(
    "--from-survivors",
    is_flag=True,
    help="Start even if only one copy of the Router's state is left, for `timetier backup --from-survivors`.",
)
@expiry_option
# Passed by the supervisor: its data folder, spelled as at the first start, whereas --data-dir resolves links.
@click.option("--supervised", type=click.Path(path_type=Path), hidden=True)
@cluster_options
def up(
    config_file: Path | None,
    timeout_s: float,
    client_port: int | None,
    foreground: bool,
    one_machine: bool,
    from_survivors: bool,
    yes: bool,
    supervised: Path | None,
    cluster: ClusterOptions,
) -> int:
    """Start a cluster in the background.

    Without --address it also starts a local Ray for the data folder, and a supervisor that restarts both if Ray
    crashes. If the cluster runs already, it starts only the actors that are missing. The exit status is 0 if the
    Router and all nodes serve; an HTTP gateway that can't, as when its port is taken, is an alarm.
    """
    from ...cluster.identity.folder_identity import Refused
    from ..supervisor import RUNS_IN_PART, Orders, supervise_in_background, supervise_in_foreground

    if foreground and cluster.address is not None:
        raise click.UsageError("--foreground runs a local Ray: leave out --address, and unset RAY_ADDRESS")
    cluster = cluster._replace(data_dir=supervised or cluster.data_dir)
    config = None if config_file is None else cluster.load_config(config_file)
    folder = cluster.data_dir or (Path(config.data_dir) if config is not None else default_data_dir())
    if is_local_folder(folder):
        raise ConfigError(
            f"{folder} has the data of a local store: start the cluster in another folder, and move them there with "
            "`timetier backup` and `timetier restore`"
        )
    namespace = cluster.given_namespace or (NAMESPACE if config is None else config.namespace)
    orders = Orders(str(folder.absolute()), namespace, timeout_s, client_port)
    if foreground:
        _make_data_folder(folder)
        make_folder_durably(folder / "ray")
        flags = {"--json": cluster.as_json, "--one-machine": one_machine, "--from-survivors": from_survivors}
        flags["--yes"] = yes
        options = [] if config_file is None else [f"--config={config_file}"]
        options += [flag for flag, is_set in flags.items() if is_set]
        return supervise_in_foreground(orders, options, note)
    environment = dict(os.environ)  # before Ray changes it

    def supervise() -> None:
        if cluster.address is None and not supervised:
            try:
                supervise_in_background(orders, environment)
            except OSError as error:
                note(f"nothing restarts the local Ray if it crashes: no supervisor can be started ({error.strerror})")

    client_address, starts_ray, is_declined = "", False, False
    if cluster.address is None:
        _make_data_folder(folder)
        starts_ray = find_local_ray(folder) is None
        note(f"starting Ray in {folder}" if starts_ray else f"using the Ray of {folder}")
        client_address = start_local_ray(
            folder, client_port=client_port, timeout_s=timeout_s, report=note, meanwhile=_import_actors
        ).client_address
        note_start(folder)
    try:
        enter(folder, cluster.address)
        if cluster.address is not None:
            refuse_other_ray(
                NamedFolder(folder, cluster.folder_source or "the data folder", cluster.address, namespace, True)
            )
        from ...actors.control.launch import start_cluster

        with progress("starting nodes") as advance:

            def report_start(done: int, total: int, what: str) -> None:
                advance(done, total)
                if what.startswith(("waiting", "note")):
                    note(what)

            found = start_cluster(
                config,
                namespace=cluster.given_namespace,
                data_dir=folder,
                timeout_s=timeout_s,
                progress=report_start,
                one_machine=one_machine,
                from_survivors=from_survivors,
                confirm=None if yes else partial(ask, as_json=cluster.as_json),
            )
    except (NotConfirmed, click.Abort) as error:  # the cluster serves: it gets its gateways and its supervisor
        from ...actors.monitoring.status import cluster_status

        note(f"timetier: {one_line(str(error)) or 'the former policies stay'}")
        found, is_declined = cluster_status(namespace), True
    except BaseException as error:
        has_ray = cluster.address is not None or find_local_ray(folder) is not None
        if isinstance(error, Unavailable) and has_ray and _has_nodes(namespace):
            _create_gateways(namespace)  # the other nodes may be enough to serve
            supervise()  # one broken disk must not cost the other nodes their restarts
            if supervised:
                note(f"timetier: {one_line(error.message)}")
                _start_dashboard(namespace)
                return RUNS_IN_PART
        if isinstance(error, Refused) and starts_ray and has_ray and find_supervisor(folder) is None:
            # Ray would pass this environment, with a wrong key perhaps, to the actors of every later `up`.
            _stop_own_ray(folder)
        elif not supervised and not isinstance(error, ConfigError | InvalidRequest):  # with their own advice
            note("actors that have started keep running: `timetier up` starts the rest, `timetier down` stops them")
        raise
    _create_gateways(found["namespace"])  # they start beside the dashboard
    supervise()
    _remark_on_cold_tier(found["namespace"], is_given=config is not None)
    address, login = _start_dashboard(found["namespace"])
    found = _with_gateways(found, timeout_s)
    lines = [*headline_and_alarms(found), "", f"data:       {folder}"]
    lines += [f"gateway:    {one['url']}" for one in found["gateways"] if one["state"] == "serving"]
    lines += [f"dashboard:  {login}"] if login else []
    lines += [f"Ray:        {client_address}"] if client_address else []
    lines += ["more:       `timetier status`, `timetier --help`"]
    text = "\n".join(lines)
    show(
        {
            **found,
            "data_dir": str(folder),
            "dashboard": address,
            "dashboard_login": login,
            "ray_client": client_address,
        },
        text,
        as_json=cluster.as_json,
    )
    return 0 if found["state"] == "serving" and not is_declined else RUNS_IN_PART if supervised else 1


@signals_deferred()  # an interrupted import may raise any error, or none
def _import_actors() -> None:
    """Import Ray and the actors, which takes a second or more, while the start of Ray leaves a processor free."""
    from ...actors.control import launch  # noqa: F401
    from ...actors.nodes import cache, cold, storage  # noqa: F401
    from ...actors.web import dashboard  # noqa: F401


def _has_nodes(namespace: str) -> bool:
    """Return whether more of the cluster runs than its Router."""
    if not is_connected():
        return False
    from ...actors.lifecycle.actor_calls import running_actors

    return len(running_actors(namespace)) > 1


def _create_gateways(namespace: str) -> None:
    from ...actors.control.gateways import create_gateways

    try:
        create_gateways(namespace)
    except TimeTierError as error:
        note(f"the gateways are not started: {one_line(error.message)}")


def _with_gateways(found: ClusterStatus, timeout_s: float) -> ClusterStatus:
    """Wait for the gateways, and return the status with them. One that can't serve is an alarm, not a failure."""
    from ...actors.control.gateways import wait_for_gateways
    from ...actors.monitoring.status import cluster_status

    with contextlib.suppress(Unavailable):  # of the Router
        if wait_for_gateways(found["namespace"], timeout_s) or found["gateways"]:
            return cluster_status(found["namespace"], patience_s=timeout_s)
    return found


def _remark_on_cold_tier(namespace: str, *, is_given: bool) -> None:
    from ...actors.control.running_config import cold_tier_remarks

    with contextlib.suppress(Unavailable):  # of the Router, which the status reports
        for remark in cold_tier_remarks(namespace, is_given=is_given):
            note(one_line(remark))


def _start_dashboard(namespace: str) -> tuple[str, str]:
    """Start the dashboard; return its address and one that logs in, "" if that fails: the cluster does not need it."""
    try:
        found = dashboard_place(namespace)
        return found["address"], found["login"]
    except Unavailable as error:
        note(error.message)
        return "", ""


def _make_data_folder(folder: Path) -> None:
    """Create the data folder. Raises ConfigError when it can't be written."""
    try:
        make_folder_durably(folder)
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes(_ROOM_BYTES))
    except OSError as error:
        raise ConfigError(
            f"can't write to the data folder {folder} ({error.strerror}): fix that, or pass another one by --data-dir"
        ) from None


@click.command()
@cluster_options
def down(cluster: ClusterOptions) -> None:
    """Stop the cluster; its data is kept.

    Gateways finish their requests first. Then it stops all other actors, a running sink, and the local Ray with its
    supervisor if there is one.
    """
    folder = cluster.data_dir or default_data_dir()
    require_cluster(folder, cluster.address)
    if cluster.address is not None:
        cluster.enter()  # a refusal must leave the supervisor alone
    is_local = cluster.address is None or locate_ray(cluster.address, folder).settings is not None
    supervisor = find_supervisor(folder) if is_local else None
    # That of a cluster in another namespace goes on, as that cluster does.
    stays = supervisor is not None and supervisor.namespace != cluster.namespace and find_local_ray(folder) is not None
    with supervisor_dismissed(folder) if is_local and not stays else contextlib.nullcontext():
        _stop(cluster, folder, is_local=is_local)


def _stop(cluster: ClusterOptions, folder: Path, *, is_local: bool) -> None:
    if cluster.address is None and find_local_ray(folder) is None:
        remark = remark_on_copy(folder)
        stop_local_ray(folder)  # cleans up after one that was killed
        show({"stopped": [], "ray_stopped": False}, f"nothing is running in {folder}{remark}", as_json=cluster.as_json)
        return
    cluster.enter()
    from ...actors.control.launch import stop_cluster

    warnings = _warnings_of_down(cluster.namespace)
    stopped = stop_cluster(cluster.namespace)
    if is_local and stopped:
        note_ending(folder, DOWN, "it was stopped by `timetier down`")
    ray_stopped = cluster.address is None and _stop_own_ray(folder)
    text = f"stopped {len(stopped)} actors" + (" and the local Ray" if ray_stopped else "") + "; data is kept"
    text = "\n".join([text, *map(note_line, warnings)])
    result = {"stopped": stopped, "ray_stopped": ray_stopped, **({"notes": warnings} if warnings else {})}
    show(result, text, as_json=cluster.as_json)


def _warnings_of_down(namespace: str) -> list[Note]:
    """Return the notes on machines that may be ended once the cluster no longer keeps them busy."""
    from ...actors.monitoring.machine_notes import passing_machines
    from ...actors.monitoring.status import cluster_status
    from ...actors.runtime.ray_nodes import live_machines

    with contextlib.suppress(TimeTierError):  # a cluster of any release and in any state can be stopped
        if passing_machines(live_machines()):
            return [one for one in cluster_status(namespace)["notes"] if one["kind"] == MAY_END]
    return []


def _stop_own_ray(folder: Path) -> bool:
    """Stop the local Ray, unless it runs named actors of other programs."""
    import ray
    from ray.util import list_named_actors

    from ...actors.runtime.ray_internals import RAY_DATA_NAMESPACES

    others = {actor["namespace"] for actor in list_named_actors(all_namespaces=True)} - RAY_DATA_NAMESPACES
    if others:
        note(f"the local Ray keeps running: it has actors in other namespaces: {', '.join(sorted(others))}")
        return False
    ray.shutdown()
    return stop_local_ray(folder)


@click.command("map")
@json_option
def map_command(as_json: bool) -> None:
    """Measure the built-in map of buckets to groups.

    Shows how evenly the map spreads buckets over any number of groups, and how many buckets move needlessly when a
    group is added. Needs no cluster.
    """
    from ...cluster.placement.static_map import load_map

    measured = load_map(131_072).measure()
    lines = [
        f"{measured['buckets']:,} buckets on 1 to {measured['groups']:,} groups",
        f"largest difference between two groups: {measured['worst_spread']:.2%} of the average share",
        f"most that moves between old groups when one is added: {measured['worst_excess_moved']:.2%} of all buckets",
        f"file: {formatting.size(measured['bytes'])}, checksum {measured['checksum']}",
    ]
    show(measured, "\n".join(lines), as_json=as_json)
