"""One cluster for the tests of this folder, reached directly and through a gateway."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import timetier
from servers.gateway import ServedGateway, serve_gateway


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("values")) as served:
        yield served


@pytest.fixture(params=["direct", "http"])
def store(request: pytest.FixtureRequest, gateway: ServedGateway) -> Iterator[timetier.Store]:
    if request.param == "direct":
        yield gateway.tiers.store
    else:
        with timetier.connect(gateway.url, token=gateway.token) as remote:
            yield remote


@pytest.fixture
def owner(request: pytest.FixtureRequest) -> str:
    """An owner that no other test has."""
    return str(request.node.name)
