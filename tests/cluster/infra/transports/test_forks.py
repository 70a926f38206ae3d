"""A process can be forked while another thread opens a connection."""

from __future__ import annotations

import _hashlib
import os
import signal
import threading

import pytest
from timetier.cluster.infra.transports import handshake

FORKS = 5


@pytest.mark.long
def test_a_forked_process_can_open_connections_whatever_its_parent_did(monkeypatch: pytest.MonkeyPatch) -> None:
    inside, ended = threading.Lock(), threading.Event()  # like a lock of OpenSSL: a fork copies it as it is
    real = _hashlib.hmac_digest  # OpenSSL's own HMAC

    def digest(*arguments: object) -> bytes:
        with inside:
            ended.wait(0.002)
            return real(*arguments)  # type: ignore[arg-type]

    def prove() -> None:
        handshake._proof(b"secret", b"client", b"", b"", b"")

    def work() -> None:
        while not ended.is_set():
            prove()

    expected = real(b"secret", b"client" + bytes([handshake.VERSION]), "sha256")
    assert handshake._proof(b"secret", b"client", b"", b"", b"") == expected
    monkeypatch.setattr(_hashlib, "hmac_digest", digest)
    thread = threading.Thread(target=work)
    thread.start()
    try:
        for _ in range(FORKS):
            child = os.fork()
            if not child:
                signal.alarm(20)  # ends a process that waits for ever
                prove()
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
    finally:
        ended.set()
        thread.join()
