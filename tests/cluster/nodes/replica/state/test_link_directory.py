"""The directory of links: it says of each owner what the links say, and spares a read all links of its bucket."""

from __future__ import annotations

import random
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import count
from pathlib import Path
from unittest import mock

import msgspec
import numpy as np
import pytest
from clusters.scripted_cluster import ScriptedCluster
from groups.cold_links import ALICE, BUCKET, FIRST, SYSTEM, link_of, rid
from groups.replica_group import ReplicaGroup, write_message
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.access.requests.read_requests import ReadQueries, ReadQuery
from timetier.cluster.access.requests.reads_and_writes import read_pages
from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.blocks.link import FENCE_KEY, Block, Carried, Link, encode_link
from timetier.cluster.model.keys import MAX_TIMESTAMP, MIN_TIMESTAMP, bucket_of, item_key, timeline_hash
from timetier.cluster.model.messages import DELETE, OK, PUT, Written, pack_i64, pack_u32
from timetier.cluster.nodes.replica.state.link_directory import DirectoryLinks, shard_key
from timetier.cluster.nodes.replica.state.link_index import LinkIndex
from timetier.cluster.nodes.replica.state.row_kinds import DIRECTORY, end_of
from timetier.cluster.nodes.replica.state.sink_bounds import table_prefix_of
from timetier.cluster.nodes.replica.upkeep import maintenance

PLACE = table_prefix_of(ALICE)
OWNERS = [b"%04d" % number for number in range(300)]
_ids = count(1)


class Linked:
    """A group whose first replica keeps directories."""

    def __init__(self) -> None:
        self.group = ReplicaGroup(1)
        self.replica = self.group.replica(FIRST)

    def write(self, items: dict[bytes, bytes | None]) -> None:
        message = write_message(SYSTEM, rid(next(_ids)), [], seen=self.replica.core.timelines.of(SYSTEM).chosen)
        message.kinds = bytes(DELETE if value is None else PUT for value in items.values())
        message.keys[:], message.values[:] = items, [value or b"" for value in items.values()]
        message.counts = pack_u32([len(items)])
        answer = self.group.call(FIRST, message)
        assert isinstance(answer, Written) and answer.outcomes[0] == OK

    def work(self) -> None:
        while self.replica.run_maintenance(self.group.now):
            pass

    def restarted(self) -> LinkIndex:
        """Return an index with nothing in memory."""
        return LinkIndex(self.replica.core)

    def rows(self) -> list[bytes]:
        return [name for name, _ in self.replica.core.engine.scan(DIRECTORY, end_of(DIRECTORY))]


def columns(choose: random.Random, hashes: list[int]) -> tuple[bytes, bytes]:
    return np.array(sorted(hashes), "<u8").tobytes(), pack_i64([choose.randrange(9) for _ in hashes])


def random_link(choose: random.Random, window: int) -> Link:
    owners = sorted(choose.sample(OWNERS, choose.choice([1, 20, 250])))
    hashes, start = [timeline_hash(b"t", owner) for owner in owners], 100 * window
    rows = sorted(owners + choose.choices(owners[:2], k=choose.choice([0, 150])))
    parts = [rows[at : at + 3] for at in range(0, len(rows), 3)]
    span = item_key(start), item_key(start + 50)
    some = [choose.sample(hashes, choose.randrange(len(hashes))) for _ in range(4)]
    own, versions = columns(choose, hashes)
    return msgspec.structs.replace(
        link_of(0, window=(start, start + 100)),
        owners=own,
        versions=versions,
        rows=len(rows),
        blocks=[Block("f", at, 1, 0, len(part), *span, part[0], part[-1]) for at, part in enumerate(parts)],
        carried=[Carried(start + at, at, *columns(choose, some[at])) for at in range(choose.randrange(4))],
        later=[(owner, choose.randrange(12)) for owner in some[3][:9]],
        emptied=choose.choice([None, b"", choose.randbytes(-(-len(hashes) // 8))]),
        counts=choose.choice([b"", choose.randbytes(len(hashes))]),
    )


def facts(link: Link, owner: bytes) -> object:
    owner_hash, blocks = timeline_hash(b"t", owner), link.blocks_of(owner)
    held = [link.holds_wiped(owner_hash, version) for version in (1, 5, 9)]
    rules = link.rules_of(owner_hash), link.needed_version(owner_hash)
    return link.window_start, blocks, rules, held, blocks and link.estimated_count(owner_hash)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
def test_a_directory_says_of_each_owner_what_the_links_say_and_goes_with_them(seed: int) -> None:
    choose, linked = random.Random(seed), Linked()
    for _ in range(4):
        links = [random_link(choose, window) for window in choose.sample(range(-3, 5), 4)]
        linked.write({link.key: encode_link(link) if at else None for at, link in enumerate(links)})
        linked.work()
        whole, index = linked.replica.links.of_table(BUCKET, b"t"), linked.restarted()
        for owner in [*choose.sample(OWNERS, 40), *(link.blocks[0].first_owner for link in whole.links)]:
            timeline = PLACE + bytes((len(owner),)) + owner
            own = index.of_owner(timeline)
            assert isinstance(own, DirectoryLinks)
            assert own.needed_version(timeline) == max(
                one.needed_version(timeline_hash(b"t", owner)) for one in whole.links
            )
            for span in ((MIN_TIMESTAMP, MAX_TIMESTAMP), sorted(choose.sample(range(-350, 550, 50), 2))):
                expected = [one for one in whole.overlapping(*span) if one.version_of(timeline_hash(b"t", owner)) >= 0]
                assert [facts(one, owner) for one in own.overlapping(*span)] == [facts(one, owner) for one in expected]
        assert index.newest_sunk(BUCKET, b"t") == whole.newest_sunk() and not index.holds(BUCKET)
    linked.write({link.key: None for link in whole.links})
    linked.work()
    assert linked.rows() == []


def without_directories() -> AbstractContextManager[object]:
    return mock.patch.object(maintenance, "update_directories", lambda *_: ())


def test_a_directory_is_not_used_once_its_links_have_changed() -> None:
    linked = Linked()
    linked.write({link_of(1).key: encode_link(link_of(1))})
    linked.work()
    with without_directories():  # as if the task of the next entry had not got so far
        linked.write({link_of(2).key: encode_link(link_of(2))})
    assert linked.restarted().of_owner(ALICE).needed_version(ALICE) == 2
    linked.write({FENCE_KEY: b"run"})
    linked.work()
    own = linked.restarted().of_owner(ALICE)
    assert isinstance(own, DirectoryLinks) and own.needed_version(ALICE) == 2


def test_a_directory_that_is_missing_or_lacks_a_row_is_written_after_a_read() -> None:
    linked = Linked()
    with without_directories():  # as in the data of an earlier release
        linked.write({link_of(1).key: encode_link(link_of(1))})
        linked.work()
    assert linked.rows() == []
    for _ in range(2):
        assert linked.restarted().of_owner(ALICE).needed_version(ALICE) == 1
        linked.work()
        own = linked.restarted().of_owner(ALICE)
        assert isinstance(own, DirectoryLinks)
        linked.replica.core.engine.delete(shard_key(PLACE, 0))
        with pytest.raises(Unavailable):
            own.needed_version(ALICE)


@pytest.mark.long
def test_after_a_restart_a_read_loads_only_the_links_that_it_needs(tmp_path: Path) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path, buckets=16) as cluster:
            keys = [cluster.key("t", b"%d" % number) for number in range(200)]
            quiet, busy, other, unknown = [key for key in keys if bucket_of(key) == 0][:4]
            await cluster.put(quiet, {item_key(at): b"old" for at in (10, 310)})
            await cluster.put(other, {item_key(at): b"old" for at in range(0, 900, 100)})
            await cluster.put(busy, {item_key(at): b"value" for at in [10, 810, *range(850, 890)]})
            await cluster.quiesce()
            await cluster.sink("t", 820, "run")
            await cluster.quiesce()
            expected = await cluster.pages([quiet, unknown])
            for replica in range(3):
                await cluster.stop_nodes(f"storage-0-{replica}")
                await cluster.start_storage(0, replica)
            await cluster.ready()

            cores = [node._life_cycle.replica.core for node in cluster.storage.values() if node._life_cycle.replica]
            for core in cores:
                core.settings = replace(core.settings, link_cache_bytes=1_000)

            def counted(name: str) -> int:
                return sum(node.counters.totals.get(name, 0) for node in cluster.storage.values())

            queries = ReadQueries.of([ReadQuery(busy, b"", 20), ReadQuery(unknown, b"", 20)])
            assert not (await drive(read_pages(cluster.view, queries, 10), cluster.client)).errors
            assert (counted("links_parsed"), counted("links_looked_up")) == (0, 0)
            assert await cluster.pages([quiet, unknown]) == expected
            assert (counted("links_parsed"), counted("links_looked_up")) == (0, 2)
            for core in cores:
                core.settings = replace(core.settings, link_cache_bytes=1 << 20)
            await cluster.pages([other])
            await wait_for(lambda: counted("links_parsed") == 9, "the links to be read into the room that they have")

    virtual_time.run(body())
