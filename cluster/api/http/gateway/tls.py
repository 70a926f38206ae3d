"""The certificate of a gateway or the dashboard: checked at the start, and read again when it has been renewed."""

from __future__ import annotations

import contextlib
import logging
import ssl
from typing import TYPE_CHECKING

from ....errors import ConfigError

if TYPE_CHECKING:
    from ....model.config.connections import DashboardConfig
    from ....model.config.gateway import GatewayConfig

_log = logging.getLogger(__name__)


def server_context(config: GatewayConfig | DashboardConfig, section: str = "gateway") -> ssl.SSLContext | None:
    """Return the context for accepting connections, or None without TLS. Raises ConfigError."""
    if config.tls_cert is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(config.tls_cert, config.tls_key, password=b"")  # else OpenSSL asks at the terminal
    except OSError as error:  # includes ssl.SSLError
        raise ConfigError(
            f"{section}.tls_cert={config.tls_cert}, {section}.tls_key={config.tls_key} can't be used "
            f"({error.strerror}): name readable PEM files with a certificate and its key, without a password"
        ) from None
    return context


class Certificate:
    """Holds the TLS `context`, and reloads it when the files change. Raises ConfigError if they start out invalid."""

    def __init__(self, config: GatewayConfig | DashboardConfig, section: str = "gateway") -> None:
        self._config, self._section = config, section
        self._stamps = self._read_stamps()
        self.context = server_context(config, section)

    def refresh(self) -> None:
        if (stamps := self._read_stamps()) != self._stamps:
            self._stamps = stamps
            try:
                self.context = server_context(self._config, self._section)
                _log.info("uses the renewed certificate")
            except ConfigError as error:  # also happens when only one of the two files has been replaced so far
                _log.warning("keeps its former certificate: %s", error)

    def renewing_context(self) -> ssl.SSLContext | None:
        """Return a context that looks for renewed files in each handshake, for a server with few connections."""

        def renew(connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:
            self.refresh()
            assert self.context is not None
            connection.context = self.context

        if (first := server_context(self._config, self._section)) is not None:
            first.sni_callback = renew
        return first

    def _read_stamps(self) -> list[tuple[int, int, int]]:
        with contextlib.suppress(OSError):
            found = [path.stat() for path in (self._config.tls_cert, self._config.tls_key) if path is not None]
            return [(one.st_ino, one.st_ctime_ns, one.st_size) for one in found]
        return []
