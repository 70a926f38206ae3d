"""`/healthz` and `/readyz`."""

from __future__ import annotations

from pathlib import Path

import pytest
from servers.gateway import ServedGateway, serve_gateway
from support.client_settings import client_settings
from support.waiting import until
from timetier.cluster.gateway import health


def status(gateway: ServedGateway, path: str, method: str = "GET") -> int:
    reply = gateway.request(method, path, token="")
    assert reply.body == b""
    return reply.status


@pytest.mark.long
def test_ready_only_with_a_majority_and_until_it_drains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "KEEP_S", 0.0)
    with serve_gateway(tmp_path) as gateway:
        storage = gateway.tiers.tiers.storage
        gateway.run(storage.stop(0))
        until(lambda: status(gateway, "/readyz", "HEAD") == 200)
        with monkeypatch.context() as patch:
            patch.setattr(gateway.store.view, "settings", client_settings(timeout_s=0.5))
            gateway.run(storage.stop(1))
            until(lambda: status(gateway, "/readyz") == 503)
        assert status(gateway, "/healthz") == 200
        gateway.run(storage.start(1))
        until(lambda: status(gateway, "/readyz") == 200)
        gateway.run(gateway.server.drain())
        assert gateway.run(gateway.server.api.health.respond("/readyz")).status == 503


def test_probes_share_one_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = []

    async def read(store: object) -> None:
        reads.append(store)

    monkeypatch.setattr(health, "KEEP_S", 1e6)
    monkeypatch.setattr(health, "read_version", read)
    with serve_gateway(tmp_path) as gateway:
        assert {status(gateway, "/readyz") for _ in range(10)} == {200}
    assert len(reads) == 1
