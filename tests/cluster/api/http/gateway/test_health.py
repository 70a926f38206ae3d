"""`/healthz`, `/readyz` and `/readyz/zone`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from clusters.in_process import InProcessCluster
from servers.gateway import ServedGateway, serve_gateway
from support.client_settings import client_settings
from support.waiting import until
from timetier.cluster.api.http.gateway import health
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.messages import Message, Status, StatusRequest
from timetier.cluster.nodes.storage import anti_entropy


def status(gateway: ServedGateway, path: str, method: str = "GET") -> int:
    reply = gateway.request(method, path, token="")
    assert reply.body == b""
    return reply.status


@pytest.mark.long
def test_ready_only_with_a_majority_and_until_it_drains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "CACHE_TTL_S", 0.0)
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


@pytest.mark.long
def test_a_zone_is_ready_once_its_replica_votes_and_has_caught_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def in_own_zone(nodes: list[str]) -> list[str]:
        return [node for node in nodes if node.endswith("-0")]

    def unreachable(*arguments: Any) -> None:
        raise Unavailable("no comparison yet")

    def with_status(cluster: InProcessCluster, name: str, node: Any) -> Any:
        """Answer as the node's actor does."""

        async def handle(message: Message) -> Any:
            is_status = isinstance(message, StatusRequest)
            return Status(json.dumps(node.status()).encode()) if is_status else await node.handle(message)

        return handle

    monkeypatch.setattr(InProcessCluster, "handler_of", with_status)
    monkeypatch.setattr(health, "CACHE_TTL_S", 0.0)
    with serve_gateway(tmp_path) as gateway:
        storage = gateway.tiers.tiers.storage
        gateway.server.api.health.in_own_zone = in_own_zone
        until(lambda: status(gateway, "/readyz/zone") == 200)  # a new cluster
        gateway.run(storage.stop(0))
        until(lambda: status(gateway, "/readyz/zone") == 503)
        with monkeypatch.context() as patch:
            patch.setattr(anti_entropy, "catch_up", unreachable)
            gateway.run(storage.start(0))
            until(lambda: gateway.run(gateway.store.status())["nodes"]["storage-0-0"]["state"] == "voting")
            until(lambda: status(gateway, "/readyz") == 200)
            assert status(gateway, "/readyz/zone") == 503
            gateway.run(storage.stop(2))
        until(lambda: status(gateway, "/readyz/zone") == 200)  # or losing a zone would fail all gateways
        gateway.server.api.health.in_own_zone = None
        until(lambda: status(gateway, "/readyz/zone") == 503)


def test_probes_share_one_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = []

    async def read(store: object) -> None:
        reads.append(store)

    monkeypatch.setattr(health, "CACHE_TTL_S", 1e6)
    monkeypatch.setattr(health, "read_version", read)
    with serve_gateway(tmp_path) as gateway:
        assert {status(gateway, "/readyz") for _ in range(10)} == {200}
    assert len(reads) == 1
