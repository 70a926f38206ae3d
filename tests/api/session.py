"""A cluster, a client and the model side by side, and what happens to a cluster: sinks, restarts, restores."""

from __future__ import annotations

import asyncio
import logging
import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from support.blocking_loop import BlockingLoop, NoThread
from support.verifying import verify_replicas
from timetier.cluster.access.requests.spans import TimelineSpan
from timetier.cluster.api.client.store import AsyncStore
from timetier.cluster.api.client.sync_store import Store
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.keys import parts_timeline, timeline_key, timestamp_floor
from timetier.cluster.model.timelines.heads import MANIFEST_TIMESTAMP
from timetier.cluster.operations.backup.archive.destinations import note_folder
from timetier.cluster.operations.backup.archive.format import Manifest
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.archive.target import Target
from timetier.cluster.operations.backup.restore.restore import restore_backup
from timetier.cluster.operations.backup.take.take import take_backup
from timetier.cluster.operations.sink.plan import chosen_cut_offs
from timetier.cluster.operations.sink.script import TableSink, sink
from timetier.cluster.operations.sink.settings import SinkSettings

from .cluster import PAGE_ITEMS, Cluster, Shape
from .model import DAY_S, POLICIES, START_S, Model, Owner
from .over_http import through_gateway

CHOSEN_S = 0.01  # then all replicas know what was chosen
SWEPT_S = 0.5  # then maintenance is done
CAUGHT_UP_S = 12.0  # then a replica has what it missed


class _Errors(logging.Handler):
    """Collects exceptions at any level, and errors other than the one that `Session.lose` asks for."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []
        thread = threading.get_ident()
        self.addFilter(lambda record: record.thread == thread)  # earlier tests may have left others running

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info or (record.levelno >= logging.ERROR and "has lost its data" not in record.getMessage()):
            self.found.append(self.format(record))


class Session:
    """The methods without underscore are steps of a test, here and in subclasses.

    `store`: the client under test. `direct`: the same, or the gateway's, for calls that a gateway does not offer.
    """

    def __init__(self, shape: Shape) -> None:
        self.model = Model(self._now_us)
        self.loop = BlockingLoop()
        self.saved: Model | None = None  # what the last backup has
        self._folder = Path(tempfile.mkdtemp(prefix="api"))
        self._errors = _Errors()
        self._clusters = self._backups = self._sinks = 0
        self._logged = 0  # items that were written, and not yet paid for by a cut of a log
        self._may_lag = False  # a node may have missed writes, or may not know that they were chosen
        logging.getLogger("timetier").addHandler(self._errors)
        self.loop.set_exception_handler(lambda _, context: self._errors.found.append(str(context)))
        self._begin(shape)

    def _begin(self, shape: Shape) -> None:
        self._clusters += 1
        folder = self._folder / f"cluster-{self._clusters}"
        self.cluster = Cluster(self.loop, folder, shape, self._now_us, self._errors.found.append)
        self.loop.run(self.cluster.start())
        self._connect()

    def _connect(self) -> None:
        async def connect() -> AsyncStore:
            return self.cluster.connect()

        self.client = self.loop.run(connect())
        self._opened = set(POLICIES)
        self.store = self.direct = Store(self.client, NoThread(self.loop))
        if self.cluster.shape.over_http:
            self._gateway, self.store = self.loop.run(through_gateway(self.client, NoThread(self.loop)))

    def _disconnect(self) -> None:
        self.store.close()
        if self.store is not self.direct:
            self.loop.run(self._gateway.drain(0))
            self.direct.close()

    def _end(self) -> None:
        """Stop everything, and remove the files."""
        try:
            self._disconnect()
            self.loop.run(self.cluster.stop_nodes(*self.cluster.nodes))
            self.loop.end()
        finally:
            logging.getLogger("timetier").removeHandler(self._errors)
            shutil.rmtree(self._folder)

    def _now_us(self) -> int:
        return int((START_S + self.model.day * DAY_S) * 1_000_000) + int(self.loop.time() * 1e6)

    def _check_logs(self) -> None:
        assert not self._errors.found, "an error was logged: " + self._errors.found[0]

    @contextmanager
    def _costs(
        self, table: str, owners: list[Owner], items: int, *, pages: int = 1, limit: int = 0, parts: int = 0
    ) -> Iterator[None]:
        """Check that the steps of a call are bounded by the `items` that it returns or is given.

        What `Timeline` lists as left behind by deletions may be passed, too; a span in the cold tier costs two blocks.
        A read, which has a `limit`, may fill an outdated page in the cache anew with that many rows. A write may cut
        the log, and read each item that was in it. Each part of a large value, whether read or among the `parts` that
        are written, counts as a few more calls.
        """
        if table not in self._opened:  # a client checks once whether a table that is not configured is a misspelling
            self._opened.add(table)
            self.direct.table(table)
            self.wait(SWEPT_S / 2)
        steps = self.cluster.steps
        steps.clear()
        yield
        timelines = [self.model.timeline(table, owner) for owner in owners]
        reads = pages * max(1, len(timelines))
        parts += min(2 * items, sum(self.model.parts(table, owner) for owner in owners)) if limit else 0
        reads += 3 * parts
        passed = items + reads * PAGE_ITEMS + pages * sum(one.dead + 2 * one.spans for one in timelines)
        rows = 100 * reads + 12 * (passed + pages * sum(one.unswept for one in timelines))
        rows += 3 * sum(one.unread + min(limit, len(one.rows)) for one in timelines if one.unread)
        if limit:
            for timeline in timelines if steps["messages"] else []:
                timeline.unread = 0
        else:
            cut = min(max(0, steps["rows"] - rows), 12 * self._logged)
            rows += cut
            self._logged += items - cut // 12
        messages = 30 * reads + 4 * (steps["blocks"] + passed // self.cluster.shape.block_rows)  # blocks may be cached
        for what, bound in {"blocks": 2 * passed, "messages": messages, "rows": rows}.items():
            is_bounded = steps[what] <= bound or (self._may_lag and what != "blocks")  # a replica may copy it all
            assert is_bounded, f"a call of {items} items costs {steps[what]} {what}, more than {bound}"

    # ------------------------------------------------------------ time

    def wait(self, seconds: float = SWEPT_S) -> None:
        """Let the nodes do their maintenance."""
        self.loop.run(asyncio.sleep(seconds))
        if seconds >= SWEPT_S and not self._may_lag:
            for timeline in self.model.timelines.values():
                timeline.unswept = 0

    def pass_days(self, days: int) -> None:
        """Put the clocks of all machines forward."""
        self.model.day += days

    # ------------------------------------------------------------ nodes

    def stop(self, node: str) -> None:
        """Stop one node, after a start of those that were stopped before."""
        if self.cluster.stopped:
            self.heal()
        self.loop.run(self.cluster.stop_nodes(node))
        self._may_lag |= not node.startswith("cold")

    def lose(self, node: str) -> None:
        """Remove the data of a storage node, and wait until it has copied them from its peers."""
        self.heal()
        self.loop.run(self.cluster.lose(node))
        self.loop.run(self.cluster.start())
        self._may_lag = True

    def restart(self, tier: str = "") -> None:
        """Restart all nodes, or those of one tier, at one instant."""
        self.loop.run(self.cluster.stop_nodes(*[name for name in self.cluster.nodes if name.startswith(tier)]))
        self.loop.run(self.cluster.start())
        self._may_lag |= "storage".startswith(tier)

    def heal(self) -> None:
        """Start what was stopped, and wait until the replicas are alike."""
        self.loop.run(self.cluster.start())
        if self._may_lag:
            for table, owner in list(self.model.timelines):
                self.store.table(table).timeline(owner, limit=1)  # settles an entry that nobody knows to be chosen
            self.wait(CAUGHT_UP_S)
            self._may_lag = False

    def compare_replicas(self) -> None:
        """Check that all replicas have the same."""
        self.heal()
        self.wait()
        report = self.loop.run(drive(verify_replicas(self.client.view.routing), self.client.transport))
        assert report.ok, report

    # ------------------------------------------------------------ jobs

    def sink(self, table: str, before: int | None = None) -> None:
        """Run the sink: by event time, or by the table's standing rule.

        Its clock shows the last midnight, so that the model knows horizon and cut-offs exactly.
        """
        if any(name.startswith("cold") for name in self.cluster.stopped):
            self.heal()
        if self.model.policy(table).retention and not any(
            self.model.items(*name) for name in list(self.model.timelines)
        ):
            self.store.table("plain").put("z", 0, b"")  # nothing expires in a cluster without any item
            self.model.write("plain", "z", {(0, b""): b""})
        self.wait(CHOSEN_S)
        self._sinks += 1
        policy, now_us = self.model.policy(table), (START_S + self.model.day * DAY_S) * 1_000_000
        cut_offs = chosen_cut_offs(policy, now_us, before=before, by_event_time=before is not None)
        block_rows = self.cluster.shape.block_rows
        settings = SinkSettings(block_rows=block_rows, file_bytes=1 << 18, orphan_grace_s=0, merge_every_s=0)
        tasks = [TableSink(table.encode(), policy, cut_offs)]
        script = sink(self.client.view, tasks, run=f"run-{self._sinks}", now_us=now_us, settings=settings)
        report = self.loop.run(drive(script, self.client.transport))
        assert not report.errors, report.errors
        self.model.sink(table, before, is_sure=not self._may_lag)
        self._note_sink(table)
        self._check_parts(table)

    def _note_sink(self, table: str) -> None:
        """Called after the model has taken a run of the sink, also one that a local store has started itself."""

    def _check_parts(self, table: str) -> None:
        """Check that a table has no parts but those of its items, its waiting changes, and today's keyed pops."""
        for owner in [owner for name, owner in self.model.timelines if name == table]:
            timeline = parts_timeline(timeline_key(table.encode(), owner, self.cluster.shape.buckets))
            found = self.loop.run(
                self.client.count_span(TimelineSpan(timeline, timestamp_floor(MANIFEST_TIMESTAMP + 1), b""))
            )
            popped = sum(parts for day, parts in self.model.timeline(table, owner).popped if day == self.model.day)
            spare = found - self.model.parts(table, owner)
            assert 0 <= spare <= popped + self._waiting_parts(table, owner), f"{owner!r} has {found} parts"

    def _waiting_parts(self, table: str, owner: bytes) -> int:
        """Return the number of parts of the values that a consumer group may still get."""
        return 0

    def backup(self) -> None:
        """Take a backup, also of a write that was acknowledged just now."""
        if not self._backups:  # as the command does
            self.loop.run(drive(note_folder(self.client.view, self._target()), self.client.transport))
        self._backups += 1
        self.loop.run(take_backup(self.client.view, self.client.transport, self._target(), f"b{self._backups}"))
        self.saved = self.model.copy()

    def restore(self, **changes: Any) -> None:
        """Go on with a new cluster that has the last backup. `changes`: of its shape."""
        assert self.saved is not None
        self._disconnect()
        self.loop.run(self.cluster.stop_nodes(*self.cluster.nodes))
        lost = [timeline.version for timeline in self.model.timelines.values()]
        day, self.model = self.model.day, self.saved.copy()
        self.model.day = day
        self._begin(self.cluster.shape._replace(**changes))
        manifest = find_backup(self._target(), f"b{self._backups}")
        self.loop.run(restore_backup(self.client.view, self.client.transport, self.cluster, self._target(), manifest))
        self.model.base = self._version_base()
        assert self.model.base > max(lost, default=0), "a version may be given twice"
        self.left_out = set()
        for (table, owner), one in list(self.model.timelines.items()):
            if one.erased_at == one.version and not self.store.table(table).timeline(owner).version:
                self.left_out.add((table, owner))  # a backup keeps only those of erased owners that it needs
                del self.model.timelines[table, owner]
        self._may_lag = False
        self._note_restore(manifest)

    def _note_restore(self, manifest: Manifest) -> None:
        """Called when the model is that of the backup."""

    def _version_base(self) -> int:
        while not (bases := self.client.view.routing.topology.version_bases):
            self.loop.run(asyncio.sleep(0.01))  # until the client's poll has it
        return bases[""]

    def _target(self) -> Target:
        return Target.of(str(self._folder / "backups"))
