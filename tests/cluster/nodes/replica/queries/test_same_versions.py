"""What a replica answers to "is it still at version v?" from its version cache, before and after what may happen."""

from __future__ import annotations

import fcntl
import os
import shutil
import struct
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from clusters.storage_cluster import StorageCluster
from groups.replica_group import DIGEST_SEED, key_of
from groups.scripted_group import (
    ALICE,
    BUCKET,
    FIRST,
    SECOND,
    SYSTEM,
    THIRD,
    ScriptedGroup,
    link_message,
    open_accept,
    rid,
    state_of,
)
from support import virtual_time
from support.waiting import wait_for
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.folders.folder_identity import Identity
from timetier.cluster.model.blocks.link import RECORDS_AT
from timetier.cluster.model.keys import digest_seed, item_key, timeline_digest
from timetier.cluster.model.messages import (
    DELTA,
    NO_BALLOT,
    OK,
    PUT,
    AskSame,
    AskVersions,
    Check,
    Checked,
    Chosen,
    Failure,
    Prepare,
    Same,
    State,
    Value,
    Versions,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from timetier.cluster.model.placement.bucket_set import BucketSet
from timetier.cluster.nodes.replica.query_dispatch import ask
from timetier.cluster.nodes.replica.state.bucket_summaries import BucketSummaries
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.upkeep.moved_cleanup import MovedCleanup
from timetier.cluster.nodes.storage.version_memory import PrivateVersions, SharedVersions, open_version_memory

HORIZON_KEY = item_key(RECORDS_AT, b"horizon/t")


def question(*versions: int, timeline: bytes = ALICE, seed: int = DIGEST_SEED) -> AskSame:
    return AskSame(timeline_digest(timeline, seed) * len(versions), pack_i64(versions))


def is_same(group: ScriptedGroup, number: int, version: int) -> bool:
    """Whether a replica says at once that ALICE is at this version."""
    answer, after = group.replica(number).reads.same(question(version))
    assert after == 0, "what the cache says is durable"
    return not answer.others


def versions_of(group: ScriptedGroup, number: int) -> tuple[int, bool]:
    answer = group.call(number, AskVersions([ALICE]))
    assert isinstance(answer, Versions)
    return unpack_i64(answer.chosen)[0], bool(answer.opens)


def write_entries(group: ScriptedGroup, count: int) -> None:
    group.put_many(FIRST, 1, count)
    group.run(0.1)


# ---------------------------------------------------------------- what is open, behind or not durable


def test_only_the_very_version_is_the_same() -> None:
    group = ScriptedGroup(1)
    write_entries(group, 3)
    for number in range(3):
        answer = group.call(number, question(2, 3, 4, -1, 3, 0))
        assert isinstance(answer, Same)
        assert unpack_u32(answer.others) == [0, 2, 3, 5]
        assert answer.incarnations == [1, 1, 1]


def test_a_timeline_that_was_never_heard_of_is_told_by_key_and_then_by_digest() -> None:
    group = ScriptedGroup(2)
    assert not is_same(group, FIRST, 0)
    assert versions_of(group, FIRST) == (0, False)
    assert is_same(group, FIRST, 0)


def test_a_proof_with_changes_tells_of_an_open_entry() -> None:
    group = ScriptedGroup(3)
    write_entries(group, 1)
    ballot = (1, group.replica(SECOND).core.boot_id)
    open_accept(group, THIRD, ballot, b"a")
    group.replica(THIRD).durable(group.now, group.members[THIRD].engine.sync())
    answer, _ = group.replica(THIRD).reads.same(AskSame(question(1).digests, pack_i64([1]), with_changes=True))
    assert [(one.asked, one.chosen, one.ballot) for one in answer.changes] == [(1, 1, ballot)]


def test_an_open_entry_makes_a_timeline_another_until_it_is_chosen_and_fsynced() -> None:
    group = ScriptedGroup(3)
    write_entries(group, 1)
    boot_id = group.replica(SECOND).core.boot_id
    ballot = (1, boot_id)
    assert is_same(group, THIRD, 1)
    open_accept(group, THIRD, ballot, b"a")
    assert not is_same(group, THIRD, 1)
    group.members[THIRD].sync_at = None  # the disk takes its time
    group.inject(SECOND, THIRD, Chosen(ALICE, 2, ballot))
    group.members[THIRD].sync_at = None
    assert group.chosen(THIRD) == 2
    assert not is_same(group, THIRD, 1)
    assert not is_same(group, THIRD, 2), "it was chosen, but is not on this disk yet"
    group.replica(THIRD).durable(group.now, group.members[THIRD].engine.sync())
    assert is_same(group, THIRD, 2)


def test_a_promise_alone_leaves_the_version_as_it_is_once_it_is_on_disk() -> None:
    group = ScriptedGroup(4)
    write_entries(group, 2)
    group.inject(SECOND, THIRD, Prepare(ALICE, 3, (4, group.replica(SECOND).core.boot_id)))
    group.run(0.1)
    assert is_same(group, THIRD, 2)


def test_what_a_learner_has_copied_as_accepted_is_another_version() -> None:
    group = ScriptedGroup(5)
    write_entries(group, 1)
    core, boot_id = group.replica(THIRD).core, group.replica(SECOND).core.boot_id
    value = Value(boot_id, 0, [rid(9)], bytes((PUT,)), [item_key(9)], [b"x"])
    group.replica(THIRD).acceptor.learn(core.timelines.of(ALICE), (2, boot_id), value)
    group.run(0.1)
    assert not is_same(group, THIRD, 1)


def test_a_state_that_is_installed_counts_when_it_is_on_disk() -> None:
    group = ScriptedGroup(6)
    write_entries(group, 2)
    group.inject(FIRST, THIRD, state_of(12))
    group.members[THIRD].sync_at = None
    assert not is_same(group, THIRD, 2)
    assert not is_same(group, THIRD, 12)
    group.replica(THIRD).durable(group.now, group.members[THIRD].engine.sync())
    assert is_same(group, THIRD, 12)


def test_a_timeline_that_is_repaired_is_another_until_its_state_is_on_disk() -> None:
    group = ScriptedGroup(7)
    write_entries(group, 3)
    replica = group.replica(THIRD)
    replica.catch_up.repair(replica.core.timelines.of(ALICE), FIRST, group.now)
    replica.core.timelines.of(ALICE).asked_until = 0.0
    rows = [item_key(1) + (1).to_bytes(8, "big")]
    state = State(ALICE, 3, NO_BALLOT, (-1, 0, 0), 0, 0, [], b"", b"", rows, [bytes(9) + b"x"])
    group.inject(FIRST, THIRD, state)
    group.members[THIRD].sync_at = None
    assert not is_same(group, THIRD, 3)
    replica.durable(group.now, group.members[THIRD].engine.sync())
    assert is_same(group, THIRD, 3)


def test_what_has_left_memory_is_answered_without_coming_back() -> None:
    group = ScriptedGroup(8, ReplicaSettings(timelines_in_memory=1))
    write_entries(group, 2)
    group.call(THIRD, AskVersions([SYSTEM]))
    group.run(0.1)
    core = group.replica(THIRD).core
    assert not core.timelines.holds(ALICE)
    assert is_same(group, THIRD, 2)
    assert versions_of(group, THIRD) == (2, False)
    assert not core.timelines.holds(ALICE)


def test_what_the_cache_has_lost_to_others_is_there_again_after_it_was_asked_for_by_key() -> None:
    group = ScriptedGroup(15)
    write_entries(group, 2)
    others = [key_of(f"owner-{number}") for number in range(200)]
    for start in range(0, 200, 50):
        group.call(THIRD, AskVersions(others[start : start + 50]))
    core = group.replica(THIRD).core
    assert core.timelines.holds(ALICE)
    assert not is_same(group, THIRD, 2), "its row is full of others"
    assert versions_of(group, THIRD) == (2, False)
    assert is_same(group, THIRD, 2)


def test_a_replica_that_does_not_vote_answers_nothing_and_columns_must_fit() -> None:
    group = ScriptedGroup(9)
    group.replica(FIRST).state = "joining"
    with pytest.raises(Unavailable):
        ask(group.replica(FIRST), group.now, 1, question(1))
    for message in (
        AskSame(bytes(16), b""),
        AskSame(bytes(15), bytes(8)),
        AskSame(bytes(16), bytes(7)),
        AskSame(b"", bytes(8)),
        AskSame(bytes(24), bytes(12)),
    ):
        with pytest.raises(InvalidRequest):
            ask(group.replica(SECOND), group.now, 1, message)
    assert isinstance(group.call(SECOND, AskSame(b"", b"")), Same)


# ---------------------------------------------------------------- boots


def test_the_next_boot_knows_at_once_what_was_clean_and_that_it_was_chosen() -> None:
    """Its disk holds the last entry as accepted only: the note that it was chosen is lost with the process."""
    group = ScriptedGroup(10)
    write_entries(group, 5)
    engine = group.members[THIRD].engine
    group.crash(THIRD)
    for key in [key for key in engine._synced if key.startswith(b"M")]:
        del engine._synced[key]  # as if no meta row had been written since
    engine.crash()
    group.start(THIRD)
    group.run_until(lambda: group.votes(THIRD))
    core = group.replica(THIRD).core
    assert core.versions.cache.warm
    assert not core.timelines.holds(ALICE)
    assert is_same(group, THIRD, 5)
    assert versions_of(group, THIRD) == (5, False)
    assert group.chosen(THIRD) == 5
    group.put_many(FIRST, 6, 8)
    group.run(0.1)
    assert is_same(group, THIRD, 8)


@pytest.mark.parametrize("kept", [0, 10])
def test_an_acceptance_that_was_acknowledged_or_lost_is_never_hidden_by_the_cache(kept: int) -> None:
    group = ScriptedGroup(11)
    write_entries(group, 1)
    group.run(1)  # until it is written down that entry 1 is chosen
    group.members[THIRD].engine.sync()
    ballot = (1, group.replica(SECOND).core.boot_id)
    open_accept(group, THIRD, ballot, b"a")
    group.members[THIRD].engine.crash(keep=kept)
    group.members[THIRD].replica = None
    group.start(THIRD)
    group.run_until(lambda: group.votes(THIRD))
    assert not is_same(group, THIRD, 1)
    assert not is_same(group, THIRD, 2)
    assert versions_of(group, THIRD) == (1, bool(kept))
    assert is_same(group, THIRD, 1) == (not kept)


def test_an_old_folder_finds_nothing_in_the_memory_of_its_later_boot() -> None:
    group = ScriptedGroup(12)
    write_entries(group, 2)
    group.crash(THIRD)
    boot = group.members[THIRD].boot
    for _ in range(2):
        group.start(THIRD)
        group.run_until(lambda: group.votes(THIRD))
        assert group.replica(THIRD).core.versions.cache.warm
        group.crash(THIRD)
    group.members[THIRD].boot = boot
    group.start(THIRD)
    assert group.replica(THIRD).core.versions.cache.warm == 0


# ---------------------------------------------------------------- horizons


def horizon_message(system_version: int, horizon: int) -> Write:
    return link_message(system_version, struct.pack("<q", horizon), HORIZON_KEY)


def horizon_hash_of(group: ScriptedGroup, number: int) -> int:
    answer = group.call(number, question(0))
    assert isinstance(answer, Same)
    check = group.call(number, Check([ALICE], pack_i64([-1]), bytes((DELTA,)), [b""], pack_u32([10])))
    assert isinstance(check, Checked)
    assert check.horizon_hash == answer.horizon_hash
    return answer.horizon_hash


def test_the_horizon_hash_follows_the_horizons_and_not_links_replicas_or_boots() -> None:
    group = ScriptedGroup(13)
    write_entries(group, 1)
    (first,) = {horizon_hash_of(group, number) for number in range(3)}
    assert isinstance(group.call(FIRST, link_message(0)), Written)
    group.run(0.1)
    assert {horizon_hash_of(group, number) for number in range(3)} == {first}
    seen = {first}
    for version, horizon in ((1, 50), (2, 60)):
        written = group.call(FIRST, horizon_message(version, horizon))
        assert isinstance(written, Written) and written.outcomes[0] == OK
        group.run(1.0)
        (horizon_hash,) = {horizon_hash_of(group, number) for number in range(3)}
        assert horizon_hash not in seen and 0 < horizon_hash < 1 << 63
        seen.add(horizon_hash)
    group.crash(THIRD)
    group.start(THIRD)
    group.run_until(lambda: group.votes(THIRD))
    group.run(1.0)
    assert horizon_hash_of(group, THIRD) == horizon_hash


def test_a_replica_that_has_only_accepted_a_horizon_has_a_horizon_hash_of_its_own_also_after_a_start() -> None:
    group = ScriptedGroup(15)
    seen = {horizon_hash_of(group, THIRD)}
    boot_id = group.replica(FIRST).core.boot_id
    value = Value(boot_id, 1, [bytes(16)], bytes((PUT,)), [HORIZON_KEY], [struct.pack("<q", 50)])
    group.replica(THIRD).acceptor.accept(group.replica(THIRD).core.timelines.of(SYSTEM), (1, boot_id), value)
    seen.add(group.replica(THIRD).core.summaries.horizon_hash)
    group.replica(THIRD).core.engine.commit()
    seen.add(
        BucketSummaries(core := group.replica(THIRD).core, core.expiry, core.timelines).horizon_hash
    )  # as after a start
    assert len(seen) == 3


def test_the_horizon_hash_is_shared_again_when_the_bucket_of_an_accepted_horizon_has_left() -> None:
    group = ScriptedGroup(15)
    shared, replica, boot_id = horizon_hash_of(group, THIRD), group.replica(THIRD), group.replica(FIRST).core.boot_id
    value = Value(boot_id, 1, [bytes(16)], bytes((PUT,)), [HORIZON_KEY], [struct.pack("<q", 50)])
    replica.acceptor.accept(replica.core.timelines.of(SYSTEM), (1, boot_id), value)
    assert replica.core.summaries.horizon_hash != shared
    replica.core.owned = BucketSet.of((), replica.core.buckets)
    cleanup = MovedCleanup(replica.core)
    cleanup.update({BUCKET})
    while cleanup.delete():
        pass
    assert replica.core.summaries.horizon_hash == shared


def test_a_check_loads_no_system_timeline_of_a_bucket_without_links() -> None:
    group = ScriptedGroup(16)
    write_entries(group, 1)
    horizon_hash_of(group, THIRD)
    assert not group.replica(THIRD).core.timelines.holds(SYSTEM)


def test_the_horizon_hash_changes_when_a_state_of_links_is_installed() -> None:
    group = ScriptedGroup(14)
    horizon_hash = horizon_hash_of(group, THIRD)
    rows = [HORIZON_KEY + (7).to_bytes(8, "big")]
    state = State(SYSTEM, 7, NO_BALLOT, (-1, 0, 0), 0, 0, [], b"", b"", rows, [bytes(9) + struct.pack("<q", 5)])
    group.inject(FIRST, THIRD, state)
    group.run(0.1)
    assert group.chosen(THIRD, SYSTEM) == 7
    assert horizon_hash_of(group, THIRD) != horizon_hash
    assert group.replica(THIRD).links.of_table(BUCKET, b"t").horizon == 5


# ---------------------------------------------------------------- real nodes


class SharedCluster(StorageCluster):
    """Storage nodes whose version caches lie in files that stand for shared memory."""

    def memory_of(self, identity: Identity) -> SharedVersions:
        shared = self.folder / "shared"
        shared.mkdir(exist_ok=True)
        home = open_version_memory(shared, identity, 1 << 20)
        assert isinstance(home, SharedVersions)
        return home

    async def kill(self, number: int) -> None:
        """As if the process was killed: its files stay as they are."""
        service = self.services[number]
        home, service._versions = service._versions, PrivateVersions(1 << 20)
        await self.stop(number)
        assert isinstance(home, SharedVersions)
        fcntl.flock(home._file, fcntl.LOCK_UN)  # else it is held for as long as anything refers to the memory
        os.close(home._file)


def knows(cluster: StorageCluster, number: int, version: int) -> bool:
    replica = cluster.services[number]._life_cycle.replica
    return replica is not None and replica.core.versions.look_up([ALICE]) == [version]


async def others_of(cluster: StorageCluster, number: int, version: int) -> list[int]:
    message = question(version, seed=digest_seed(cluster.topology.secret))
    answer = await cluster.client.call(f"storage-0-{number}", message, 5.0)
    assert isinstance(answer, Same), answer
    return unpack_u32(answer.others)


@pytest.mark.long
def test_a_node_whose_cache_fails_in_the_middle_of_a_move_begins_another_boot_without_that_row(tmp_path: Path) -> None:
    async def run() -> None:
        async with SharedCluster(tmp_path) as cluster:
            item = (item_key(1), b"x")
            assert await cluster.put(FIRST, ALICE, rid(1), [item]) == (OK, 1)
            await wait_for(lambda: knows(cluster, FIRST, 1), "the version to be clean")
            service = cluster.services[FIRST]
            broken = service._life_cycle.replica
            assert broken is not None
            cache = broken.core.versions.cache
            row = cache._row_of(struct.unpack_from("<Q", broken.core.versions.digest(ALICE))[0])

            def fail(_: bytes, __: bytes) -> list[int]:
                cache._sequence[row] += np.uint64(1)
                raise MemoryError

            broken.core.versions.cache = mock.Mock(wraps=cache, differing=fail)  # a compiled one can't be patched
            message = question(1, seed=digest_seed(cluster.topology.secret))
            assert isinstance(await cluster.client.call(service.name, message, 5.0), Failure)
            await wait_for(lambda: service._life_cycle.replica not in (None, broken), "the next life")
            await cluster.ready()
            assert not knows(cluster, FIRST, 1)
            assert service.status()["versions"]["warm"] < cache.entries

    virtual_time.run(run())


def test_a_node_is_warm_after_it_was_killed_and_empty_after_it_was_wiped(tmp_path: Path) -> None:
    async def run() -> None:
        async with SharedCluster(tmp_path) as cluster:
            for entry in range(1, 4):
                item = (item_key(entry), b"x")
                assert await cluster.put(FIRST, ALICE, rid(entry), [item], seen=entry - 1) == (OK, entry)
            await wait_for(lambda: knows(cluster, FIRST, 3), "the version to be clean")
            assert await others_of(cluster, FIRST, 3) == []
            assert await others_of(cluster, FIRST, 2) == [0]
            await cluster.kill(FIRST)
            await cluster.start(FIRST)
            await cluster.ready()
            status = cluster.services[FIRST].status()["versions"]
            assert status["warm"] == status["entries"] > 0
            assert await others_of(cluster, FIRST, 3) == []
            assert cluster.services[FIRST].status()["versions"]["hit_rate"] == 1.0
            await cluster.kill(FIRST)
            shutil.rmtree(tmp_path / f"storage-0-{FIRST}")
            service = await cluster.start(FIRST, may_format=False, may_learn=True)
            await wait_for(lambda: service.status()["state"] == "voting", "the wiped replica to vote again")
            assert service.status()["versions"]["warm"] == 0
            assert await others_of(cluster, FIRST, 2) == [0]
        assert list((tmp_path / "shared").iterdir()) == [], "nodes that stop in order leave nothing behind"

    virtual_time.run(run())
