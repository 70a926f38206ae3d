"""The challenge-response handshake of a direct connection, before the first frame. No I/O: bytes in, bytes out.

    server -> client   magic (4) | version (1) | server nonce (32)
    client -> server   magic (4) | version (1) | client nonce (32) | target (32) | proof (32)
    server -> client   proof (32)

`target` is the SHA-256 of the name of the node that the client expects: an address may be stale, and its port used by
another node. A proof is HMAC-SHA256(secret, role | version | target | server nonce | client nonce). It includes the
role, so a reflected proof is invalid; the server sends its proof only to a client that has sent a valid one. The
handshake authenticates peers; protection against an attacker who modifies traffic requires TLS.

A side offers compression by ending its nonce with `COMPRESSION_OFFER`, and it is used if both do. So the proofs cover
the offers, and a peer that knows no compression sees nothing new. Likewise a client asks for a reserved place by
beginning its nonce with `RESERVED`, and says by `SPARE` that it has another connection and can do without this one. A
server that has no place sends `FULL` instead of its proof.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from collections.abc import Sequence
from functools import partial
from typing import Annotated

from ...errors import InvalidRequest
from ...model.gates import Gate
from .framing import FrameError

MAGIC = b"TTdc"
VERSION = 1
NONCE_BYTES = 32
MIN_SECRET_BYTES = 16
COMPRESSION_OFFER = b"TT/lz4/1"
RESERVED = b"TT/own/1"
SPARE_CONNECTIONS = Gate(8)  # a node of 0.9 would let them keep other clients out
SPARE: Annotated[bytes, SPARE_CONNECTIONS] = b"TT/2nd/1"
FULL = b"TT/full/1".ljust(32, b"\0")

_PREFIX = MAGIC + bytes([VERSION])
_PROOF_BYTES = 32
_GREETING_BYTES = len(_PREFIX) + NONCE_BYTES
_ANSWER_BYTES = _GREETING_BYTES + 2 * _PROOF_BYTES


def check_secret(secret: bytes) -> bytes:
    """Return `secret`. Raises InvalidRequest if it is too short."""
    if len(secret) < MIN_SECRET_BYTES:
        raise InvalidRequest(f"secret: {len(secret)} bytes; pass at least {MIN_SECRET_BYTES} random bytes")
    return secret


def new_nonce(*, offers_compression: bool, is_reserved: bool = False, is_spare: bool = False) -> bytes:
    offer = COMPRESSION_OFFER if offers_compression else b""
    mark = SPARE if is_spare else RESERVED if is_reserved else b""
    return mark + os.urandom(NONCE_BYTES - len(mark) - len(offer)) + offer


class ServerHandshake:
    """The server's side, which sends `greeting` first. `name`: its node name, "" accepts any target.

    `nonce`: see `new_nonce`. `others`: secrets that are accepted too. Once `done`, `secret` is the one that the client
    has proven, and `compresses` whether both sides have offered compression.
    """

    def __init__(self, secret: bytes, name: str, nonce: bytes, others: Sequence[bytes] = ()) -> None:
        self.done = False
        self.compresses = False
        self.is_reserved = False
        self.is_spare = False
        self.greeting = _PREFIX + nonce
        self.secret = secret
        self._accepted = (secret, *others)
        self._nonce = nonce
        self._target = _digest(name) if name else b""
        self._received = b""

    def receive(self, data: bytes) -> bytes:
        """Process a piece of the stream and return the response. Raises FrameError to end the connection."""
        self._received = _collect(self._received, data, _ANSWER_BYTES)
        _check_prefix(self._received)
        if len(self._received) < _ANSWER_BYTES:
            return b""
        client_nonce = self._received[len(_PREFIX) : _GREETING_BYTES]
        target = self._received[_GREETING_BYTES:-_PROOF_BYTES]
        for secret in self._accepted:
            proof = _proof(secret, b"client", target, self._nonce, client_nonce)
            if hmac.compare_digest(proof, self._received[-_PROOF_BYTES:]):
                self.secret = secret
                break
        else:
            raise _refusal("wrong secret")
        if self._target and target != self._target:
            raise _refusal("the peer expects another node, its address list is stale")
        self.done = True
        self.compresses = _both_offer(self._nonce, client_nonce)
        self.is_reserved = client_nonce.startswith(RESERVED)
        self.is_spare = client_nonce.startswith(SPARE)
        return _proof(self.secret, b"server", target, self._nonce, client_nonce)


class ClientHandshake:
    """The client's side, for a connection to the node `name`. `nonce`, `compresses`: as for the server."""

    def __init__(self, secret: bytes, name: str, nonce: bytes) -> None:
        self.done = False
        self.compresses = False
        self._secret = secret
        self._nonce = nonce
        self._target = _digest(name)
        self._received = b""
        self._expected_proof = b""  # set once the greeting is complete

    def receive(self, data: bytes) -> bytes:
        """Process a piece of the stream and return the response. Raises FrameError to end the connection."""
        if self._expected_proof:
            self._received = _collect(self._received, data, _PROOF_BYTES)
            if len(self._received) < _PROOF_BYTES:
                return b""
            if self._received == FULL:
                raise _refusal("the node has too many clients: raise network.max_connections")
            if not hmac.compare_digest(self._expected_proof, self._received):
                raise _refusal("the server does not know the secret")
            self.done = True
            return b""
        self._received = _collect(self._received, data, _GREETING_BYTES)
        _check_prefix(self._received)
        if len(self._received) < _GREETING_BYTES:
            return b""
        server_nonce, self._received = self._received[len(_PREFIX) :], b""
        self.compresses = _both_offer(server_nonce, self._nonce)
        self._expected_proof = _proof(self._secret, b"server", self._target, server_nonce, self._nonce)
        proof = _proof(self._secret, b"client", self._target, server_nonce, self._nonce)
        return _PREFIX + self._nonce + self._target + proof


def _proof(secret: bytes, role: bytes, target: bytes, server_nonce: bytes, client_nonce: bytes) -> bytes:
    message = b"".join((role, bytes([VERSION]), target, server_nonce, client_nonce))
    # Given SHA-256 itself, `hmac` would take OpenSSL's locks without the GIL. An asynchronous store's thread is the
    # application's, and does not pause for a fork, whose child would inherit them locked.
    return hmac.digest(secret, message, partial(hashlib.sha256))


def _both_offer(server_nonce: bytes, client_nonce: bytes) -> bool:
    return server_nonce.endswith(COMPRESSION_OFFER) and client_nonce.endswith(COMPRESSION_OFFER)


def _collect(received: bytes, data: bytes, expected_bytes: int) -> bytes:
    if len(received) + len(data) > expected_bytes:
        raise _refusal("unexpected bytes beyond the handshake")
    return received + data


def _check_prefix(received: bytes) -> None:
    if _PREFIX.startswith(received[: len(_PREFIX)]):
        return
    if received.startswith(MAGIC):
        raise _refusal(f"the peer uses version {received[len(MAGIC)]} of the protocol, this side {VERSION}")
    raise _refusal("the peer does not use this protocol")


def _digest(name: str) -> bytes:
    return hashlib.sha256(name.encode()).digest()


def _refusal(reason: str) -> FrameError:
    return FrameError("refused_handshakes", f"handshake rejected: {reason}")
