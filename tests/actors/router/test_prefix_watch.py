"""The Router follows replaced folders and raises the alarm; `timetier adopt` ends it. Real nodes, without Ray."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result
from clusters.prefix_cluster import URL, PrefixCluster, new_stores
from support import virtual_time
from support.statuses import actor_status
from support.waiting import wait_for
from timetier.actors.client import connection
from timetier.actors.monitoring.alarms import alarms_of
from timetier.actors.router import prefix_watch
from timetier.actors.router.prefix_watch import PrefixWatch
from timetier.cluster.base.support.task_runner import TaskRunner
from timetier.cluster.infra.scripting.drive import run_from_thread
from timetier.cluster.infra.scripting.view import View
from timetier.cluster.infra.transports.base import Transport
from timetier.jobs.commands import adopt, common
from timetier.jobs.commands.common import ClusterOptions

pytestmark = pytest.mark.long


def watch_of(cluster: PrefixCluster, ended: list[None] | None = None) -> PrefixWatch:
    """`ended`: gets an entry at the end of each connection."""

    @contextlib.asynccontextmanager
    async def connect() -> AsyncIterator[tuple[View, Transport]]:
        yield cluster.view, cluster.client
        if ended is not None:
            ended.append(None)

    return PrefixWatch(lambda: cluster.topology, connect)


def test_all_machines_are_replaced_without_a_run_of_the_sink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_watch, "CHECK_S", 1e6)

    async def body() -> None:
        async with PrefixCluster(tmp_path, new_stores()) as cluster:
            ended: list[None] = []
            watch = watch_of(cluster, ended)
            assert await watch.check() == {URL: ""}
            ended.clear()
            watch.keep_checking(tasks := TaskRunner("router"))
            for replica in range(3):
                await wait_for(lambda: bool(ended), "the stamps to be recorded")
                await cluster.stop_nodes(name := f"storage-0-{replica}")
                shutil.rmtree(tmp_path / name)
                await cluster.start_storage(0, replica, lost=True)
                ended.clear()
                watch.note_start(name)
                await cluster.ready()
            await wait_for(lambda: bool(ended), "the stamps to be recorded")
            assert await watch.check() == {URL: ""}
            await tasks.stop()

    virtual_time.run(body())


def test_a_copy_has_an_alarm_until_its_operator_agrees_to_adopt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        stores = new_stores()
        async with PrefixCluster(tmp_path / "a", stores) as original:
            await original.claim()
        async with PrefixCluster(shutil.copytree(tmp_path / "a", tmp_path / "b"), stores) as copy:
            watch, loop = watch_of(copy), asyncio.get_running_loop()
            assert await watch.check() == {URL: watch.alarm}
            (alarm,) = alarms_of(actor_status("router", prefix={"alarm": watch.alarm}), [])
            assert alarm["alarm"].startswith(f"this cluster does not own {URL}")

            async def connect_async(namespace: str) -> Any:
                store = SimpleNamespace(view=copy.view, transport=copy.client, router_call=lambda _: watch.check())
                return contextlib.nullcontext(store)

            async def run(*arguments: str, answer: str = "") -> Result:
                return await asyncio.to_thread(CliRunner().invoke, adopt.adopt, arguments, answer)

            monkeypatch.setattr(connection, "connect_async", connect_async)
            monkeypatch.setattr(ClusterOptions, "enter", lambda _: None)
            monkeypatch.setattr(common, "run_async", lambda work: run_from_thread(loop, work))
            before = dict(stores[URL].objects)
            declined = await run(answer="n\n")
            assert (declined.exit_code, (await run("--json")).exit_code) == (1, 2)
            assert all(part in declined.stderr for part in ("copied or moved", "removes every", f"adopt {URL}?"))
            assert stores[URL].objects == before
            assert f"this cluster owns {URL} now" in (await run(answer="y\n")).stdout
            assert watch.alarm == ""
            assert json.loads((await run("--json", "--yes")).stdout) == {"url": URL, "adopted": False}

    virtual_time.run(body(), real_threads=True)  # the command blocks
