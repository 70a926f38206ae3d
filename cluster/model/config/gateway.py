"""The section on the HTTP gateways: how many there are, where they listen, and their limits."""

from __future__ import annotations

import re

from pydantic import Field, StrictBool, StrictInt, field_validator, model_validator

from .fields import FullPath, Section
from .plain_text import Listener, check_pair

# As browsers send it: in lower case, without a path or the scheme's own port.
_ORIGIN = re.compile(r"\*|(?!http://.*:80$|https://.*:443$)[a-z][a-z0-9+.-]*://([a-z0-9_.-]+|\[[0-9a-f:]+\])(:\d+)?")


class GatewayConfig(Section):
    """The HTTP gateways. Each limit but `max_tables` holds for one gateway."""

    count: StrictInt = Field(default=1, ge=0, le=64, description="gateways in each zone; 0 = none")
    host: str = Field(
        default="127.0.0.1",
        min_length=1,
        max_length=253,
        description="address at which they listen; 0.0.0.0 = all. Other addresses than loopback need TLS",
    )
    port: StrictInt = Field(
        default=8271,
        ge=0,
        le=65_535,
        description="port of the first in each zone, the others take the next ones; 0 = any",
    )
    tls_cert: FullPath | None = Field(default=None, description="PEM file with their certificate and its chain")
    tls_key: FullPath | None = Field(default=None, description="PEM file with the certificate's private key")
    allow_plain_http: StrictBool = Field(
        default=False, description="true = no TLS on other addresses than loopback, as behind a proxy that ends TLS"
    )
    cors_origins: list[str] = Field(
        default=[], max_length=1_000, description="origins of the web pages that may call them; '*' = all"
    )
    idle_timeout_s: StrictInt = Field(
        default=75, ge=1, le=86_400, description="an idle connection is closed after it; keep it above a proxy's own"
    )
    max_tables: StrictInt = Field(
        default=1_000, ge=0, le=10_000, description="limit of unconfigured tables, at which gateways create no more"
    )
    token_requests_per_s: StrictInt = Field(
        default=50_000, ge=1, le=10_000_000, description="requests a second of one token; also its largest burst"
    )
    max_connections: StrictInt = Field(
        default=10_000,
        ge=16,
        le=1_000_000,
        description="open connections; half of them may be event streams",
    )
    max_queued_mb: StrictInt = Field(
        default=256,
        ge=64,
        le=65_536,
        description="MiB of bodies, results and changes; all buffers take up to four times that",
    )

    @field_validator("cors_origins")
    @classmethod
    def _origins(cls, origins: list[str]) -> list[str]:
        for origin in origins:
            if not _ORIGIN.fullmatch(origin):
                raise ValueError(
                    f"no browser sends the origin {origin[:80]!r}: write it like https://app.example.com or "
                    "http://localhost:3000, in lower case, without a path or the default port"
                )
        return origins

    @model_validator(mode="after")
    def _ports_exist(self) -> GatewayConfig:
        if self.port + self.count > 65_536:
            raise ValueError(f"port = {self.port} leaves no room for {self.count} gateways: write a lower one")
        return self

    @model_validator(mode="after")
    def _tls_beyond_loopback(self) -> GatewayConfig:
        check_pair(self.tls_cert, self.tls_key)
        if problem := Listener(self.host, self.tls_cert, self.allow_plain_http).problem():
            raise ValueError(problem)
        return self
