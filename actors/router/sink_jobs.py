"""Run the sink, or a backup, in the Ray cluster: as a Ray job if there is a dashboard, else as a Ray task.

Ray's job server is part of its dashboard. All functions block, so an actor calls them in a thread.

All releases know `SinkOptions` and `_run_program` by the name of this module, wherever the class is defined. So whoever
sends `SinkOptions` through Ray imports it from here. Ray is not imported at the top: a command may not need it.
"""

from __future__ import annotations

import logging
import os
import shlex
import socket
import subprocess
import time

from ...cluster.base.status.job_states import FAILED, INTERRUPTED, PENDING, RUNNING, SUCCEEDED
from ...cluster.base.support.error_reasons import root_cause
from ...cluster.errors import Unavailable
from ...cluster.operations.router.scheduler import JOB, TASK, JobHandle
from ...cluster.operations.router.sink_options import SinkOptions as SinkOptions
from ..runtime.ray_internals import dashboard_address, job_client, running_jobs
from .sink_failures import job_server_problem, lacks_agent, with_reason

SinkOptions.__module__ = __name__

_LOG_TAIL_BYTES = 2_000
_CONNECT_S = 2.0
_POLL_S = 0.05
_AGENT_S = 40.0  # time for Ray's job agent to start. Each attempt takes 10 s, and `timetier sink` waits a minute.

logger = logging.getLogger(__name__)


def start_sink(namespace: str, options: SinkOptions, run: str) -> JobHandle:
    """Start a run in the connected Ray cluster. `run`: its name, and the id of the Ray job. Raises Unavailable."""
    return start_program(options.arguments(namespace, run), namespace, run)


def start_program(arguments: list[str], namespace: str, run: str) -> JobHandle:
    """Start the program of a run, whose name begins with `sink-` or `backup-`. Raises Unavailable."""
    dashboard = dashboard_url()
    if not dashboard:
        return _Task(arguments, _work_of(run))
    job = _Job(run)
    job.submit(dashboard, arguments, namespace)
    return job


def _work_of(run: str) -> str:
    return "backup" if run.startswith("backup-") else "sink"


def find_job(run: str) -> JobHandle:
    """Return the Ray job with this id, which may have been started earlier."""
    return _Job(run)


def stop_sink_jobs(namespace: str, deadline: float) -> None:
    """End the Ray jobs that a cluster has started for its sink and its backups, and wait until they are gone.

    `deadline`: monotonic seconds. Raises Unavailable.
    """
    jobs = [job for job in map(_Job, _possible_runs()) if job.is_sink_of(namespace)]
    for job in jobs:
        job.stop()
    while left := [job.run for job in jobs if job.run in _possible_runs()]:
        if time.monotonic() > deadline:
            raise Unavailable(f"the {_work_of(left[0])} did not end in time: stop it with `ray job stop {left[0]}`")
        time.sleep(_POLL_S)


def _possible_runs() -> list[str]:
    """Return the ids of the running jobs that may be our runs."""
    return [job for job in running_jobs() if job.startswith(("sink-", "backup-"))]


def dashboard_url() -> str | None:
    """Return the URL of the connected cluster's dashboard (and so of its job server), or None if it has none.

    Raises Unavailable while Ray's head does not respond.
    """
    from ray.exceptions import RayError

    try:
        found = dashboard_address()
    except RayError as error:
        raise Unavailable(f"can't get the address of Ray's job server: {root_cause(error)}") from None
    # A Ray without a dashboard may still report an address, where nothing listens.
    return f"http://{found}" if found and _is_open(found) else None


def _job_server() -> str:
    dashboard = dashboard_url()
    if not dashboard:
        raise Unavailable("Ray has no dashboard, and therefore no job server")
    return dashboard


def _is_open(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=_CONNECT_S).close()
    except (OSError, ValueError):
        return False
    return True


def _client_errors() -> tuple[type[Exception], ...]:
    """Return the errors of Ray's job client. OSError covers those of `requests`, whose ConnectionError is its own."""
    from ray.exceptions import RayError

    return RuntimeError, ValueError, OSError, RayError


def _refusal(dashboard: str, what: str, error: Exception) -> Unavailable:
    logger.info("Ray's job server %s: %s", what, error)
    return Unavailable(f"Ray's job server at {dashboard} {what}: {job_server_problem(error)}")


class _Job:
    kind = JOB

    def __init__(self, run: str) -> None:
        self.run = run
        self._work = _work_of(run)

    def submit(self, dashboard: str, arguments: list[str], namespace: str) -> None:
        deadline = time.monotonic() + _AGENT_S
        while True:
            try:
                job_client(dashboard).submit_job(
                    entrypoint=f"exec {shlex.join(arguments)}",
                    submission_id=self.run,
                    metadata={"job_name": f"timetier {self._work}", "timetier_namespace": namespace},
                )
                return
            except _client_errors() as error:
                if not lacks_agent(error) or time.monotonic() > deadline:
                    raise _refusal(dashboard, f"did not accept the {self._work}", error) from None
            time.sleep(_POLL_S)

    def is_sink_of(self, namespace: str) -> bool:
        errors: tuple[type[Exception], ...] = (Unavailable, *_client_errors())
        try:
            job = job_client(_job_server()).get_job_info(self.run)
        except errors:
            return False  # a job of unknown origin is not ours to end
        return bool((job.metadata or {}).get("timetier_namespace") == namespace)

    def stop(self) -> None:
        dashboard = _job_server()
        try:
            job_client(dashboard).stop_job(self.run)
        except _client_errors() as error:
            raise _refusal(dashboard, f"can't stop the {self._work}", error) from None

    def state(self) -> tuple[str, str]:
        dashboard = _job_server()
        try:
            client = job_client(dashboard)
            status = client.get_job_status(self.run)
            if not status.is_terminal():
                return (PENDING if status.value == "PENDING" else RUNNING), ""
            if status.value == "SUCCEEDED":
                return SUCCEEDED, ""
            if status.value == "STOPPED":
                return INTERRUPTED, ""
            return FAILED, with_reason(client.get_job_logs(self.run))[-_LOG_TAIL_BYTES:]
        except _client_errors() as error:
            if "does not exist" in str(error):
                return FAILED, "Ray has no record of its job any more"
            raise _refusal(dashboard, "can't report the state", error) from None


class _Task:
    """A run without a dashboard: the same program as a child process of a Ray task."""

    kind = TASK

    def __init__(self, arguments: list[str], work: str = "sink") -> None:
        import ray

        from ..runtime.ray_nodes import ON_THE_HEAD

        address = ray.get_runtime_context().gcs_address
        run = ray.remote(num_cpus=0, max_retries=0, resources=ON_THE_HEAD)(_run_program)  # as a job does
        self._result = run.options(name=f"timetier {work}").remote(arguments, address)

    def stop(self) -> None:
        import ray

        ray.cancel(self._result)  # interrupts `subprocess.run`, which kills its child

    def state(self) -> tuple[str, str]:
        import ray

        done, _ = ray.wait([self._result], timeout=0)
        if not done:
            return RUNNING, ""
        try:
            status, log = ray.get(self._result)
        except ray.exceptions.RayError as error:
            return FAILED, root_cause(error)
        return (SUCCEEDED, "") if status == 0 else (FAILED, with_reason(log))


def _run_program(arguments: list[str], address: str) -> tuple[int, str]:
    environment = {**os.environ, "RAY_ADDRESS": address}
    done = subprocess.run(
        arguments, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False, text=True
    )
    return done.returncode, done.stdout[-_LOG_TAIL_BYTES:].strip()
