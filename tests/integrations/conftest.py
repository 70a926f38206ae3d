"""The frameworks take seconds to import: all these tests are long, and plain `pytest` doesn't even collect them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import timetier
from clusters.storage_cluster import DAY_US
from servers.gateway import ServedGateway, serve_gateway
from timetier.cluster.model.placement.topology import TablePolicy

for _prefix in ("LANGSMITH", "LANGCHAIN"):
    os.environ.update({f"{_prefix}_TRACING": "false", f"{_prefix}_TRACING_V2": "false"})
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"

_TABLES = {
    "t": TablePolicy(1_000_000, DAY_US, DAY_US),
    "seconds": TablePolicy(1, 86_400, 86_400),
    "idle": TablePolicy(1_000_000, DAY_US, DAY_US, idle_after=1),
    "expiring": TablePolicy(1_000_000, DAY_US, DAY_US, retention=9 * DAY_US),
    "short": TablePolicy(1_000_000, DAY_US, DAY_US, keep_last=9),
}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if config.option.markexpr == "not long" else None


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path, tables=_TABLES) as served:
        yield served


@pytest.fixture(params=["direct", "http"])
def store(request: pytest.FixtureRequest, gateway: ServedGateway) -> Iterator[timetier.Store]:
    """A cluster in this process, reached in either way."""
    if request.param == "direct":
        yield gateway.tiers.store
    else:
        with timetier.connect(gateway.url, token=gateway.token) as remote:
            yield remote
