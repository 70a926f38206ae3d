"""A timeline of parts is copied, compared and removed in short steps. All sizes are a hundredth of the real ones."""

from dataclasses import replace
from typing import Any

import pytest
from fakes.memory_engine import MemoryEngine
from groups import replica_group
from groups.replica_group import write_message
from groups.scripted_group import ALICE, FIRST, SECOND, THIRD, ScriptedGroup, rid
from timetier.cluster.model.keys import MAX_TIMESTAMP, bucket_of, parts_timeline
from timetier.cluster.model.messages import DELETE, OK, WIPE, AskDigests, Fetch, Scan, State, pack_i64, unpack_i64
from timetier.cluster.nodes.replica.paxos.incoming import MAX_SILENCE
from timetier.cluster.nodes.replica.query_dispatch import slices
from timetier.cluster.nodes.replica.state.held_tails import TRANSFER_TAILS
from timetier.cluster.nodes.replica.state.rows import prefix_end, rows_prefix
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

PARTS = parts_timeline(ALICE)
PART = 10_000
COUNT = 120
SHORT = 30 * PART  # of a step, read and written
SETTINGS = ReplicaSettings(
    log_keep_entries=4, request_id_entries=2, log_keep_bytes=8 * PART, transfer_bytes=PART, slice_bytes=PART
)


class MeteredEngine(MemoryEngine):
    """Counts the bytes that are scanned or put."""

    nbytes = 0

    def put(self, key, value):
        self.nbytes += len(value)
        super().put(key, value)

    def scan(self, low, high, *, reverse=False):
        return map(self._counted, super().scan(low, high, reverse=reverse))

    def _counted(self, row):
        self.nbytes += len(row[1])
        return row


@pytest.fixture(autouse=True)
def metered(monkeypatch):
    monkeypatch.setattr(replica_group, "MemoryEngine", MeteredEngine)


class UploadingGroup(ScriptedGroup):
    """Each of its steps has to be short. While `is_uploading`, one part follows the other."""

    members: list[Any]  # with metered engines

    def __init__(self, settings=SETTINGS, seed=1):
        self.is_uploading, self._upload = False, 0
        super().__init__(seed, settings)

    def step(self, end=0.0):
        for member in self.members:
            member.engine.nbytes = 0
        if self.is_uploading and (not self._upload or self._upload in self.answers):
            self._upload = self.send(FIRST, self._request([self.chosen(FIRST, PARTS)]))
        super().step(end)
        assert max(member.engine.nbytes for member in self.members) < SHORT

    def _request(self, timestamps, kind=None):
        items = [(at, b"", b"" if kind else (b"part %d " % at).ljust(PART)) for at in timestamps]
        kinds = kind and bytes((kind,)) * len(items)
        message = write_message(PARTS, rid(self.tokens + 1), items, seen=self.chosen(FIRST, PARTS), kinds=kinds)
        message.keys = [b""] if kind == WIPE else message.keys
        return message

    def change(self, timestamps, kind=None):
        answer: Any = self.call(FIRST, self._request(timestamps, kind))
        assert answer.outcomes[0] == OK

    def upload(self, count):
        for _ in range(count):
            self.change([self.chosen(FIRST, PARTS)])

    def fetch(self, peer=FIRST):
        self.cut = set()
        self.replica(THIRD).note_behind(self.now, peer, PARTS, self.chosen(peer, PARTS))
        self.pump(THIRD)

    def counted(self, number, name):
        return self.replica(number).core.counters.totals.get(name, 0)

    def rows(self, number):
        return list(self.replica(number).core.engine.scan(rows_prefix(PARTS), prefix_end(rows_prefix(PARTS))))

    def staged(self):
        return len(list(self.members[THIRD].engine.scan(b"S", b"T")))

    def check_equal(self):
        self.is_uploading = False
        self.run(3.0)
        assert self.rows(THIRD) == self.rows(FIRST) and not self.staged()


def with_one_behind(count=COUNT, **options):
    group = UploadingGroup(**options)
    group.upload(count // 2)
    group.run(0.1)
    group.cut_off(THIRD)
    group.upload(count // 2)
    group.run(0.1)
    return group


@pytest.mark.parametrize("is_repaired", [False, True])
@pytest.mark.medium
def test_a_transfer_ends_while_uploads_go_on(is_repaired):
    group = UploadingGroup() if is_repaired else with_one_behind()
    if is_repaired:
        group.upload(COUNT)
        group.members[THIRD].engine.delete(group.rows(THIRD)[7][0])
        group.replica(THIRD).catch_up.repair(group.replica(THIRD).core.timelines.of(PARTS), FIRST, group.now)
    group.upload(0 if is_repaired else COUNT)
    began = group.chosen(FIRST, PARTS)
    group.fetch()
    group.is_uploading = True
    group.run_until(lambda: group.counted(THIRD, "states_installed"), 3.0)
    assert group.chosen(FIRST, PARTS) - began > TRANSFER_TAILS * SETTINGS.log_keep_entries
    group.run_until(lambda: group.chosen(THIRD, PARTS) == group.chosen(FIRST, PARTS), 3.0)
    group.check_equal()
    assert group.counted(THIRD, "states_installed") == 1
    group.upload(COUNT)
    assert group.chosen(FIRST, PARTS) - group.replica(FIRST).core.timelines.of(PARTS).floor < 10


def test_lost_and_doubled_messages_and_other_peers_do_not_restart_a_transfer():
    group = with_one_behind()
    group.fetch()
    group.run_until(lambda: group.staged() > 10)
    group.inject(THIRD, SECOND, Fetch(PARTS, 1))
    group.loss = group.double = 0.03
    group.run_until(lambda: group.counted(THIRD, "states_installed"), 120.0)
    assert group.now > 2.0 and group.counted(THIRD, "catch_up_bytes") < (COUNT + 5) * PART
    group.check_equal()


def test_another_peer_takes_over_from_a_sender_that_has_failed():
    group = with_one_behind()
    group.fetch(SECOND)
    group.run_until(lambda: group.staged() > 10)
    group.crash(SECOND)
    group.run(2.0)
    group.fetch(FIRST)
    group.check_equal()


@pytest.mark.parametrize("steps", range(4, 100, 6))
@pytest.mark.medium
def test_a_crash_leaves_the_old_rows_or_the_new_ones(steps):
    group = with_one_behind(20, seed=steps)
    states = {10: group.rows(THIRD), 20: group.rows(FIRST)}
    group.run(1.0)
    group.members[THIRD].engine.sync()
    group.fetch()
    for _ in range(steps):
        group.step()
    group.crash(THIRD)
    group.start(THIRD)
    assert group.rows(THIRD) == states[group.chosen(THIRD, PARTS)]
    group.run_until(lambda: group.votes(THIRD))
    group.fetch()
    group.check_equal()


def test_a_purge_waits_until_the_rows_of_a_stalled_transfer_are_gone():
    group = with_one_behind(20, settings=replace(SETTINGS, fetch_timeout_s=0.1))
    group.fetch()
    group.run_until(lambda: group.staged() > 10)
    group.holds = lambda _source, _target, message: isinstance(message, State)
    replica = group.replica(THIRD)
    ticket = replica.begin_purge()
    while not replica.has_purged(ticket):
        assert group.now < MAX_SILENCE
        replica.run_maintenance(group.now)
        group.pump(THIRD)
        group.run(0.05)
    assert not group.staged() and group.chosen(THIRD, PARTS) == 10


def test_a_replica_that_has_missed_one_value_gets_only_that():
    group = with_one_behind(settings=replace(SETTINGS, log_keep_entries=256))
    group.fetch()
    group.check_equal()
    assert not group.counted(THIRD, "states_installed")


@pytest.mark.parametrize("kind", [DELETE, WIPE])
def test_many_parts_are_removed_in_short_steps(kind):
    group = with_one_behind()
    group.change(range(COUNT if kind == DELETE else 1), kind)
    for _ in range(COUNT // 2):
        group.change([0], DELETE)
    group.run(1.0)
    assert sum(len(row) for _, row in group.rows(FIRST)) < PART
    group.fetch()
    group.run(1.0)
    assert sum(len(row) for _, row in group.members[THIRD].engine.scan(b"R", b"T")) < PART


@pytest.mark.parametrize(
    "query",
    [AskDigests(0, b"", [PARTS], pack_i64([COUNT])), Scan(bucket_of(PARTS), b"t+", MAX_TIMESTAMP, 0, b"", PART)],
    ids=["digest", "scan"],
)
def test_a_long_answer_has_short_slices_while_uploads_go_on(query):
    group = UploadingGroup()
    group.upload(COUNT)
    engine, answer = group.members[FIRST].engine, slices(group.replica(FIRST), query)
    with pytest.raises(StopIteration) as stop:
        while True:
            engine.nbytes = 0
            next(answer)
            assert engine.nbytes < SHORT
            group.change([-group.tokens])
    assert engine.nbytes < SHORT
    assert isinstance(query, Scan) or unpack_i64(stop.value.value[0].versions) == [COUNT]
