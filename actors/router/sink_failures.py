"""Reduces the output of a failed sink run, or an error of Ray's job server, to one readable line for an alarm."""

from __future__ import annotations

import contextlib
import json
import re

from ...cluster.base.support.error_reasons import root_cause

_OWN = re.compile(r"timetier sink: ([^{]*)")  # the error with which `jobs/sink.py` ends
_EXCEPTION = re.compile(r"(?!ray\.)[\w.]*(Error|Exception)(: [^{]*)?")  # the last line of a traceback
_HTTP_STATUS = re.compile(r"status code (\d+)")


def with_reason(printed: str) -> str:
    """Return the output of a failed run, with the reason as its last line.

    Ray mixes lines of its own into the output, so only those of the program and of Python count.
    """
    lines = printed.strip().splitlines()
    reason = next(filter(None, map(_reason_in, reversed(lines))), "its process ended without giving a reason")
    return "\n".join(lines if lines[-1:] == [reason] else [*lines, reason])


def _reason_in(line: str) -> str:
    if own := _OWN.match(line):
        return own[1].strip()
    if line.startswith("{"):  # the run's report, which may not have reached the Router
        with contextlib.suppress(ValueError, LookupError, TypeError):
            return str(json.loads(line)["errors"][0])
    return line if _EXCEPTION.fullmatch(line) else ""


def lacks_agent(error: Exception) -> bool:
    """Return whether Ray's job server refused a job because the agent that starts jobs has not registered."""
    return "No available agent" in str(error)


def job_server_problem(error: Exception) -> str:
    """Return what an error of Ray's job client means. Its text may be a whole response of the server."""
    if lacks_agent(error):
        return "its agent is not ready: try again, or read dashboard_agent.log in the logs of Ray's head"
    if status := _HTTP_STATUS.search(str(error)):
        return f"it responded with HTTP status {status[1]}"
    if isinstance(error, OSError):
        return "it does not respond"
    return "its response was not understood" if isinstance(error, RuntimeError | ValueError) else root_cause(error)
