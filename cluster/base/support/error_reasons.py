"""The reason of an error in one line. Ray's own texts are long, have ids and addresses, and speak of workers."""

from __future__ import annotations

from ...errors import TimeTierError

_REASONS = {  # by name, since Ray is not imported here, and not each of its versions has all of these classes
    "GetTimeoutError": "no response in time",
    "ActorUnavailableError": "its process has ended, or can't be reached",
    "ActorUnschedulableError": "Ray has no machine for it",
    "TaskUnschedulableError": "Ray has no machine for it",
    "RuntimeEnvSetupError": "Ray can't set up its Python environment",
    "OutOfMemoryError": "Ray has ended its process, because the machine was short of memory",
    "NodeDiedError": "Ray has lost its machine",
    "LocalRayletDiedError": "Ray has ended on this machine",
    "TaskCancelledError": "it was cancelled",
    "WorkerCrashedError": "its process has ended",
    "RayActorError": "its process has ended",
    "AuthenticationError": "Ray does not accept the token",
    "RayError": "Ray's head does not respond, or has failed",
}


def classes_of_ray(error: BaseException) -> list[str]:
    """Return the names of Ray's classes that an error is of, without importing Ray."""
    return [kind.__name__ for kind in type(error).__mro__ if kind.__module__.partition(".")[0] == "ray"]


def root_cause(error: BaseException) -> str:
    """Return the reason of any error in one line, to follow the name of what has failed."""
    of_ray = classes_of_ray(error)
    if "RayTaskError" in of_ray and (cause := getattr(error, "cause", None)) is not None:
        return root_cause(cause)
    if isinstance(error, TimeTierError):
        return error.message
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    if getattr(error, "actor_init_failed", False) and lines:
        return f"it can't start: {lines[-1]}"  # the end of the traceback of its constructor
    for name in of_ray:
        if name in _REASONS:
            return _REASONS[name]
    return ": ".join([type(error).__name__, *lines[:1]])
