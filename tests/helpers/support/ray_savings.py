"""Makes the daemons of the tests' Rays cheaper. How Ray runs actors and jobs, and notices a failure, stays as it is."""

import _imp
import atexit
import gc
import os
import sys
import time

LEAN_RAY = "TESTS_LEAN_RAY"  # if this variable is set, a Ray has only what actors and jobs need

_START = ("timetier.actors.ray_head", "ray.scripts.scripts", "bin/ray")
_DASHBOARD = ("/ray/dashboard/dashboard.py", "/ray/dashboard/agent.py")
_LEAN_MODULES = ("job", "node", "usage_stats")  # jobs need the second; tests check that the third sends nothing
_LOG_POLL_S = 0.5

# Ray's statistics of itself, and polls that no test waits for.
_QUIET = {
    "REPORTER_UPDATE_INTERVAL_MS": "60000",
    "NODE_STATS_UPDATE_INTERVAL_SECONDS": "600",
    "METRICS_RECORD_INTERVAL_S": "600",
    "SCAN_EVENT_DIR_INTERVAL_SECONDS": "60",
    "EVENT_AGENT_REPORT_INTERVAL_SECONDS": "5",
    "LOG_NAME_UPDATE_INTERVAL_S": "2",
    "RAY_DASHBOARD_STATS_UPDATING_INTERVAL": "600",
    "RAY_debug_dump_period_milliseconds": "60000",
    "RAY_local_fs_monitor_interval_ms": "10000",
    "RAY_raylet_check_gc_period_milliseconds": "2000",
    "RAY_report_worker_backlog_interval_ms": "10000",
    "RAY_task_events_report_interval_ms": "0",
}


def apply() -> None:
    """Call it at the start of a process. It does nothing in one that is not Ray's."""
    is_lean = LEAN_RAY in os.environ
    if sys.argv[1:2] == ["start"] and _runs(*_START):
        _before_start(is_lean=is_lean)
    elif _runs("ray.util.client.server"):
        while is_lean:  # Ray has no option to leave it out, and ends if it does
            time.sleep(3600)
        atexit.register(gc.freeze)  # not in other programs: how they exit is under test
    elif _runs("/ray/_private/log_monitor.py"):
        sleep = time.sleep
        time.sleep = lambda seconds: sleep(max(float(seconds), _LOG_POLL_S))
    elif is_lean and _runs(*_DASHBOARD) and "--metrics-export-port=0" not in sys.argv:  # a module would choose it
        _hide_dashboard_modules()


def _runs(*programs: str) -> bool:
    return any(part.endswith(programs) for part in sys.orig_argv[:6])


def _before_start(*, is_lean: bool) -> None:
    """Set the variables that all of Ray inherits."""
    if sys.pycache_prefix and sys.platform == "linux":
        os.environ.update(_rare_polls())
    os.environ.update(_QUIET | dict(os.environ))
    if is_lean:
        sys.argv += ["--no-monitor"] * ("--head" in sys.argv) + ["--include-log-monitor=false"]
        os.environ["RAY_enable_metrics_collection"] = "0"  # noqa: SIM112


def _rare_polls() -> dict[str, str]:
    """Return the variables that load `on_ray/rare_polls.c`. It is built beside the bytecode, if there is a compiler."""
    import contextlib
    import subprocess
    from pathlib import Path

    source = Path(__file__).parents[1] / "on_ray/rare_polls.c"
    library = Path(f"{sys.pycache_prefix}/rare_polls-{_imp.source_hash(0, source.read_bytes()).hex()}.so")
    if not library.exists():
        new = library.with_suffix(f".{os.getpid()}")
        with contextlib.suppress(OSError):
            subprocess.run(["cc", "-shared", "-fPIC", "-o", new, source], capture_output=True, check=False)
            new.rename(library)
    preloaded = ":".join(filter(None, [os.environ.get("LD_PRELOAD"), str(library)]))  # a slow disk is another
    return {"LD_PRELOAD": preloaded, "RAY_LD_PRELOAD_ON_WORKERS": "1"} if library.exists() else {}


def _hide_dashboard_modules() -> None:
    """The dashboard and its agent import each module that they find, and most modules then get a process."""
    import pkgutil

    find = pkgutil.iter_modules

    def find_lean(path: list[str] | None = None, prefix: str = "") -> list[pkgutil.ModuleInfo]:
        found = list(find(path, prefix))
        if prefix == "ray.dashboard.modules.":
            return [module for module in found if module.name.removeprefix(prefix) in _LEAN_MODULES]
        return [module for module in found if not module.name.startswith("ray.dashboard.modules.job.cli")]

    vars(pkgutil)["iter_modules"] = find_lean
