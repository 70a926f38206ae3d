"""Settings that make the processes of the tests cheaper. Most of their CPU time goes into imports and an idle Ray.

Each Python that a test starts imports this through `sitecustomize.py`, so it imports next to nothing itself.
"""

import _imp
import atexit
import gc
import marshal
import os
import sys
from importlib.machinery import SourceFileLoader
from types import CodeType

LEAN_RAY = "TESTS_LEAN_RAY"  # if this variable is set, a Ray has no autoscaler, log monitor or metrics
_YOUNG_OBJECTS = 50_000  # as in the process of a node
_MAY_BE_GATEWAYS = ("lone_gateway", "gateway_process", "default_worker")  # the bound on their memory is under test

# Ray's statistics of itself, and polls that no test waits for. How it notices a failure stays as it is.
_QUIET_RAY = {
    "REPORTER_UPDATE_INTERVAL_MS": "60000",
    "NODE_STATS_UPDATE_INTERVAL_SECONDS": "600",
    "METRICS_RECORD_INTERVAL_S": "600",
    "SCAN_EVENT_DIR_INTERVAL_SECONDS": "60",
    "EVENT_AGENT_REPORT_INTERVAL_SECONDS": "5",
    "LOG_NAME_UPDATE_INTERVAL_S": "1",
    "RAY_DASHBOARD_STATS_UPDATING_INTERVAL": "600",
    "RAY_debug_dump_period_milliseconds": "60000",
    "RAY_local_fs_monitor_interval_ms": "10000",
    "RAY_raylet_check_gc_period_milliseconds": "2000",
    "RAY_report_worker_backlog_interval_ms": "10000",
    "RAY_task_events_report_interval_ms": "0",
}


def apply() -> None:
    """Call it at the start of a process."""
    if not any(part.removesuffix(".py").endswith(_MAY_BE_GATEWAYS) for part in sys.orig_argv):
        gc.set_threshold(_YOUNG_OBJECTS)  # with Python's own, the collector takes a tenth of the time of imports
    if sys.pycache_prefix and not sys.dont_write_bytecode:
        SourceFileLoader.source_to_code = _compile_once  # type: ignore[method-assign,assignment]
    if "timetier.actors.ray_head" in sys.orig_argv:  # all of Ray inherits its variables
        os.environ.update(_QUIET_RAY | dict(os.environ))
        if LEAN_RAY in os.environ:
            sys.argv += ["--no-monitor", "--include-log-monitor=false"]
            os.environ["RAY_enable_metrics_collection"] = "0"  # noqa: SIM112
    if "ray.util.client.server" in sys.orig_argv:
        atexit.register(gc.freeze)  # not in other programs: how they exit is under test


def _compile_once(loader: SourceFileLoader, source: bytes, path: str, *_: object, _optimize: int = -1) -> CodeType:
    """Find bytecode by its source. Python goes by the path, and the tests make dozens of copies of the package."""
    level = sys.flags.optimize if _optimize < 0 else _optimize
    digest = _imp.source_hash(level, os.fsencode(source)).hex()
    kept = f"{sys.pycache_prefix}/by-source/{digest}.{sys.implementation.cache_tag}"
    try:
        code: CodeType = marshal.loads(loader.get_data(kept))
    except OSError:
        code = compile(source, path, "exec", dont_inherit=True, optimize=level)
        loader.set_data(kept, marshal.dumps(code))
    _imp._fix_co_filename(code, os.fspath(path))  # type: ignore[attr-defined]
    return code
