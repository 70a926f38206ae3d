"""Settings for the clients of tests."""

from __future__ import annotations

from typing import Any

from timetier.cluster.infra.scripting.view import ClientSettings


def client_settings(**changes: Any) -> ClientSettings:
    """Return settings with longer time-outs than those of the configuration, since tests run on busy machines."""
    chosen: dict[str, Any] = {"timeout_s": 10.0, "attempt_timeout_s": 2.0, **changes}
    return ClientSettings(**chosen)
