"""The parsed links of a replica: the same however they were read, bounded in memory, and cheap in a large bucket."""

from __future__ import annotations

import random
from itertools import count

import msgspec
import numpy as np
import pytest
from groups.cold_links import ALICE, BUCKET, FIRST, FOREVER, SYSTEM, link_of, rid
from groups.replica_group import ReplicaGroup, write_message
from timetier.cluster.model.blocks.link import RECORDS_AT, Block, Carried, Link, encode_link
from timetier.cluster.model.blocks.needed_versions import DIRECT_LOOKUPS, NeededVersions
from timetier.cluster.model.keys import item_key, system_timeline, timeline_hash
from timetier.cluster.model.messages import DELETE, OK, PUT, Written, pack_i64, pack_u32
from timetier.cluster.nodes.replica.state.link_index import LinkIndex, TableLinks
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.timeline import IncomingState

_ids = count(1)


def write(group: ReplicaGroup, items: dict[bytes, bytes | None], system: bytes = SYSTEM) -> None:
    message = write_message(system, rid(next(_ids)), [], seen=group.replica(FIRST).core.timelines.of(system).chosen)
    message.kinds = bytes(DELETE if value is None else PUT for value in items.values())
    message.keys[:], message.values[:] = items, [value or b"" for value in items.values()]
    message.counts = pack_u32([len(items)])
    answer = group.call(FIRST, message)
    assert isinstance(answer, Written) and answer.outcomes[0] == OK


def columns(versions: dict[int, int]) -> tuple[bytes, bytes]:
    owners = sorted(versions)
    return np.array(owners, "<u8").tobytes(), pack_i64([versions[owner] for owner in owners])


def link_with(window: int, versions: dict[int, int], **more: object) -> Link:
    link = link_of(0, window=(100 * window, 100 * window + 100))
    owners, read_at = columns(versions)
    return msgspec.structs.replace(link, owners=owners, versions=read_at, **more)


def parsed(group: ReplicaGroup) -> int:
    return group.replica(FIRST).core.counters.totals["links_parsed"]


def test_a_change_parses_only_the_links_that_it_wrote() -> None:
    group = ReplicaGroup(1)
    index = group.replica(FIRST).links
    write(group, {link.key: encode_link(link) for link in (link_with(window, {1: 1}) for window in range(120))})
    assert len(index.of_table(BUCKET, b"t").links) == parsed(group) == 120
    write(group, {item_key(RECORDS_AT, b"fence"): b"run"})
    write(group, {link_with(120, {}).key: encode_link(link_with(120, {1: 2}))})
    assert len(index.of_table(BUCKET, b"t").links) == parsed(group) == 121


@pytest.mark.parametrize("seed", range(3))
def test_links_that_follow_the_log_are_those_that_a_restart_reads(seed: int) -> None:
    choose = random.Random(seed)
    group = ReplicaGroup(seed, settings=ReplicaSettings(request_id_entries=8, log_keep_entries=8))
    core = group.replica(FIRST).core
    often, rarely = LinkIndex(core), LinkIndex(core)
    for step in range(1, 61):
        table = choose.choice([b"t", b"u"])
        links = [link_with(window, {1: step}, table=table) for window in choose.sample(range(6), 2)]
        items = {link.key: encode_link(link) if choose.random() < 0.6 else None for link in links}
        if choose.random() < 0.3:
            items[item_key(RECORDS_AT, b"horizon/" + table)] = choose.choice([None, pack_i64([step - 100])])
        write(group, items)
        for index in [often] * (choose.random() < 0.7) + [rarely] * (step % 20 == 0):
            assert index.of_bucket(BUCKET) == LinkIndex(core).of_bucket(BUCKET)


def test_links_are_read_anew_after_their_timeline_was_repaired() -> None:
    group = ReplicaGroup(1)
    replica = group.replica(FIRST)
    write(group, {link_with(0, {}).key: encode_link(link_with(0, {1: 1}))})
    assert replica.links.of_table(BUCKET, b"t").links
    system = replica.core.timelines.of(SYSTEM)
    system.repairing = True
    replica.catch_up.install_first(system, IncomingState(version=1))
    assert not replica.links.of_table(BUCKET, b"t").links


def test_links_in_memory_are_bounded_in_bytes_but_one_bucket_always_fits() -> None:
    group = ReplicaGroup(1, settings=ReplicaSettings(link_cache_bytes=100_000))
    index = group.replica(FIRST).links
    for bucket, owners in enumerate([1_000] * 10 + [10_000, 1_000]):
        link = link_with(0, dict.fromkeys(range(owners), 1), bucket=bucket)
        write(group, {link.key: encode_link(link)}, system_timeline(bucket))
        assert index.of_table(bucket, b"t").links == [link]
        assert 16 * owners < index.nbytes <= (100_000 if owners == 1_000 else 400_000)
        before = parsed(group)
        assert index.of_table(bucket, b"t").links == [link]
        assert parsed(group) == before


def test_needed_versions_are_the_greatest_of_all_links_before_and_after_merging() -> None:
    choose = random.Random(1)
    owners = [0, (1 << 64) - 1, *[choose.getrandbits(64) for _ in range(20)]]

    def some(least: int) -> dict[int, int]:
        return {owner: least + choose.randrange(50) for owner in choose.sample(owners, choose.randrange(8))}

    def link(window: int, least: int) -> Link:
        carried = [Carried(FOREVER, FOREVER, *columns(some(least)))]
        return link_with(window, some(least), carried=carried, later=sorted(some(least).items()))

    links: list[Link] = []
    needed = NeededVersions()
    for window in range(12):
        links = [*links, link(window, 10 * window)]
        needed = needed.followed_by(links, links[-1:])
        for owner in [*owners, 5] * (window % 5):
            assert needed.of(owner) == max(one.needed_version(owner) for one in links)
            listing = [one.window_start for one in links if one.lists(owner)]
            last = needed.last_start(owner)
            assert not listing if last is None else all(start <= last for start in listing)


def test_many_owners_are_not_looked_up_in_each_link(monkeypatch: pytest.MonkeyPatch) -> None:
    needed = NeededVersions([link_with(window, dict.fromkeys(range(1_000), window)) for window in range(120)])
    assert {needed.of(owner) for owner in range(DIRECT_LOOKUPS + 120)} == {119}
    monkeypatch.delattr(Link, "needed_version")
    assert {needed.of(owner) for owner in range(1_000)} == {119}


def test_the_windows_after_the_last_of_an_owner_are_skipped() -> None:
    links = [link_with(window, dict.fromkeys(range(window, 10), 1)) for window in range(10)]
    needed = NeededVersions(links)
    for _ in range(DIRECT_LOOKUPS + len(links)):
        needed.of(0)
    assert [needed.last_start(owner) for owner in range(11)] == [*(link.window_start for link in links), None]
    assert NeededVersions().last_start(0) is not None, "it may stand beside links that it was never given"


@pytest.mark.parametrize("start", [-(2**63), -(2**53) - 1, -1, 0, 2**24 + 1, 1_700_000_000_000_001, 2**63 - 2])
def test_the_last_start_is_never_rounded_down(start: int) -> None:
    needed = NeededVersions([msgspec.structs.replace(link_with(0, {7: 1}), window_start=start)])
    for _ in range(DIRECT_LOOKUPS + 1):
        needed.of(7)
    last = needed.last_start(7)
    assert last is not None and start <= last <= start + 1 + abs(start) // 2**22


def test_the_blocks_of_an_owner_are_those_whose_range_has_it() -> None:
    ranges = [(b"a", b"c"), (b"c", b"c"), (b"c", b"d"), (b"f", b"g")]
    blocks = [Block("f", at, 1, 0, 1, b"", b"", first, last) for at, (first, last) in enumerate(ranges)]
    names = [bytes((letter,)) for letter in b"Aabcdefgh"]
    link = link_with(0, {timeline_hash(b"t", name): 1 for name in names}, blocks=blocks)
    for name in names:
        assert link.blocks_of(name) == [block for block in blocks if block.first_owner <= name <= block.last_owner]


def test_links_that_were_chosen_meanwhile_share_one_pass_of_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    group = ReplicaGroup(1)
    for window in range(20):
        group.put(FIRST, ALICE, rid(next(_ids)), [(100 * window, b"", b"old")], seen=window)
    group.put(FIRST, ALICE, rid(next(_ids)), [(5_000, b"", b"young")], seen=20)
    replica = group.replica(FIRST)
    passes: list[int] = []
    evict = replica.maintenance._evict_table
    with monkeypatch.context() as busy:
        busy.setattr(replica.maintenance, "run", lambda now: False)
        for window in range(20):
            link = link_of(21, window=(100 * window, 100 * window + 100), event_before=5_000)
            write(group, {link.key: encode_link(link)})

    def counted(links: list[Link], now: float) -> object:
        passes.append(len(links))
        return evict(links, now)

    monkeypatch.setattr(replica.maintenance, "_evict_table", counted)
    group.run_until(lambda: not replica.maintenance.pending)
    assert (passes, replica.core.counters.totals["rows_evicted"]) == ([20], 20)
    assert not list(replica.core.engine.scan(b"C", b"D"))


@pytest.mark.parametrize(("own", "carried", "expected"), [(350, 320, 350), (320, 350, 350), (0, 0, 300)])
def test_no_rule_reaches_beyond_what_counts_as_sunk(own: int, carried: int, expected: int) -> None:
    newest = link_with(3, {1: 1}, event_before=own, carried=[Carried(carried, FOREVER, *columns({1: 1}))])
    links = TableLinks([0, 100, 300], [link_with(0, {1: 1}), link_with(1, {1: 1}, event_before=FOREVER), newest])
    assert links.sunk_before() == expected
    for at in range(expected, 500):
        assert all(rule.event_before <= at for link in links.overlapping(at, at) for rule in link.rules_of(1))
    assert [link.window_start for link in links.overlapping(100, 300)] == [300, 100]
    assert links.overlapping(200, 299) == []
