"""The actor that serves the dashboard: web pages for operators (`cluster/operations/dashboard/`).

Every ten seconds it asks for what `timetier status` shows, and keeps the last day of it in memory. Pages are built from
that, so viewing them causes no calls to nodes, except for the measurement of tiers (`freshness.py`), the last events
and the look-up of a timeline. The actor also exports the state of the cluster as metrics. The cluster does not need it;
Ray restarts it when it dies.

Only its token and the list of backups are on disk, in the folder `dashboard` beside the Router's.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import ray
from aiohttp import web

from ...cluster.access.catalog.table_drop import require_table
from ...cluster.access.explain.explanation import Explanation
from ...cluster.access.explain.item_places import Places, find_places
from ...cluster.access.requests.read_requests import ReadQueries
from ...cluster.access.requests.reads_and_writes import read_pages
from ...cluster.api.client.explaining import explain_from_nodes
from ...cluster.api.connection.cluster_store import ClusterStore
from ...cluster.api.http.gateway.tls import Certificate
from ...cluster.base.node_names import ROUTER, tier_of
from ...cluster.base.status.actors import ActorStatus
from ...cluster.base.status.cluster import ClusterStatus
from ...cluster.base.status.nodes import NodeStatus
from ...cluster.base.status.scaling import BlockMoveStatus, BucketMoveStatus
from ...cluster.base.status.summary import WORKS, headline
from ...cluster.base.support.backoff import Backoff
from ...cluster.base.support.durable_file import write_durably
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.base.support.own_folder import OwnFolder
from ...cluster.base.support.task_runner import TaskRunner
from ...cluster.errors import InvalidRequest, TimeTierError, TooLarge, Unavailable
from ...cluster.infra.scripting.drive import drive
from ...cluster.model.config.model import Config
from ...cluster.model.keys import owner_bytes, table_bytes, timeline_key
from ...cluster.model.timelines.packed_items import Item
from ...cluster.operations.admin.disk_use import ask_space
from ...cluster.operations.admin.tiers import Survey, survey
from ...cluster.operations.dashboard import pages
from ...cluster.operations.dashboard.activity import activity
from ...cluster.operations.dashboard.backups import BackupLog
from ...cluster.operations.dashboard.charts import clock
from ...cluster.operations.dashboard.freshness import Change, SurveySchedule, Writes, change_since
from ...cluster.operations.dashboard.history import SPANS_S, History, NodeLoad, node_loads
from ...cluster.operations.dashboard.jobs import jobs, next_job, next_sink
from ...cluster.operations.dashboard.tiers import tiers, totals
from ...cluster.operations.dashboard.timeline import NEWEST, form_fields, newest, owner_of_form, timeline
from ...cluster.operations.logs.busiest import Busiest, Counts, calls_of_applications
from ...cluster.operations.logs.lines import Event
from ...cluster.operations.logs.writer import hide
from ..client.connection import connect_async
from ..lifecycle.actor_calls import find_actor, start_actor
from ..monitoring.cluster_metrics import ClusterMetrics
from ..monitoring.logs import last_events
from ..monitoring.status import cluster_status, cold_rebalancing_status, rebalancing_status
from ..router.sink_jobs import dashboard_url
from ..router.stub import jittered_backoff
from ..runtime.actor_log import start_actor_log
from ..runtime.metrics import export_metrics
from ..runtime.names import DASHBOARD, STARTING
from ..runtime.processes import become_session_leader
from ..runtime.ray_nodes import ON_THE_HEAD
from .dashboard_access import DashboardAccess, load_token, replace_token
from .dashboard_site import DashboardSite

POLL_S = 10.0
_STATUS_TIMEOUT_S = 5.0
_STALE_S = 6 * POLL_S  # a status of this age is stale, also if the next one is still being waited for
_DISKS_EVERY_S = 60.0
_LOOK_UP_S = 15.0
_NEWEST_S = 5.0
_EVENTS = 50
_CLICK_S = 5.0  # how long a click waits for its survey; after that the page follows by itself
_AGES_EVERY_S = 3_600.0  # how often the age of the data is measured for the metrics
_AGES_RETRY_S = 300.0
_AGES_ERROR = 0.25  # relative error; a few buckets are then enough, however much data there is
_NICENESS = 5  # the data path comes first

logger = logging.getLogger(__name__)


class Dashboard:
    """The actor `dashboard` in the cluster's namespace."""

    def __init__(self, namespace: str) -> None:
        become_session_leader()
        os.nice(_NICENESS)
        self._namespace = namespace
        self._history = History()
        self._status: ClusterStatus = {  # until the first poll
            "state": STARTING,
            "alarms": [],
            "outages": [],
            "router": {"node": ROUTER, "state": STARTING, "reason": ""},
            "nodes": [],
            "gateways": [],
            "autoscaler": None,
            "object_stores": [],
        }
        self._status_at_s = 0.0
        self._logs: dict[str, str] = {}  # the URL of each actor's page in Ray's dashboard
        self._loads: dict[str, NodeLoad] = {}
        self._busiest = Busiest()
        self._events: list[Event] = []
        self._events_problem = ""
        self._events_due_s = 0.0
        self._reading_events = asyncio.Lock()
        self._folder: OwnFolder
        self._token_file: Path
        self._backups = BackupLog()
        self._backups_file: Path
        self._saving = asyncio.Lock()
        self._rebalancing: BucketMoveStatus = {"state": "none"}
        self._cold_rebalancing: BlockMoveStatus = {"state": "none"}
        self._problem = ""
        self._survey: Survey | None = None
        self._survey_problem = ""
        self._survey_times = SurveySchedule()
        self._writes = Writes()
        self._on_disk: dict[str, int] = {}  # bytes by node
        self._on_disk_at_s = 0.0
        self._surveying: asyncio.Task[None] | None = None
        self._looking_up = asyncio.Semaphore(2)
        self._ray = ""
        self._site: DashboardSite | None = None
        self._store: ClusterStore
        self._place: asyncio.Future[str] = asyncio.get_running_loop().create_future()  # the address
        self._metrics = ClusterMetrics()
        self.tasks = TaskRunner(DASHBOARD)
        self.tasks.repeat("start", self._start, backoff=jittered_backoff())
        export_metrics(self.tasks, [self._metrics])

    async def place(self) -> dict[str, str]:
        """Return `address`, `token` and `login` (a one-time login URL). Waits until the server listens."""
        address = await asyncio.shield(self._place)
        assert self._site is not None
        access = self._site.access
        return {"address": address, "token": access.token, "login": f"{address}?login={access.new_code()}"}

    async def rotate_token(self) -> dict[str, str]:
        """Replace the token, which invalidates all sessions and login URLs. Return `place`. Raises Unavailable."""
        await asyncio.shield(self._place)
        assert self._site is not None
        async with self._saving:
            try:
                token = await asyncio.to_thread(self._replace_token)
            except OSError as error:
                raise Unavailable(
                    f"can't write {self._token_file} ({error.strerror}): the token is as before"
                ) from None
            hide(token)
            self._site.access = DashboardAccess(token)
        logger.info("the token was replaced, and all sessions have ended")
        return await self.place()

    async def report_backup(self, report: dict[str, Any]) -> None:
        """Record a progress report of a backup, see `BackupLog.take`. Raises InvalidRequest."""
        await asyncio.shield(self._place)
        try:
            await self._take_backups([report])
        except ValueError as error:
            raise InvalidRequest(str(error)) from None

    async def _take_backups(self, reports: Iterable[Mapping[str, object]]) -> None:
        if sum(self._backups.take(report, time.time()) for report in reports):
            async with self._saving:
                await asyncio.to_thread(self._save_backups, self._backups.to_json())

    async def stop(self) -> None:
        """Stop the background tasks and the web server."""
        self.tasks.cancel()
        if self._site is not None:
            await self._site.stop()

    # ------------------------------------------------------------ polling

    async def _start(self) -> None:
        try:
            self._store = await connect_async(namespace=self._namespace)
            start_actor_log(Path(self._store.config.data_dir), DASHBOARD)
            await asyncio.to_thread(self._read_backups, self._store.config)
            place = await self._serve(self._store.config)
        except (TimeTierError, OSError) as error:
            logger.warning("the dashboard can't start yet: %s", error)
            raise Unavailable(str(error)) from error
        with contextlib.suppress(Exception):  # the pages show it, and the task repeats it
            await self._poll_status()  # so that the first page that anybody sees is complete
        self._place.set_result(place)
        self.tasks.repeat("status", self._poll_status, after_s=self._poll_pause_s(), backoff=Backoff(POLL_S, POLL_S))
        retries = Backoff(_AGES_RETRY_S, _AGES_RETRY_S)
        self.tasks.repeat("ages", self._measure_ages, backoff=retries, within_s=_AGES_EVERY_S)
        self.tasks.repeat("disk-use", self._measure_disks)

    def _poll_pause_s(self) -> float:
        # Right after `timetier up` the gateways are still starting. Show them as soon as they serve.
        return 1.0 if any(gateway["reason"] == STARTING for gateway in self._status["gateways"]) else POLL_S

    async def _serve(self, config: Config) -> str:
        self._token_file = Path(config.data_dir) / DASHBOARD / "token"
        token = await asyncio.to_thread(load_token, self._token_file)
        hide(token)
        self._site = DashboardSite(
            token,
            {
                "/": ("overview.html", self._overview),
                "/tiers": ("tiers.html", self._tiers),
                "/memory": ("memory.html", self._memory),
                "/activity": ("activity.html", self._activity),
                "/jobs": ("jobs.html", self._jobs),
                "/nodes": ("nodes.html", self._nodes),
                "/timeline": ("timeline.html", self._timeline),
            },
            {"/tiers": self._count_again},
        )
        host = config.dashboard.host
        tls = Certificate(config.dashboard, DASHBOARD).renewing_context()
        port = await self._site.start(host, config.dashboard.port, tls)
        shown = "127.0.0.1" if host in ("0.0.0.0", "::") else host
        return f"{'http' if tls is None else 'https'}://{f'[{shown}]' if ':' in shown else shown}:{port}/"

    def _replace_token(self) -> str:
        with self._folder.open(create=True).entered() as anchor:
            return replace_token(anchor / self._token_file.name)

    def _read_backups(self, config: Config) -> None:
        self._folder = OwnFolder(Path(config.data_dir) / DASHBOARD)
        self._backups_file = self._folder.path / "backups.json"
        try:
            self._folder.open(create=True)
            self._backups = BackupLog(self._backups_file.read_text(errors="replace"))
        except FileNotFoundError:
            pass  # none was taken yet
        except OSError as error:
            logger.warning("can't read the list of backups: %s", error)

    def _save_backups(self, text: str) -> None:
        try:
            with self._folder.open(create=True).entered() as anchor:
                write_durably(anchor / self._backups_file.name, text.encode())
        except OSError as error:
            logger.warning("can't save the list of backups: %s", error)

    async def _poll_status(self) -> float:
        """Ask the cluster for its status, and add it to the history. Return the pause until the next time."""
        try:
            folder = Path(self._store.config.data_dir)
            found = await asyncio.to_thread(
                cluster_status, self._namespace, max_wait_s=_STATUS_TIMEOUT_S, data_dir=folder
            )
            topology = self._store.view.routing.topology
            has_router = found["router"]["state"] in WORKS  # else asking it would lose the whole status
            if has_router and topology.rebalancing is not None:
                self._rebalancing = await asyncio.to_thread(rebalancing_status, self._namespace)
            if has_router and topology.cold_rebalancing is not None:
                self._cold_rebalancing = await asyncio.to_thread(cold_rebalancing_status, self._namespace)
            samples = await asyncio.to_thread(self._take_samples, found["nodes"])
            direct_reads, writes = calls_of_applications(
                samples[node] for node in samples if tier_of(node) == "storage"
            )
            self._writes.note(time.time(), writes)
            self._busiest.add(time.monotonic(), samples.values())
            self._loads = node_loads(pages.actors_of(self._status), pages.actors_of(found))
            self._status, self._status_at_s, self._problem = found, time.time(), ""
            self._history.add(self._status_at_s, found["nodes"], direct_reads)
            self._metrics.set_status(found, self._rebalancing, self._cold_rebalancing)
            await asyncio.to_thread(self._find_logs, pages.actors_of(found))
            if "backup" in found["router"]:
                with contextlib.suppress(ValueError):  # the Router passes on any report, and the status counts more
                    await self._take_backups(found["router"]["backup"].get("ended", ()))
        except Exception as error:  # the pages show any error beside the last known status
            self._problem = root_cause(error)
            self._metrics.drop_status()
            logger.warning("can't get the cluster's status: %s", self._problem)
            raise
        return self._poll_pause_s()

    async def _measure_ages(self) -> float:
        """Measure roughly how old the data in each tier is, once an hour."""
        script = survey(self._store.view, now_us=time.time_ns() // 1_000, error=_AGES_ERROR)
        self._metrics.set_survey(await drive(script, self._store.transport))
        return _AGES_EVERY_S

    async def _measure_disks(self) -> float:
        began_s = time.time()
        spaces = await drive(ask_space(self._store.view), self._store.transport)
        self._on_disk, self._on_disk_at_s = {node: space.nbytes for node, space in spaces.items()}, began_s
        return _DISKS_EVERY_S

    def _find_logs(self, nodes: Iterable[ActorStatus]) -> None:
        """Find the page of each actor in the Ray dashboard; it has the log."""
        self._ray = self._ray or dashboard_url() or ""
        for node in nodes:
            if self._ray and node.get("actor_id"):
                self._logs[node["node"]] = f"{self._ray}/#/actors/{node['actor_id']}"

    def _take_samples(self, nodes: Iterable[NodeStatus]) -> dict[str, Counts]:
        """Collect the sampled calls per timeline from the cache and storage nodes that respond."""
        names = [node["node"] for node in nodes if node.get("tier") in ("cache", "storage") and "figures" in node]
        pending = {name: actor.take_sample.remote() for name in names if (actor := find_actor(name, self._namespace))}
        taken = {}
        deadline = time.monotonic() + _STATUS_TIMEOUT_S
        for name, answer in pending.items():
            with contextlib.suppress(ray.exceptions.RayError):  # the status already shows such a node
                taken[name] = ray.get(answer, timeout=max(0.05, deadline - time.monotonic()))
        return taken

    # ------------------------------------------------------------ pages

    def _frame(self, request: web.Request, content: dict[str, Any]) -> dict[str, Any]:
        """Return the content of a page together with the parts that all pages share."""
        found, summary = self._status, headline(self._status)
        is_stale = bool(self._problem) or time.time() - self._status_at_s > _STALE_S
        if not self._status_at_s:
            summary = "The dashboard is starting."
        elif is_stale:
            summary = f"The cluster has not answered since {clock(self._status_at_s)} UTC. Then it was: {summary}"
        states = {node["node"]: node["state"] for node in (*found["nodes"], *found.get("gateways", ()))}
        return {
            "namespace": self._namespace,
            "page": request.path.lstrip("/") or "./",
            "span": self._span(request),
            "headline": summary,
            "versions": found.get("versions"),
            "is_well": found["state"] == "serving" and not found["alarms"] and not is_stale,
            "alarms": [{**alarm, "is_node": alarm["actor"] in states} for alarm in found["alarms"]],
            "as_of": clock(self._status_at_s) if self._status_at_s else "",
            "problem": self._problem,
            "refresh_s": POLL_S,
            **content,
        }

    async def _overview(self, request: web.Request) -> dict[str, Any]:
        freshness, now_s = self._refresh_survey(), time.time()
        data = totals(self._survey, self._store.config.prices, self._store.view.routing.topology, now_s)
        details = {
            "data": data,
            **freshness,
            "next": next_job(self._status["router"], now_s, self._backups.latest(now_s)),
        }
        return self._frame(
            request, {**pages.overview(self._status, self._history, self._span(request), now_s), **details}
        )

    async def _memory(self, request: web.Request) -> dict[str, Any]:
        return self._frame(request, pages.memory(self._status, self._history, self._span(request), time.time()))

    async def _activity(self, request: web.Request) -> dict[str, Any]:
        async with self._reading_events:  # concurrent viewers share one read
            if time.monotonic() >= self._events_due_s:
                try:
                    self._events = await asyncio.to_thread(last_events, Path(self._store.config.data_dir), _EVENTS)
                    self._events_problem = ""
                except (TimeTierError, OSError, ray.exceptions.RayError) as error:
                    self._events_problem = f"The logs can't be read at the moment: {root_cause(error)}"
                self._events_due_s = time.monotonic() + POLL_S / 2
        events = {"events": self._events, "events_problem": self._events_problem}
        return self._frame(request, {**activity(self._status["nodes"], self._busiest), **events})

    async def _jobs(self, request: web.Request) -> dict[str, Any]:
        now_s = time.time()
        backups = self._backups.latest(now_s)
        return self._frame(request, jobs(self._status, backups, self._rebalancing, self._cold_rebalancing, now_s))

    async def _nodes(self, request: web.Request) -> dict[str, Any]:
        logs = dict(self._logs)
        content = pages.nodes(self._status, logs, self._on_disk, self._loads)
        measured_s = max(1.0, time.time() - self._on_disk_at_s) if self._on_disk else 0.0
        return self._frame(request, {**content, "measured_s": measured_s})

    async def _tiers(self, request: web.Request) -> dict[str, Any]:
        freshness = self._refresh_survey()
        content = tiers(self._survey, self._store.config.prices, self._store.view.routing.topology, time.time())
        router = self._status["router"]
        runs = [run for run in router.get("runs", []) if run.get("ended_at")]
        sink = {"next": next_sink(router, time.time()), "last_run": runs[-1] if runs else None}
        return self._frame(request, {**content, **sink, **freshness})

    def _refresh_survey(self) -> dict[str, Any]:
        """Start measuring the tiers if that is due. Return what pages say about the last measurement."""
        change = Change(is_over=True)
        if self._survey is not None:
            on_disk = self._on_disk if self._on_disk_at_s * 1e6 > self._survey.disks_at_us else {}
            change = change_since(self._survey, self._status["router"].get("runs", []), self._writes, on_disk)
        if self._survey_times.is_due(time.monotonic(), soon=change.is_over):
            self._begin_survey()
        is_counting = self._surveying is not None and not self._surveying.done()
        return {"outdated": change.text, "is_counting": is_counting, "waits": self._survey_problem}

    def _begin_survey(self) -> asyncio.Task[None]:
        """Return the survey that runs, or else a new one: there is only one at a time."""
        if self._surveying is None or self._surveying.done():
            self._surveying = self.tasks.spawn("survey", self._measure())
        return self._surveying

    async def _count_again(self) -> None:
        await asyncio.wait([self._begin_survey()], timeout=_CLICK_S)

    async def _measure(self) -> None:
        began_s = time.monotonic()
        try:
            script = survey(self._store.view, now_us=time.time_ns() // 1_000)
            self._survey, self._survey_problem = await drive(script, self._store.transport), ""
        except TimeTierError as error:
            self._survey_problem = f"The tiers can't be measured at the moment: {error.message}"
        finally:
            self._survey_times.note(began_s, time.monotonic())

    async def _timeline(self, request: web.Request) -> dict[str, Any]:
        table, typed, exact = (request.query.get(name, "") for name in ("table", "owner", "exact"))
        known = {*self._store.config.tables, *(found.table for found in (self._survey.tables if self._survey else ()))}
        content: dict[str, Any] = {"table": table, "owner": typed, "tables": sorted(known)}
        content["is_hex"] = is_hex = "hex" in request.query
        content["next"] = next_sink(self._status["router"], time.time())
        if table and typed:
            try:
                owner = owner_bytes(owner_of_form(typed, exact, is_hex=is_hex))
                content |= {**form_fields(owner), "is_hex": False}
                table_bytes(table)
                content |= await self._look_up(table, owner)
            except TimeTierError as error:
                content["error"] = f"Too long: {error.message}" if isinstance(error, TooLarge) else error.message
        return self._frame(request, content)

    async def _look_up(self, table: str, owner: bytes) -> dict[str, Any]:
        now_us, view, transport = time.time_ns() // 1_000, self._store.view, self._store.transport
        try:
            async with asyncio.timeout(_LOOK_UP_S), self._looking_up:
                found = await self._explain(table, owner)
        except TimeoutError:
            raise Unavailable(f"no answer within {_LOOK_UP_S:.0f} s") from None
        items, problem = await self._newest(found)
        places: Places | None = None
        with contextlib.suppress(TimeoutError):  # the page then says what is unknown
            async with asyncio.timeout(_LOOK_UP_S), self._looking_up:
                places = await drive(find_places(view, found, items), transport)
        shown = {"newest": newest(items, found.per_second, places), "newest_problem": problem}
        return timeline(found, now_us, places, has_times=view.routing.policy(table).has_times) | shown

    async def _explain(self, table: str, owner: bytes) -> Explanation:
        try:
            return await explain_from_nodes(self._store, table, owner)
        except InvalidRequest:
            with contextlib.suppress(Unavailable):  # if the table is mistyped, its error names the similar ones
                await drive(require_table(self._store.view, table), self._store.transport)
            raise

    async def _newest(self, found: Explanation) -> tuple[Sequence[Item], str]:
        """Return the newest items, or else why they can't be read."""
        view = self._store.view
        key = timeline_key(found.table.encode(), found.owner, view.routing.topology.buckets)
        try:
            async with self._looking_up:
                script = read_pages(view, ReadQueries([key], [b""], [NEWEST]), _NEWEST_S, own=True)
                read = await drive(script, self._store.transport)
        except TimeTierError as error:
            return [], error.message
        return ([], read.errors[0].message) if read.errors else (read.items[0], "")

    def _span(self, request: web.Request) -> str:
        wanted = request.query.get("span", "")
        return wanted if wanted in SPANS_S else self._history.first_span()


def start_dashboard(namespace: str) -> Any:
    """Start the actor on Ray's head unless it runs, and return its handle immediately."""
    return start_actor(Dashboard, DASHBOARD, namespace, namespace, max_concurrency=1_000, resources=ON_THE_HEAD)
