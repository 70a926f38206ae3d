"""Everything that TimeTier uses of Ray beyond its public API. Each function says why no public way will do.

Any release of Ray may change these parts. So each name is declared as a `PrivateName`, and `check` refuses a Ray that
lacks one. `tests/actors/runtime/test_ray_internals.py` shows that each use still has its effect, and that no other file
has such names. To allow a new release of Ray, raise the bound in `pyproject.toml` and run all of CI.

This module must not import Ray at the top, see `local_ray.py`.
"""

from __future__ import annotations

import contextlib
import enum
import importlib
import json
import logging
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, NamedTuple

from ...cluster.errors import ConfigError, Unavailable

SUPPORTED = ">=2.55,<2.62"  # as in pyproject.toml

Wrapper = Callable[[Callable[..., Any]], Callable[..., Any]]
"""Takes a function of Ray, and returns the one to call in its place."""


class StartupPhase(enum.Enum):
    """When a name is checked. Each process checks only its own, since Ray's modules are slow to import."""

    CONNECTION = enum.auto()  # a process connects to Ray
    CLUSTER = enum.auto()  # the actors of a cluster are started
    RAY = enum.auto()  # `ray_head.py` starts a Ray node
    DASHBOARD = enum.auto()  # that node starts Ray's dashboard


DECLARED: list[PrivateName] = []


class PrivateName:
    """A private name in a module of Ray.

    `has`: the attributes or protobuf fields of it that are used. `equals`: its value, where this file has a copy.
    """

    def __init__(
        self, phase: StartupPhase, module: str, path: str, *, has: tuple[str, ...] = (), equals: str = ""
    ) -> None:
        self.phase = phase
        self.name = f"{module}.{path}"
        *self._parents, self.attribute = path.split(".")
        self._module, self._has, self._equals = module, has, equals
        DECLARED.append(self)

    def owner(self) -> Any:
        """Return the module, class or object that has the name."""
        importlib.import_module("ray")  # waits if another thread is in the middle of importing it
        found = importlib.import_module(self._module)
        for parent in self._parents:
            found = getattr(found, parent)
        return found

    def get(self) -> Any:
        """Return the current value. Raises ConfigError if Ray has no such name."""
        try:
            return getattr(self.owner(), self.attribute)
        except (ImportError, AttributeError) as error:
            raise _unsupported(f"{self.name} is missing ({error})") from None

    def check(self) -> None:
        """Raise ConfigError unless it is as declared."""
        found = self.get()
        for member in self._has:
            if not hasattr(found, member) and member not in _protobuf_fields(found):
                raise _unsupported(f"{self.name}.{member} is missing")
        if self._equals and found != self._equals:
            raise _unsupported(f"{self.name} is {found!r}, not {self._equals!r}")

    def replace(self, value: Any) -> Any:
        """Set the value, and return the previous one. Raises ConfigError rather than add a name that nothing reads."""
        before = self.get()
        setattr(self.owner(), self.attribute, value)
        return before

    @contextlib.contextmanager
    def replaced(self, value: Any) -> Iterator[None]:
        """Set the value for the length of a block."""
        before = self.replace(value)
        try:
            yield
        finally:
            self.replace(before)


def check(phase: StartupPhase) -> None:
    """Raise ConfigError unless the installed Ray has every name that is needed from this phase on. Imports Ray."""
    for private in DECLARED:
        if private.phase is phase:
            private.check()


def _protobuf_fields(message: Any) -> list[str]:
    return list(message.DESCRIPTOR.fields_by_name) if hasattr(message, "DESCRIPTOR") else []


def _unsupported(problem: str) -> ConfigError:
    import ray

    return ConfigError(f"TimeTier can't use Ray {ray.__version__}: {problem}: pip install 'ray[default]{SUPPORTED}'")


# ---------------------------------------------------------------- in the process of `ray start`

_TPU_METADATA = PrivateName(StartupPhase.RAY, "ray._private.accelerators.tpu", "_get_tpu_metadata")
_GET_NODE = PrivateName(StartupPhase.RAY, "ray._private.services", "get_node")
_START_PROCESS = PrivateName(StartupPhase.RAY, "ray._private.services", "start_ray_process")
_DASHBOARD_PROCESS = PrivateName(StartupPhase.RAY, "ray._private.ray_constants", "PROCESS_TYPE_DASHBOARD")
_START_CLIENT_SERVER = PrivateName(StartupPhase.RAY, "ray._private.node", "Node.start_ray_client_server")
_REPORT_USAGE = PrivateName(
    StartupPhase.DASHBOARD, "ray.dashboard.modules.usage_stats.usage_stats_head", "UsageStatsHead.run"
)
_OTHER_COMMANDS = ("ray.serve.scripts", "ray.util.state.state_cli", "ray.dashboard.modules.job.cli")
_AGENT = "--dashboard_agent_command="
_LISTEN_PORT = "--dashboard_agent_listen_port="

ADDRESS_FILE = "ray_current_cluster"
"""In Ray's temporary folder, once the head is ready. `ray start --block` tells that otherwise only in prose."""


def skip_other_commands() -> None:
    """Keep Ray's command line from importing `ray serve`, `ray list` and `ray job`; it goes on without them.

    With pandas they are most of its imports, and no option leaves them out.
    """
    modules: dict[str, Any] = sys.modules
    modules.update(dict.fromkeys(_OTHER_COMMANDS))


def skip_client_server() -> None:
    """Start no server for `ray://`. No option turns it off: port 0 is refused."""
    _START_CLIENT_SERVER.replace(lambda self: None)


def skip_tpu_metadata() -> None:
    """Don't ask the cloud about the TPUs of this machine. Ray's variables prevent that only by giving the answers."""
    _TPU_METADATA.replace(lambda key: None)


def wrap_raylet_lookup(wrap: Wrapper) -> None:
    """Wrap the function that raises RuntimeError until the raylet has registered. Ray tries it for a fixed 30 s."""
    _GET_NODE.replace(wrap(_GET_NODE.get()))


def adjust_commands() -> None:
    """Start Ray's processes `with_listen_port` and `without_reports`. No option adds to their command lines."""
    start = _START_PROCESS.get()

    def start_adjusted(command: list[str], process_type: str, *arguments: Any, **named: Any) -> Any:
        quiet = without_reports(command)
        if process_type == _DASHBOARD_PROCESS.get() and quiet == command:
            raise _unsupported("its dashboard is started in an unknown way, and would call other hosts")
        return start(with_listen_port(quiet), process_type, *arguments, **named)

    _START_PROCESS.replace(start_adjusted)


def with_listen_port(command: list[str]) -> list[str]:
    """Return the command of a raylet with the port of its dashboard agent, and any other command as it is."""
    agent = next((part for part in command if part.startswith(_AGENT)), "")
    port = re.search(r"--listen-port=([1-9][0-9]*)", agent)
    if port is None or any(part.startswith(_LISTEN_PORT) for part in command):
        return command
    return [*command, _LISTEN_PORT + port[1]]


def without_reports(command: list[str]) -> list[str]:
    """Return the command of Ray's dashboard so that it sends no usage report, and any other command as it is."""
    for at, part in enumerate(command):
        if not part.startswith("-") and PurePath(part).parts[-2:] == ("dashboard", "dashboard.py"):
            # -P: modules in the current folder must not hide those of Ray.
            return [*command[:at], "-P", "-m", f"{__package__}.ray_dashboard", *command[at:]]
    return command


def skip_usage_reports() -> None:
    """In the dashboard's process: drop the task that asks three clouds where it runs, and posts a report.

    It does both even with usage statistics off, and with `--include-dashboard=false`.
    """

    async def report_nothing(*_: Any) -> None:
        pass

    _REPORT_USAGE.replace(report_nothing)


# ---------------------------------------------------------------- in every process that connects, the user's too

_READ_SETTINGS = PrivateName(StartupPhase.CONNECTION, "ray._raylet", "Config.initialize")
_TOKEN_LOADER = PrivateName(
    StartupPhase.CONNECTION, "ray._raylet", "AuthenticationTokenLoader", has=("instance", "reset_cache")
)
_NO_SIGNAL_HANDLER = PrivateName(
    StartupPhase.CONNECTION, "ray._private.ray_constants", "RAY_DISABLE_FAILURE_SIGNAL_HANDLER"
)
UV_SETTING = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
_UV_HOOK = PrivateName(StartupPhase.CONNECTION, "ray._private.ray_constants", UV_SETTING)
_PRINT_WARNINGS = PrivateName(StartupPhase.CONNECTION, "ray._private.worker", "listen_error_messages")
_FIND_OWN_IP = PrivateName(StartupPhase.CONNECTION, "ray._private.services", "node_ip_address_from_perspective")
_AUTO_INIT = PrivateName(StartupPhase.CONNECTION, "ray._private.auto_init_hook", "auto_init_ray")
_INIT = PrivateName(StartupPhase.CONNECTION, "ray", "init")  # to call it is public, to replace it is not
_OWN_NODE = PrivateName(StartupPhase.CONNECTION, "ray._private.worker", "_global_node")
_RAYLET_SOCKET = PrivateName(StartupPhase.CONNECTION, "ray._private.node", "Node.raylet_socket_name")
_CLIENT = PrivateName(StartupPhase.CONNECTION, "ray.util.client", "ray", has=("get_context", "is_connected"))
_CLIENT_HANDLE = PrivateName(StartupPhase.CONNECTION, "ray.util.client.common", "ClientActorHandle")


def reload_settings() -> None:
    """Have Ray read its environment variables and its token again. By itself it does so once in a process."""
    _READ_SETTINGS.get()("")
    _TOKEN_LOADER.get().instance().reset_cache()


def without_signal_handler() -> contextlib.AbstractContextManager[None]:
    """Keep a `ray.init` in the block from installing the handler that aborts the process 3 s after SIGTERM.

    The environment variable is read when Ray is imported, which the program may have done already.
    """
    return _NO_SIGNAL_HANDLER.replaced(True)


def without_uv_hook() -> contextlib.AbstractContextManager[None]:
    """Keep a `ray.init` in the block from uploading the current folder as the job's code if `uv run` is an ancestor.

    That may be the data folder. The environment variable is read when Ray is imported, as above.
    """
    return _UV_HOOK.replaced(False)


def without_cluster_warnings() -> contextlib.AbstractContextManager[None]:
    """Keep a `ray.init` in the block from printing the whole cluster's warnings, which `log_to_driver` leaves on."""
    client_log = logging.getLogger("ray.util.client.logsclient")  # the log of the server for `ray://`
    if not client_log.handlers:
        client_log.addHandler(logging.NullHandler())
    return _PRINT_WARNINGS.replaced(lambda *_: None)


def with_own_ip(address: str) -> contextlib.AbstractContextManager[None]:
    """Tell a `ray.init` in the block the address of this machine, for which it has no public argument.

    Else it looks for a route to the internet, and warns if there is none.
    """
    return _FIND_OWN_IP.replaced(lambda *_: address)


def wrap_api_calls(wrap: Wrapper) -> contextlib.ExitStack:
    """Wrap `ray.init`, and the function with which each call that needs a connection begins. Close the result to undo.

    Ray has no way to ask whether a program has tasks or objects.
    """
    stack = contextlib.ExitStack()
    for function in (_AUTO_INIT, _INIT):
        stack.enter_context(function.replaced(wrap(function.get())))
    return stack


def connection_identity() -> object:
    """Return an object that identifies the current connection; None without one.

    The public job id repeats in the next Ray, and over `ray://` it takes a call to a server that may have ended.
    """
    return _client_worker() or _OWN_NODE.get()


def raylet_socket() -> str | None:
    """Return the socket of this process's raylet; None without one. `ray.nodes` blocks once Ray has ended."""
    node = _OWN_NODE.get()
    return None if node is None else str(getattr(node, _RAYLET_SOCKET.attribute))


def uses_client() -> bool:
    """Return whether this process is connected over `ray://`. Only the caller of `ray.init` is told so."""
    return bool(_CLIENT.get().is_connected())


def has_lost_client() -> bool:
    """Return whether a connection over `ray://` has broken. `ray.is_initialized` can't tell that from having none."""
    return _client_worker() is not None and not uses_client()


def client_address() -> str:
    """Return the `ray://` address of the connection. The runtime context has only that of the control store."""
    return f"ray://{_client_worker()._conn_str}"


def _client_worker() -> Any:
    return _CLIENT.get().get_context().client_worker


class ClientHandle:
    """An actor handle of Ray Client that needs neither the actor's class nor a list of its methods.

    Ray's own handle runs a task to get that list, which may start a process. This one declares each method when it is
    first used, with any arguments; the actor itself checks them.
    """

    def __init__(self, handle: Any) -> None:
        self._handle = handle

    def __getattr__(self, name: str) -> Any:
        declared = SimpleNamespace(actor_cls=type("Actor", (), {name: lambda self, *arguments: None}))
        method = vars(self)[name] = getattr(_CLIENT_HANDLE.get()(self._handle.actor_ref, declared), name)
        return method


# ---------------------------------------------------------------- jobs

_SUPERVISORS = "SUPERVISOR_ACTOR_RAY_NAMESPACE"  # of the actors that Ray keeps for its running jobs
_SUPERVISOR_PREFIX = "_ray_internal_job_actor_"
_JOB_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
_JOB_ID_KEY = "job_submission_id"
_JOBS = "ray.dashboard.modules.job.common"
PrivateName(StartupPhase.CLUSTER, _JOBS, "SUPERVISOR_ACTOR_RAY_NAMESPACE", equals=_SUPERVISORS)
PrivateName(StartupPhase.CLUSTER, _JOBS, "JOB_ACTOR_NAME_TEMPLATE", equals=_SUPERVISOR_PREFIX + "{job_id}")
PrivateName(StartupPhase.CLUSTER, _JOBS, "JOB_ID_METADATA_KEY", equals=_JOB_ID_KEY)
PrivateName(
    StartupPhase.CLUSTER, "ray._private.runtime_env.constants", "RAY_JOB_CONFIG_JSON_ENV_VAR", equals=_JOB_VARIABLE
)
_JOB_REQUEST = PrivateName(StartupPhase.CLUSTER, "ray.dashboard.modules.dashboard_sdk", "SubmissionClient._do_request")
_STORED_VALUE = PrivateName(StartupPhase.CLUSTER, "ray.experimental.internal_kv", "_internal_kv_get")
_DASHBOARD_KEY = PrivateName(StartupPhase.CLUSTER, "ray._private.ray_constants", "DASHBOARD_ADDRESS")
_DASHBOARD_NAMESPACE = PrivateName(StartupPhase.CLUSTER, "ray._private.ray_constants", "KV_NAMESPACE_DASHBOARD")


def dashboard_address() -> str:
    """Return `HOST:PORT` of Ray's dashboard, or "". Only the caller of `ray.init` is told it, and so no actor."""
    found = _STORED_VALUE.get()(_DASHBOARD_KEY.get(), namespace=_DASHBOARD_NAMESPACE.get())
    return str(found.decode()) if found else ""


def job_client(dashboard: str) -> Any:
    """Return a client of the job server that uses no proxy: that is for other networks, and would see Ray's token.

    The client has no such option, and `no_proxy` would hold for the whole process, which may be the user's.
    """
    from ray.job_submission import JobSubmissionClient

    request = _JOB_REQUEST.get()

    class DirectClient(JobSubmissionClient):
        def _do_request(self, *arguments: Any, **named: Any) -> Any:
            return request(self, *arguments, proxies=dict.fromkeys(("http", "https", "all")), **named)

    return DirectClient(dashboard)


def running_jobs() -> list[str]:
    """Return the ids of the jobs for which Ray has an actor.

    The job server lists all jobs that ever ran, and reports an end before that actor is gone, which `down` waits for.
    """
    from ray.util import list_named_actors

    names = [actor["name"] for actor in list_named_actors(all_namespaces=True) if actor["namespace"] == _SUPERVISORS]
    return [name.removeprefix(_SUPERVISOR_PREFIX) for name in names]


def own_submission_id() -> str | None:
    """Return the id under which this process was submitted as a job, if it was. The runtime context has another id."""
    try:
        return str(json.loads(os.environ[_JOB_VARIABLE])["metadata"][_JOB_ID_KEY])
    except (ValueError, KeyError, TypeError):
        return None


# ---------------------------------------------------------------- actors

HEAD_RESOURCE = "node:__internal_head__"
"""Only the head has this resource. No default label marks it, and its node id changes when it restarts."""
PrivateName(StartupPhase.CLUSTER, "ray._common.constants", "HEAD_NODE_RESOURCE_NAME", equals=HEAD_RESOURCE)

RAY_DATA_NAMESPACES = {
    "ActorLocationTracker",
    "AutoscalingCoordinator",
    "AutoscalingRequester",
    "DataUsageCollectionActor",
    "_dataset_stats_actor",
    "_dataset_stats_summary_actor",
    "ray.dataset",
    "ray_data_shuffle_disk",
}
"""Of the actors that Ray Data starts once and never ends. Nothing public tells them from those of a user."""

# The public `ray.util.state` asks the dashboard, which a Ray need not have, and which by default only the head reaches.
_TABLES = PrivateName(StartupPhase.CLUSTER, "ray._private.state", "state._connect_and_get_accessor")
PrivateName(StartupPhase.CLUSTER, "ray._raylet", "GlobalStateAccessor", has=("get_actor_table", "get_worker_info"))
_ROWS = "ray.core.generated.gcs_pb2"
_ACTOR_ROW = PrivateName(
    StartupPhase.CLUSTER, _ROWS, "ActorTableData", has=("name", "ray_namespace", "num_restarts", "address", "pid")
)
_WORKER_ROW = PrivateName(
    StartupPhase.CLUSTER, _ROWS, "WorkerTableData", has=("is_alive", "end_time_ms", "exit_type", "exit_detail")
)
_EXIT_TYPE = PrivateName(StartupPhase.CLUSTER, "ray.core.generated.common_pb2", "WorkerExitType")
_CHANNEL = PrivateName(StartupPhase.CLUSTER, "ray._private.gcs_utils", "create_gcs_channel")
_END_REPORT = PrivateName(
    StartupPhase.CLUSTER, "ray.core.generated.gcs_service_pb2", "ReportWorkerFailureRequest", has=("worker_failure",)
)
_REPORT_END = "/ray.rpc.WorkerInfoGcsService/ReportWorkerFailure"
_REPORT_S = 30.0


class Worker(NamedTuple):
    """A process of Ray, and its machine as in `ray.nodes`."""

    worker_id: bytes
    node_id: str


class ActorRecord(NamedTuple):
    """A named actor. `previous`: its process before the last restart; older versions of Ray don't keep that."""

    name: str
    worker: Worker
    restarts: int
    previous: Worker | None
    pid: int = 0


class WorkerEnd(NamedTuple):
    """The end of a process. `kind` and `detail`: `exit_type` and `exit_detail`, as `ray list workers` shows them."""

    kind: str
    detail: str = ""
    at_ms: int = 0


def named_actors(namespace: str, *states: str) -> list[ActorRecord]:
    """Return the named actors of a namespace that are in one of these states. Not over `ray://`."""
    tables, found = _TABLES.get()(), []
    rows = [row for state in states for row in tables.get_actor_table(None, state)]
    for actor in map(_ACTOR_ROW.get().FromString, rows):
        if actor.ray_namespace == namespace and actor.name:
            earlier = getattr(actor, "previous_incarnations", ())
            previous = Worker(earlier[-1].worker_id, earlier[-1].node_id.hex()) if earlier else None
            worker = Worker(actor.address.worker_id, actor.address.node_id.hex())
            found.append(ActorRecord(actor.name, worker, actor.num_restarts, previous, actor.pid))
    return found


def with_backpressure(values: int) -> dict[str, Any]:
    """Return the options with which a generator task waits while so many of its values have not been taken."""
    return {"_generator_backpressure_num_objects": values}


def report_worker_end(worker: Worker) -> None:
    """Tell Ray that a process has ended, as its raylet would, so that Ray restarts its actor. Raises Unavailable.

    `ray.kill` restarts an actor only by way of its raylet, which may be gone. Not over `ray://`.
    """
    import grpc
    import ray

    end = {
        "worker_address": {"worker_id": worker.worker_id, "node_id": bytes.fromhex(worker.node_id)},
        "exit_type": "SYSTEM_ERROR",
        "exit_detail": "Its machine has left the cluster.",
    }
    report = _END_REPORT.get()(worker_failure=end)
    try:
        with _CHANNEL.get()(ray.get_runtime_context().gcs_address) as channel:
            channel.unary_unary(_REPORT_END)(report.SerializeToString(), timeout=_REPORT_S)
    except grpc.RpcError as error:
        raise Unavailable(f"Ray's control store does not take the report of an actor's end: {error}") from None


def worker_end(worker: Worker) -> WorkerEnd | None:
    """Return how a process has ended; None if Ray has no record of an end. Not over `ray://`."""
    import ray

    row = _TABLES.get()().get_worker_info(ray.WorkerID(worker.worker_id))
    found = _WORKER_ROW.get().FromString(row) if row else None
    if found is None or found.is_alive:
        return None
    return WorkerEnd(_EXIT_TYPE.get().Name(found.exit_type), found.exit_detail, found.end_time_ms)


# ---------------------------------------------------------------- the machines of a user's Ray

_AUTOSCALER_KEY = PrivateName(StartupPhase.CLUSTER, "ray._private.ray_constants", "DEBUG_AUTOSCALING_STATUS")
_SYSTEM_CONFIG = PrivateName(StartupPhase.CLUSTER, "ray._private.state", "state.get_system_config")
_UNMANAGED = re.compile("node_[0-9a-f]{56}")  # the group of a machine that no autoscaler has started


def autoscaled_addresses() -> dict[str, str]:
    """Return the group of each machine that version 1 of Ray's autoscaler manages. Only version 2 sets a label."""
    status = json.loads(_STORED_VALUE.get()(_AUTOSCALER_KEY.get()) or "{}")
    groups = status.get("autoscaler_report", {}).get("node_type_mapping") or {}
    return {address: group for address, group in groups.items() if not _UNMANAGED.fullmatch(group)}


def has_monitor_turned_off() -> bool:
    """Return whether the head's `--system-config` turns the memory monitor off. False over `ray://`: it can't tell."""
    return not uses_client() and _SYSTEM_CONFIG.get()().get("memory_monitor_refresh_ms") == 0
