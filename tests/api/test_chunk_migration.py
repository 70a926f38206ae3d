"""The large values that earlier releases stored in chunks are converted, and all other chunks are deleted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from unittest.mock import AsyncMock

import msgspec
import pytest
from support.markers import files_with, marker
from support.old_chunks import MARKER, OldUpload, announce, has_chunks, put_in_chunks, put_stored, reserve, stored_items
from timetier import Table, Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.infra.scripting.effects import Call, Script
from timetier.cluster.model.keys import timeline_key
from timetier.cluster.model.messages import AskChunks, BlockRead, ReadItems, ReadSpan, Write
from timetier.cluster.nodes.replica.queries import chunk_search
from timetier.cluster.operations.backup.archive.reader import find_backup
from timetier.cluster.operations.backup.restore.table_restore import TableChoice, restore_table
from timetier.cluster.operations.sink import script
from timetier.cluster.operations.sink.chunks.startup import convert_at_start
from timetier.cluster.operations.sink.plan import CutOffs
from timetier.cluster.operations.sink.run_record import Epoch
from timetier.cluster.operations.sink.script import SinkReport, TableSink
from timetier.cluster.operations.sink.settings import SinkSettings

from .cluster import Shape
from .interleaving import run_with
from .model import DAY_S, GREATEST, policy_of
from .session import SWEPT_S, Session

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of times in other units

MIB = 1 << 20
LARGE, SHORT = marker(0, MIB + 100), b"two chunks of text"


class Upgraded(Session):
    """A cluster whose table is written past the model. `sent`: the messages of the last run of the sink, by kind."""

    settings = SinkSettings(orphan_grace_s=0)

    @property
    def table(self) -> Table:
        return self.store.table("plain")

    def stored(self, owner: str) -> list[bytes]:
        """Return the values of a timeline that has been converted."""
        assert not has_chunks(self.table, owner)
        return self.viewed(owner)

    def viewed(self, owner: str) -> list[bytes]:
        return [item.value for item in self.table.iterate(owner, oldest_first=True)]

    def start(self) -> None:
        """Do what the Router and a local store do at their start."""
        self.sent = Counter[type]()
        run_with(
            self, convert_at_start(self.client.view), lambda calls: self.sent.update(type(c.message) for c in calls)
        )

    def run(self, *, purge: bool = False, owner: str = "", before: Callable[[], object] = object) -> SinkReport:
        """Run the sink without moving rows. `before`: called ahead of each read or write of the timeline of `owner`."""
        self.sent = Counter[type]()
        timeline = timeline_key(b"plain", owner.encode(), self.cluster.shape.buckets)

        def watch(calls: list[Call]) -> None:
            self.sent.update(type(call.message) for call in calls)
            if any(isinstance(c.message, Write | ReadItems) and timeline in c.message.timelines for c in calls):
                before()

        tasks = [TableSink(b"plain", policy_of("plain"), CutOffs(0, 0))]
        run = script.sink(
            self.client.view,
            tasks,
            run="run",
            now_us=self._now_us(),
            settings=self.settings,
            erase_within_s=DAY_S * purge,
            purge=purge,
        )
        report = run_with(self, run, watch)
        assert (report.errors, report.purged) == ([], purge)
        return report


@pytest.fixture
def api(request: pytest.FixtureRequest) -> Iterator[Upgraded]:
    session = Upgraded(getattr(request, "param", Shape(buckets=2)))
    try:
        yield session
        session._check_logs()
    finally:
        session._end()


@contextmanager
def earlier_release() -> Iterator[None]:
    """Have the sink search for no chunks."""

    def nothing(*_: object, **__: object) -> Script[list[int]]:
        yield from ()
        return [0]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(script, "find_chunks", nothing)
        yield


@pytest.mark.parametrize("api", [Shape(groups=2), Shape(buckets=2, object_store=True)], indirect=True)
@pytest.mark.medium
def test_the_first_run_finds_chunks_in_every_tier(api: Upgraded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_search, "SLICES_PER_ANSWER", 1)
    table = api.table
    with earlier_release():
        put_in_chunks(table, "cold", 1, LARGE, b"a\x00", MIB)
        api.sink("plain", GREATEST)
        api.wait(SWEPT_S)
        api.loop.run(api.cluster.stop_nodes("storage-0-0"))
        table.put_many([("hot", at, b"small") for at in range(600)])
        put_in_chunks(table, "hot", 600, LARGE, reserve(table, "hot", 600), MIB)
        put_in_chunks(table, "short", 1, SHORT)
        OldUpload(table, "abandoned", 1, SHORT).send(stop=2)
        reserve(table, "reserved", 1)
    report = api.run()
    assert (report.converted_values, report.removed_chunked_values, api.sent[BlockRead]) == (3, 1, 0)
    assert [(item.id, item.value == LARGE) for item in table.iterate("cold")] == [(b"a\x00", True)]
    assert (api.stored("hot") == [b"small"] * 600 + [LARGE]) is True
    assert (api.stored("short"), api.stored("abandoned"), api.stored("reserved")) == ([SHORT], [], [])
    api.run()
    assert (api.sent[AskChunks], api.sent[ReadSpan]) == (0, 1 + 2), "of the notes, and by the collector"


def test_a_cluster_without_chunks_is_searched_once(api: Upgraded) -> None:
    api.table.put("o", 1, MARKER + b" is only its beginning", id=bytes(255))
    api.run()
    assert api.sent[AskChunks] == 2
    api.sink("plain", GREATEST)
    api.run(purge=True)
    assert (api.sent[AskChunks], api.sent[ReadSpan], api.sent[BlockRead], api.table.count("o")) == (0, 0, 0, 1)


def test_blocks_that_a_full_chunk_may_share_are_read_once(api: Upgraded) -> None:
    with earlier_release():
        put_in_chunks(api.table, "o", 1, SHORT)
        api.sink("plain", GREATEST)
        api.wait(SWEPT_S)
    api.settings = SinkSettings(block_bytes=2 * MIB)
    assert api.run().converted_values == 1 and api.sent[BlockRead] == 1
    api.run()
    assert (api.sent[BlockRead], api.stored("o")) == (0, [SHORT])


def test_a_purge_erases_the_chunks_of_replaced_values(api: Upgraded) -> None:
    table, values = api.table, [marker(seed) for seed in range(1, 5)]
    with earlier_release():
        for owner in ("replaced", "reserved"):  # so that no link shows what its blocks have
            table.put(owner, 0, b"first")
        put_in_chunks(table, "replaced", 1, values[0], chunk_bytes=MIB)
        reserve(table, "reserved", 1)
        api.sink("plain", GREATEST)
        table.put("replaced", 1, b"small")
        put_in_chunks(table, "deleted", 1, values[1], chunk_bytes=MIB)
        table.delete("deleted", 1)
    for owner in ("recent", "slow"):
        announce(table, owner)
    put_in_chunks(table, "recent", 1, values[2], chunk_bytes=MIB)
    put_in_chunks(table, "recent", 1, values[3], chunk_bytes=MIB)
    under_way = OldUpload(table, "slow", 1, SHORT).send(stop=2)
    api.wait(SWEPT_S)
    assert all(files_with(api.cluster.folder, value) for value in values)
    api.run(purge=True)
    assert [bool(files_with(api.cluster.folder, value)) for value in values] == [False, False, False, True]
    assert (api.stored("replaced"), api.stored("reserved")) == ([b"first", b"small"], [b"first"])
    assert under_way.send(start=2).commit() and api.viewed("slow") == [SHORT]


def test_a_writer_of_the_earlier_release_may_pause_for_an_hour(api: Upgraded) -> None:
    api.run()
    for owner in ("o", "reserved"):
        announce(api.table, owner)
    slow, dead = (OldUpload(api.table, "o", 1, SHORT, reserve(api.table, "o", 1)).send() for _ in range(2))
    reserve(api.table, "reserved", 1)
    api.run()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Unavailable, match="still being written"):
        patch.setattr(api.client.view, "wall_s", lambda: api._now_us() / 1e6)
        api.viewed("o")
    assert slow.commit() and has_chunks(api.table, "reserved")
    api.model.day += 1
    api.run()
    assert not dead.commit() and (api.stored("o"), api.stored("reserved")) == ([SHORT], [])
    api.run()
    assert api.sent[ReadSpan] == 1, "no note is left"


@pytest.mark.medium
def test_a_start_converts_every_tier_once_and_stops_no_run(api: Upgraded) -> None:
    with earlier_release():
        put_in_chunks(api.table, "cold", 1, LARGE, chunk_bytes=MIB)
        api.sink("plain", GREATEST)
        api.wait(SWEPT_S)
    put_in_chunks(api.table, "hot", 1, SHORT)
    with pytest.raises(Unavailable, match="'cold' is still in the chunks"):
        api.table.cold_dataset()
    running = Epoch(api.client.view, api.settings, "run", api._now_us())
    api.loop.run(drive(running.take(), api.client.transport))
    api.start()
    assert (api.stored("cold") == [LARGE], api.stored("hot")) == (True, [SHORT])
    api.table.cold_dataset()
    api.start()
    assert (api.sent[AskChunks], api.sent[Write]) == (0, 0)
    api.loop.run(drive(running.write(ended_us=1), api.client.transport))


def test_a_cluster_that_began_without_chunks_converts_only_announced_ones_at_its_start(api: Upgraded) -> None:
    begin_without_chunks(api)
    api.start()
    assert (api.sent[AskChunks], api.sent[Write]) == (0, 0)
    announce(api.table, "o")
    put_in_chunks(api.table, "o", 1, SHORT)
    api.start()
    assert (api.sent[AskChunks], api.stored("o")) == (0, [SHORT])


@pytest.mark.parametrize("owner", [None, "o"])
def test_a_restore_of_a_table_joins_chunks(api: Upgraded, owner: str | None) -> None:
    put_in_chunks(api.table, "o", 1, b"replaced")
    put_in_chunks(api.table, "o", 1, LARGE, chunk_bytes=MIB)
    OldUpload(api.table, "o", 2, SHORT).send(stop=2).commit()
    reserve(api.table, "o", 3)
    api.table.put("o", 4, b"small")
    api.backup()
    target, choice = api._target(), TableChoice("plain", owner=owner, overwrite=True)
    versions = set()
    for _ in range(2):
        restore = restore_table(api.client.view, api.client.transport, target, find_backup(target, None), choice)
        (error,) = api.loop.run(restore).errors
        assert "lacks some of its chunks" in error and (api.stored("o") == [LARGE, b"small"]) is True
        versions.add(api.table.timeline("o").version)
    assert len(versions) == 1


@pytest.mark.medium
def test_a_cluster_that_never_had_chunks_is_not_searched_nor_after_a_restore(api: Upgraded) -> None:
    begin_without_chunks(api)
    api.table.put("o", 1, b"cold")
    api.run()
    assert api.sent[AskChunks] == 0
    api.sink("plain", GREATEST)
    api.backup()
    api.restore()
    api.run(purge=True)
    assert (api.sent[AskChunks], api.sent[BlockRead], api.stored("o")) == (0, 0, [b"cold"])


@pytest.mark.parametrize("is_cut_short", [False, True])
@pytest.mark.medium
def test_chunks_of_an_old_backup_are_found_in_a_new_cluster(
    api: Upgraded, monkeypatch: pytest.MonkeyPatch, is_cut_short: bool
) -> None:
    with earlier_release():
        put_in_chunks(api.table, "cold", 1, SHORT)
        api.sink("plain", GREATEST)
        api.wait(SWEPT_S)
        reserve(api.table, "reserved", 1)
    api.backup()
    if is_cut_short:
        monkeypatch.setattr(
            "timetier.cluster.operations.backup.restore.restore._RestoreRun._request_file_check", AsyncMock()
        )
    api.restore()
    begin_without_chunks(api)
    assert api.stored("reserved") == []
    api.run(purge=True)
    assert (api.sent[AskChunks], api.stored("cold")) == (0, [SHORT])


def begin_without_chunks(api: Upgraded) -> None:
    topology = api.client.view.routing.topology
    api.client.view.update(msgspec.structs.replace(topology, epoch=topology.epoch + 1, began_without_chunks=True))


def test_a_restore_converts_the_chunks_in_its_rows(api: Upgraded, monkeypatch: pytest.MonkeyPatch) -> None:
    put_in_chunks(api.table, "o", 1, SHORT)
    api.backup()
    begin = api._begin

    def begin_with_a_run(shape: Shape) -> None:
        begin(shape)
        api.run()

    monkeypatch.setattr(api, "_begin", begin_with_a_run)
    api.restore()
    assert api.stored("o") == [SHORT]


def test_a_value_is_converted_beside_a_writer_that_never_pauses(api: Upgraded) -> None:
    put_in_chunks(api.table, "o", 1, LARGE, chunk_bytes=MIB)

    def write() -> None:
        api.table.put("o", 0, b"busy")

    api.run(owner="o", before=write)
    assert (api.stored("o") == [b"busy", LARGE]) is True


class Crash(Exception):
    pass


@pytest.mark.parametrize("event", ["put", "delete", "commit", "load", "read", "crash"])
@pytest.mark.medium
def test_whatever_happens_between_two_steps_is_kept(api: Upgraded, event: str) -> None:
    table, value = api.table, LARGE if event == "put" else SHORT

    def play(at: int) -> bool:
        """Let the event happen before step `at`. Return whether there is such a step."""
        owner, steps, expected = f"o{at}", count(), [] if event == "commit" else [value]
        announce(table, owner)
        upload = OldUpload(table, owner, 1, value, chunk_bytes=MIB).send()
        assert event == "commit" or upload.commit()
        rows = [(1, item.value, item.id) for item in stored_items(table, owner)]

        def happen() -> None:
            if next(steps) != at:
                return
            if event == "put":
                table.put(owner, 1, b"newer")
                expected[:] = [b"newer"]
            elif event == "delete":
                table.delete(owner, 1)
                expected.clear()
            elif event == "commit":
                expected[:] = [value] * upload.commit()
            elif event == "load":
                announce(table, owner)
                put_stored(table, owner, rows)
            elif event == "read":
                assert api.viewed(owner) == expected
            else:
                raise Crash

        api.model.day += 1
        with suppress(Crash):
            api.run(owner=owner, before=happen)
        item = table.get(owner, 1)
        assert ([item.value] if item else []) == expected, at
        api.model.day += 1
        api.run()
        assert (api.stored(owner) == expected) is True, at
        return next(steps) > at

    assert next(at for at in count() if not play(at)) >= 4
