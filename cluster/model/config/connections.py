"""Sections on how clients and nodes reach each other, and in which zones nodes are."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, StrictBool, StrictInt, field_validator, model_validator

from . import defaults
from .fields import FullPath, Seconds, Section, added_key
from .plain_text import Listener, check_pair

MOST_CONNECTIONS = 50_000
_LABEL_KEY = r"^([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?$"
_LABEL_VALUE = r"^[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?$"


class ClientConfig(Section):
    """Time-outs of the client, and limits for merging calls."""

    timeout_s: Seconds = Field(
        default=defaults.CLIENT_TIMEOUT_S,
        ge=0.05,
        le=3_600,
        description="seconds without progress after which a call fails; with progress it has up to twelve times as "
        "long",
    )
    attempt_timeout_s: Seconds = Field(
        default=defaults.CLIENT_ATTEMPT_TIMEOUT_S,
        ge=0.01,
        le=3_600,
        description="seconds without a response after which a request goes to the next node, longer if nodes are slow; "
        "<= timeout_s",
    )
    batch_requests: StrictInt = Field(
        default=defaults.CLIENT_BATCH_REQUESTS,
        ge=1,
        le=10_000,
        description="maximum requests per batch of merged calls; a larger call of writes is sent in parts of this size",
    )
    batch_mb: StrictInt = Field(
        default=defaults.CLIENT_BATCH_MB, ge=1, le=32, description="maximum MiB of keys and values in a batch of writes"
    )
    max_batches: StrictInt = Field(
        default=defaults.CLIENT_MAX_BATCHES,
        ge=1,
        le=1_024,
        description="maximum batches in flight, per storage group and kind of call",
    )
    patience_ms: StrictInt = Field(
        default=defaults.CLIENT_PATIENCE_MS,
        ge=1,
        le=10_000,
        description="time after which a batch in flight no longer delays the next one, in ms",
    )
    max_queued_requests: StrictInt = Field(
        default=defaults.CLIENT_MAX_QUEUED_REQUESTS,
        ge=100,
        le=10_000_000,
        description="queued requests per storage group and kind of call; further calls get Unavailable",
    )
    max_queued_mb: StrictInt = Field(
        default=defaults.CLIENT_MAX_QUEUED_MB,
        ge=1,
        le=65_536,
        description="MiB of queued writes per storage group",
    )

    @model_validator(mode="after")
    def _attempt_within_call(self) -> ClientConfig:
        if self.attempt_timeout_s > self.timeout_s:
            raise ValueError(
                f"attempt_timeout_s = {self.attempt_timeout_s:g} is more than timeout_s = {self.timeout_s:g}: "
                f"write at most {self.timeout_s:g}, or raise timeout_s"
            )
        return self


class NetworkConfig(Section):
    """Addresses and certificates of the nodes, and compression between them."""

    tcp_host: str = Field(
        default="127.0.0.1",
        min_length=1,
        max_length=253,
        description="address at which nodes listen and are reached, or auto: the address that Ray has for each "
        "machine; nodes of one machine also use Unix sockets. Other addresses than loopback need TLS",
    )
    tls_cert: FullPath | None = Field(
        default=None, description="PEM file with each node's certificate; all three or none"
    )
    tls_key: FullPath | None = Field(default=None, description="PEM file with the certificate's private key")
    tls_ca: FullPath | None = Field(default=None, description="PEM file with the CA that signs the certificates")
    tls_name: str | None = Field(
        default=None,
        min_length=1,
        max_length=253,
        description="DNS name in the certificates of all nodes; null = each certificate contains its node's address",
    )
    compress: StrictBool | None = Field(
        default=None,
        description="true = large messages between machines are compressed; null = only without TLS, since the length "
        "of a compressed message reveals something about its contents",
    )
    max_connections: StrictInt = added_key(
        default=defaults.NETWORK_MAX_CONNECTIONS,
        ge=16,
        le=MOST_CONNECTIONS,
        description="connections of clients to each node; a client is any process that uses a table, such as a worker",
    )
    allow_plain_tcp: StrictBool = added_key(
        default=False,
        description="true = no TLS on other addresses than loopback, as in a network that is encrypted already",
    )

    @property
    def listener(self) -> Listener:
        keys = "tcp_host", "tls_cert, tls_key and tls_ca", "allow_plain_tcp"
        return Listener(self.tcp_host, self.tls_cert, self.allow_plain_tcp, keys)

    @property
    def compresses(self) -> bool:
        """Whether large messages between machines are compressed."""
        return self.tls_cert is None if self.compress is None else self.compress

    @model_validator(mode="after")
    def _tls_whole(self) -> NetworkConfig:
        paths = {"tls_cert": self.tls_cert, "tls_key": self.tls_key, "tls_ca": self.tls_ca}
        missing = [name for name, path in paths.items() if path is None]
        if 0 < len(missing) < len(paths):
            raise ValueError(f"{missing[0]} is not set: set tls_cert, tls_key and tls_ca, or none of them")
        if self.tls_name is not None and missing:
            raise ValueError(
                f"tls_name = {self.tls_name!r}, but there are no certificates: set tls_cert, tls_key, tls_ca"
            )
        return self


class DashboardConfig(Section):
    """Address of the dashboard."""

    host: str = Field(
        default="127.0.0.1",
        min_length=1,
        max_length=253,
        description="address at which the dashboard listens, on the head; 0.0.0.0 = all. Other addresses than "
        "loopback need TLS. It always needs the token that `timetier dashboard` prints",
    )
    port: StrictInt = Field(
        default=8270, ge=0, le=65_535, description="port of the dashboard; if it is in use, another one is taken"
    )
    tls_cert: FullPath | None = added_key(default=None, description="PEM file with its certificate and the chain")
    tls_key: FullPath | None = added_key(default=None, description="PEM file with the certificate's private key")
    allow_plain_http: StrictBool = added_key(
        default=False,
        description="true = no TLS on other addresses than loopback, as behind a proxy that ends TLS",
    )

    @property
    def listener(self) -> Listener:
        return Listener(self.host, self.tls_cert, self.allow_plain_http)

    @model_validator(mode="after")
    def _tls_whole(self) -> DashboardConfig:
        check_pair(self.tls_cert, self.tls_key)
        return self


class ZonesConfig(Section):
    """Placement of nodes in zones: the replicas of a group are in different zones, by the labels of Ray nodes."""

    label: str = Field(
        default="zone",
        pattern=_LABEL_KEY,
        description="label of the Ray nodes with their zone, as in `ray start --labels zone=a`; with KubeRay, set it "
        "in the `labels` of each worker group",
    )
    names: list[Annotated[str, Field(pattern=_LABEL_VALUE)]] = Field(
        min_length=1,
        max_length=64,
        description="values of that label, at least as many as a group has replicas: replica r of group g is placed in "
        "zone number (g + r) modulo the number of zones",
    )
    host_label: str | None = Field(
        default=None,
        pattern=_LABEL_KEY,
        description="label with the machine's name, unchanged by restarts; needed if a zone has several Ray nodes, "
        "since data is stored on one of them; null = one Ray node per zone",
    )
    allow_shared_zones: StrictBool = Field(
        default=False,
        description="true = two replicas of a group may share a zone, and can be lost together; for tests only",
    )

    @field_validator("names")
    @classmethod
    def _different(cls, names: list[str]) -> list[str]:
        doubled = sorted({name for name in names if names.count(name) > 1})
        if doubled:
            raise ValueError(f"zone {doubled[0]!r} is listed twice: list each zone once")
        return names
