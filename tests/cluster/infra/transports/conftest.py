"""Both kinds of sockets, and of event loops, for the tests of the direct transport."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from typing import Any

import pytest
from fakes import direct_node as direct_model
from timetier.cluster.base.support.event_loop import QuickLoop


@pytest.fixture(params=["unix", "tcp"])
def listen(request: pytest.FixtureRequest) -> Iterator[dict[str, Any]]:
    """Arguments that make a server listen on a socket of one kind; Unix paths must be short."""
    with tempfile.TemporaryDirectory(prefix="tt") as folder:
        yield {"unix_path": f"{folder}/s"} if request.param == "unix" else {"tcp_host": "127.0.0.1"}


@pytest.fixture(params=[asyncio.new_event_loop, QuickLoop], ids=["asyncio", "quick"])
def each_loop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `direct_node.run` use the loop of an application, or that of a node."""
    monkeypatch.setattr(direct_model, "new_loop", request.param)
