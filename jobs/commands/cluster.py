"""Commands that start and stop a cluster, and the one that measures its map of buckets: up, down, map."""

from __future__ import annotations

import contextlib
import os
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import click

from ...actors.runtime.endings import DOWN, note_start
from ...actors.runtime.interrupts import signals_deferred
from ...actors.runtime.local_ray import find_local_ray, note_ending, remark_on_copy, start_local_ray, stop_local_ray
from ...actors.runtime.ray_session import default_data_dir, is_connected, locate_ray
from ...actors.runtime.supervisor_lock import find_supervisor, supervisor_dismissed
from ...cluster.api.connection.local_stores import is_local_folder
from ...cluster.base.status.cluster import MAY_END, ClusterStatus, Note
from ...cluster.base.support import formatting
from ...cluster.base.support.durable_file import make_folder_durably
from ...cluster.errors import ConfigError, InvalidRequest, TimeTierError, Unavailable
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
def up(**options: Any) -> int:
    """Start a cluster in the background.

    Without --address it also starts a local Ray for the data folder, and a supervisor that restarts both if Ray
    crashes. If the cluster runs already, it starts only the actors that are missing. The exit status is 0 if the
    Router and all nodes serve; an HTTP gateway that can't, as when its port is taken, is an alarm.
    """
    start = _Start(**options)
    return start.in_foreground() if start.foreground else start.in_background()


@dataclass
class _Start:
    """One run of `up`, with its options. Raises click.UsageError and ConfigError for wrong ones."""

    config_file: Path | None
    timeout_s: float
    client_port: int | None
    foreground: bool
    one_machine: bool
    from_survivors: bool
    yes: bool
    supervised: Path | None
    cluster: ClusterOptions

    def __post_init__(self) -> None:
        from ..supervisor import Orders

        if self.foreground and self.cluster.address is not None:
            raise click.UsageError("--foreground runs a local Ray: leave out --address, and unset RAY_ADDRESS")
        self.cluster = cluster = self.cluster._replace(data_dir=self.supervised or self.cluster.data_dir)
        self.config = config = None if self.config_file is None else cluster.load_config(self.config_file)
        self.folder = cluster.data_dir or (Path(config.data_dir) if config is not None else default_data_dir())
        if is_local_folder(self.folder):
            raise ConfigError(
                f"{self.folder} has the data of a local store: start the cluster in another folder, and move them "
                "there with `timetier backup` and `timetier restore`"
            )
        self.namespace = cluster.given_namespace or (NAMESPACE if config is None else config.namespace)
        self.orders = Orders(str(self.folder.absolute()), self.namespace, self.timeout_s, self.client_port)
        self.environment = dict(os.environ)  # before Ray changes it

    def in_foreground(self) -> int:
        """Be the supervisor, which starts the cluster by another `up`. Return the exit status."""
        from ..supervisor import supervise_in_foreground

        _make_data_folder(self.folder)
        make_folder_durably(self.folder / "ray")
        flags = {"--json": self.cluster.as_json, "--one-machine": self.one_machine}
        flags |= {"--from-survivors": self.from_survivors, "--yes": self.yes}
        options = [] if self.config_file is None else [f"--config={self.config_file}"]
        options += [flag for flag, is_set in flags.items() if is_set]
        return supervise_in_foreground(self.orders, options, note)

    def in_background(self) -> int:
        """Start Ray, the cluster and its supervisor. Return the exit status."""
        from ..supervisor import RUNS_IN_PART

        client_address, is_new_ray = self._start_ray() if self.cluster.address is None else ("", False)
        try:
            found, is_declined = self._start_nodes(), False
        except (NotConfirmed, click.Abort) as error:  # the cluster serves: it gets its gateways and its supervisor
            from ...actors.monitoring.status import cluster_status

            note(f"timetier: {one_line(str(error)) or 'the former policies stay'}")
            found, is_declined = cluster_status(self.namespace), True
        except BaseException as error:
            if self._recover(error, is_new_ray=is_new_ray):
                return RUNS_IN_PART
            raise
        _create_gateways(found["namespace"])  # they start beside the dashboard
        self._start_supervisor()
        _remark_on_cold_tier(found["namespace"], is_given=self.config is not None)
        address, login = _start_dashboard(found["namespace"])
        found = _with_gateways(found, self.timeout_s)
        self._show(found, address, login, client_address)
        return 0 if found["state"] == "serving" and not is_declined else RUNS_IN_PART if self.supervised else 1

    def _start_ray(self) -> tuple[str, bool]:
        """Start the local Ray unless it runs. Return its address for clients, and whether it is new."""
        _make_data_folder(self.folder)
        is_new = find_local_ray(self.folder) is None
        note(f"starting Ray in {self.folder}" if is_new else f"using the Ray of {self.folder}")
        started = start_local_ray(
            self.folder, client_port=self.client_port, timeout_s=self.timeout_s, report=note, meanwhile=_import_actors
        )
        note_start(self.folder)
        return started.client_address, is_new

    def _start_nodes(self) -> ClusterStatus:
        cluster = self.cluster
        enter(self.folder, cluster.address)
        if cluster.address is not None:
            source = cluster.folder_source or "the data folder"
            refuse_other_ray(NamedFolder(self.folder, source, cluster.address, self.namespace, True))
        from ...actors.control.launch import start_cluster

        with progress("starting nodes") as advance:

            def report_start(done: int, total: int, what: str) -> None:
                advance(done, total)
                if what.startswith(("waiting", "note")):
                    note(what)

            return start_cluster(
                self.config,
                namespace=cluster.given_namespace,
                data_dir=self.folder,
                timeout_s=self.timeout_s,
                progress=report_start,
                one_machine=self.one_machine,
                from_survivors=self.from_survivors,
                confirm=None if self.yes else partial(ask, as_json=cluster.as_json),
            )

    def _start_supervisor(self) -> None:
        from ..supervisor import supervise_in_background

        if self.cluster.address is None and not self.supervised:
            try:
                supervise_in_background(self.orders, self.environment)
            except OSError as error:
                note(f"nothing restarts the local Ray if it crashes: no supervisor can be started ({error.strerror})")

    def _recover(self, error: BaseException, *, is_new_ray: bool) -> bool:
        """Keep or stop what runs after a failed start. Return whether a calling supervisor goes on with it."""
        from ...cluster.infra.folders.folder_identity import Refused

        has_ray = self.cluster.address is not None or find_local_ray(self.folder) is not None
        if isinstance(error, Unavailable) and has_ray and _has_nodes(self.namespace):
            _create_gateways(self.namespace)  # the other nodes may be enough to serve
            self._start_supervisor()  # one broken disk must not cost the other nodes their restarts
            if self.supervised:
                note(f"timetier: {one_line(error.message)}")
                _start_dashboard(self.namespace)
                return True
        if isinstance(error, Refused) and is_new_ray and has_ray and find_supervisor(self.folder) is None:
            # Ray would pass this environment, with a wrong key perhaps, to the actors of every later `up`.
            _stop_own_ray(self.folder)
        elif not self.supervised and not isinstance(error, ConfigError | InvalidRequest):  # with their own advice
            note("actors that have started keep running: `timetier up` starts the rest, `timetier down` stops them")
        return False

    def _show(self, found: ClusterStatus, dashboard: str, login: str, client_address: str) -> None:
        lines = [*headline_and_alarms(found), "", f"data:       {self.folder}"]
        lines += [f"gateway:    {one['url']}" for one in found["gateways"] if one["state"] == "serving"]
        lines += [f"dashboard:  {login}"] if login else []
        lines += [f"Ray:        {client_address}"] if client_address else []
        lines += ["more:       `timetier status`, `timetier --help`"]
        result = {**found, "data_dir": str(self.folder), "dashboard": dashboard, "dashboard_login": login}
        show({**result, "ray_client": client_address}, "\n".join(lines), as_json=self.cluster.as_json)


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
            return cluster_status(found["namespace"], max_wait_s=timeout_s)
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
    from ...cluster.model.placement.static_map import load_map

    measured = load_map(131_072).measure()
    lines = [
        f"{measured['buckets']:,} buckets on 1 to {measured['groups']:,} groups",
        f"largest difference between two groups: {measured['worst_spread']:.2%} of the average share",
        f"most that moves between old groups when one is added: {measured['worst_excess_moved']:.2%} of all buckets",
        f"file: {formatting.size(measured['bytes'])}, checksum {measured['checksum']}",
    ]
    show(measured, "\n".join(lines), as_json=as_json)
