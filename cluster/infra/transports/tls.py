"""Create the TLS contexts of the direct transport's TCP connections from the configuration."""

from __future__ import annotations

import contextlib
import logging
import re
import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ...errors import ConfigError
from .direct import NodeTls

if TYPE_CHECKING:
    from ...model.config.model import NetworkConfig

_FLIGHTS = 4  # of each side: more than any handshake has

logger = logging.getLogger(__name__)


def server_tls(network: NetworkConfig) -> ssl.SSLContext | None:
    """Return the context of a listening node, or None without TLS. Raises ConfigError when a file can't be used."""
    if network.tls_cert is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(network.tls_cert, network.tls_key)
    except OSError as error:  # includes ssl.SSLError, for an invalid certificate
        raise ConfigError(f"network.tls_cert={network.tls_cert}, network.tls_key={network.tls_key}: {error}") from None
    return context


def client_tls(network: NetworkConfig) -> NodeTls | None:
    """Return the context for connecting to nodes, or None without TLS.

    A node must present a certificate that `tls_ca` has signed and that contains `tls_name`, or else the address of the
    node. Raises ConfigError when the file can't be used.
    """
    if network.tls_ca is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_verify_locations(network.tls_ca)
    except OSError as error:
        raise ConfigError(f"network.tls_ca={network.tls_ca}: {error}") from None
    return NodeTls(context, network.tls_name or "")


class Certificates:
    """The TLS files of a node, as they are now. `host`: the node's address. Raises ConfigError.

    `digest` changes when one of the files does.
    """

    def __init__(self, network: NetworkConfig, host: str) -> None:
        self.server = server_tls(network)
        self.client = client_tls(network)
        self._network = network
        self._host = host
        files = [path.read_bytes() for path in (network.tls_cert, network.tls_ca) if path is not None]
        self.digest = blake2b(b"".join(files), digest_size=16).digest()

    def check(self, running: Certificates | None) -> None:
        """Raise ConfigError unless these work, also beside nodes and clients that still have the `running` ones."""
        network = self._network
        if why := self._why_refuses(self):
            raise ConfigError(f"network.tls_cert={network.tls_cert} can't be used with {network.tls_ca}: {why}")
        if running is None or running._why_refuses(running):  # an expired certificate must not block its renewal
            return
        if why := running._why_refuses(self):
            raise ConfigError(
                f"network.tls_cert={network.tls_cert} would be refused by nodes and clients that are running ({why}): "
                "first restart with a network.tls_ca that holds both authorities; keep the name in the certificate"
            )
        if why := self._why_refuses(running):
            raise ConfigError(
                f"network.tls_ca={network.tls_ca} and network.tls_name would refuse the nodes that are running "
                f"({why}): keep the former authority and name until all nodes have new certificates"
            )

    def _why_refuses(self, node: Certificates) -> str:
        """Shake hands in memory with a node that has other files. Return the error, "" if there is none."""
        if self.client is None or node.server is None:
            return ""
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = self.client.context.wrap_bio(down, up, server_hostname=self.client.name or node._host)
        server = node.server.wrap_bio(up, down, server_side=True)
        try:
            for side in (client, server) * _FLIGHTS:
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            return getattr(error, "verify_message", "") or str(error)
        return ""


def certificate_ends_at(network: NetworkConfig) -> float | None:
    """Return when the node's certificate or its authority's expires, in seconds since 1970; None if that is unknown."""
    if network.tls_cert is None or network.tls_ca is None:
        return None
    try:
        own = _certificates(network.tls_cert)[0]
        authorities = [found.ends_at for found in _certificates(network.tls_ca) if found.subject == own.issuer]
    except (OSError, ValueError, IndexError) as error:  # OpenSSL accepts more than this module reads
        logger.warning("can't determine when the certificate %s expires: %s", network.tls_cert, error)
        return None
    return min(own.ends_at, max(authorities, default=own.ends_at))


class _Certificate(NamedTuple):
    issuer: bytes
    subject: bytes
    ends_at: float


_PEM = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
_VERSION, _UTC_TIME = 0xA0, 0x17  # tags of ASN.1


def _certificates(path: Path) -> list[_Certificate]:
    """Read the certificates of a PEM file that OpenSSL has loaded. Python has no public function for that."""
    return [_parse(ssl.PEM_cert_to_DER_cert(text)) for text in _PEM.findall(path.read_text("latin-1"))]


def _parse(der: bytes) -> _Certificate:
    """Read a certificate (RFC 5280, 4.1): version, serial number, algorithm, issuer, validity, subject, and so on."""
    [(_, certificate)] = _fields(der)
    (_, signed), *_ = _fields(certificate)
    fields = [(tag, content) for tag, content in _fields(signed) if tag != _VERSION]
    (_, issuer), (_, validity), (_, subject) = fields[2:5]
    _, (tag, until) = _fields(validity)
    text = until.decode()
    if tag == _UTC_TIME:
        text = ("19" if text >= "50" else "20") + text
    return _Certificate(issuer, subject, datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp())


def _fields(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield tag and content of each element in DER."""
    at = 0
    while at < len(der):
        tag, length, at = der[at], der[at + 1], at + 2
        if length & 0x80:
            size = length & 0x7F
            length, at = int.from_bytes(der[at : at + size]), at + size
        yield tag, der[at : at + length]
        at += length
