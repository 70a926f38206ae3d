"""The one rule for all that listens: no plain text beyond loopback, unless the configuration allows it. *Pure*.

Gateways have always had it, so their section checks it. A cluster from before 0.9 may have a dashboard or nodes that
break it. Those stay as they are, so the Router checks them, against the configuration that it has.
"""

from __future__ import annotations

import ipaddress
from pathlib import Path
from typing import NamedTuple


class Listener(NamedTuple):
    """Where a section listens, and whether with TLS. `keys`: its names for the host, the files, and the permission."""

    host: str
    tls_cert: Path | None
    is_allowed: bool
    keys: tuple[str, str, str] = ("host", "tls_cert and tls_key", "allow_plain_http")

    def problem(self) -> str:
        """Return how it breaks the rule, and what to write instead; "" if it doesn't."""
        if self.tls_cert is not None or self.is_allowed or _is_loopback(self.host):
            return ""
        host, files, permission = self.keys
        return (
            f"{host} = {self.host!r} is not loopback, so plain text would cross the network: set {files}, or "
            f"{permission} = true"
        )


def check_pair(tls_cert: Path | None, tls_key: Path | None) -> None:
    """Raise ValueError if only one is set."""
    if (tls_cert is None) != (tls_key is None):
        missing = "tls_key" if tls_key is None else "tls_cert"
        raise ValueError(f"{missing} is not set: set tls_cert and tls_key, or neither")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
