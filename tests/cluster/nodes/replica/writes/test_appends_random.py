"""Random schedules with appends: loss, doubling, cuts, pauses and crashes, and retries at any replica.

Whatever happens, an appended item exists once, under the key that every answer names; it replaces nothing; and those
with the time of the store are in the order of their entries.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field

import pytest
from groups.append_requests import MICROSECONDS, SECONDS, appending, merged
from groups.replica_group import ReplicaGroup, key_of, write_message
from timetier.cluster.model.keys import item_key, timestamp_floor
from timetier.cluster.model.messages import (
    DELTA,
    OK,
    PUT,
    Check,
    Checked,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.model.timelines.appends import append_id
from timetier.cluster.nodes.replica.paxos.member import VOTING
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.writes.appends import UNIT_BYTES

OWNERS = [key_of(f"owner{n}") for n in range(2)]


@dataclass
class Request:
    """`version`, `keys`: of the first answer with success."""

    message: Write
    version: int = 0
    keys: list[bytes] = field(default_factory=list)


class Clients:
    """Sends appends and puts to a group. `seen`: greatest version that an answer had, by timeline."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        window = rng.choice([4, 16, 128])
        settings = ReplicaSettings(
            request_id_entries=window,
            log_keep_entries=window,
            log_keep_bytes=rng.choice([500, 8 << 20]),
            timelines_in_memory=1,
            transfer_bytes=200,
        )
        self.group = ReplicaGroup(seed, settings=settings)
        self.group.loss, self.group.double = rng.choice([0.0, 0.05, 0.2]), rng.choice([0.0, 0.1])
        self.requests: list[Request] = []
        self.open: list[tuple[int, list[Request]]] = []
        self.seen = dict.fromkeys(OWNERS, 0)
        self.puts: set[tuple[bytes, bytes]] = set()  # timelines and keys
        self.written: dict[tuple[bytes, bytes], bytes] = {}  # the same with the values of those that were acknowledged

    def append(self) -> Request:
        """Return a request that appends one to three items."""
        rng, number, timeline = self.rng, len(self.requests), self.rng.choice(OWNERS)
        values = [b"%d.%d" % (number, place) for place in range(rng.choice([1, 1, 1, 2, 3]))]
        explicit = timestamp_floor(rng.randrange(4))
        times = [rng.choice([SECONDS, MICROSECONDS, MICROSECONDS, explicit]) for _ in values]
        seen = self.seen[timeline]
        condition = seen if rng.random() < 0.2 else -1
        name = number.to_bytes(16, "big")
        return Request(appending(name, *values, timeline=timeline, times=times, seen=seen, if_version=condition))

    def put(self) -> Request:
        """Return a request that writes an item where nothing was put before, with an id that an append may want."""
        rng, number, timeline = self.rng, len(self.requests), self.rng.choice(OWNERS)
        while True:
            ids = b"", "é".encode(), append_id(self.seen[timeline] + rng.randrange(1, 9)), b"%d" % number
            moment = rng.choice([rng.randrange(4), int(self.group.now) + 1, 10**9])
            place = moment, rng.choice(ids)
            if (timeline, item_key(*place)) not in self.puts:
                break
        value = b"put %d" % number
        self.puts.add((timeline, item_key(*place)))
        name = number.to_bytes(16, "big")
        return Request(write_message(timeline, name, [(*place, value)], seen=self.seen[timeline]))

    def send(self, requests: list[Request]) -> None:
        replica = self.rng.randrange(3)
        if self.group.votes(replica):
            message = merged(*[request.message for request in requests])
            message.timeout_ms = self.rng.choice([20, 2_000])
            self.open.append((self.group.send(replica, message), requests))

    def step(self) -> None:
        rng, group = self.rng, self.group
        act = rng.random()
        if act < 0.5:
            fresh = []
            for _ in range(rng.choice([1, 1, 2, 5])):
                fresh.append(self.put() if rng.random() < 0.2 else self.append())
                self.requests.append(fresh[-1])
            self.send(fresh)
        elif act < 0.7 and self.requests:
            self.send(list({id(one): one for one in rng.choices(self.requests[-30:], k=rng.choice([1, 2]))}.values()))
        elif act < 0.78:
            self.fault(rng.randrange(3))
        elif act < 0.82:
            group.cut.add(frozenset(rng.sample(range(3), 2)))
        elif act < 0.9:
            group.cut.clear()
        group.run(rng.choice([0.001, 0.003, 0.02, 0.3]))
        self.collect()

    def fault(self, victim: int) -> None:
        group = self.group
        if group.members[victim].replica is None:
            group.start(victim)
        elif victim in group.paused:
            group.resume(victim)
        elif self.rng.random() < 0.4:
            group.pause(victim)
        else:
            group.crash(victim)

    def collect(self) -> None:
        """Check the answers that have come."""
        for one in list(self.open):
            token, requests = one
            answer = self.group.answers.pop(token, None)
            if answer is None:
                continue
            self.open.remove(one)
            assert isinstance(answer, Written)
            versions = unpack_i64(answer.versions)
            for place, (request, outcome) in enumerate(zip(requests, answer.outcomes, strict=True)):
                if outcome == OK:
                    self.applied(request, versions[place], answer.appended[place] if answer.appended else [])

    def applied(self, request: Request, version: int, keys: list[bytes]) -> None:
        timeline, times = request.message.timelines[0], request.message.keys
        self.seen[timeline] = max(self.seen[timeline], version)
        if request.message.kinds[0] == PUT:
            self.written[timeline, request.message.keys[0]] = request.message.values[0]
            return
        assert len(keys) == len(times)
        assert request.version in (0, version)
        known = request.keys or keys
        for place, (first, again) in enumerate(zip(known, keys, strict=True)):
            if again and first:
                assert first == again
            else:  # a row that a put has replaced
                assert (timeline, first or again) in self.puts or not (first or again)
            if len(times[place]) > UNIT_BYTES and again:
                assert again.startswith(times[place])
        request.version, request.keys = version, [one or other for one, other in zip(known, keys, strict=True)]

    def finish(self) -> None:
        """Faults stop, and every request without an answer is sent again."""
        group = self.group
        group.loss = group.double = 0.0
        group.cut.clear()
        for number, member in enumerate(group.members):
            if member.replica is None:
                group.start(number)
            elif number in group.paused:
                group.resume(number)
        group.run_until(lambda: all(m.replica and m.replica.state == VOTING for m in group.members))
        group.run(3)
        self.collect()
        self.open.clear()  # what is left went to boots that have ended
        for request in self.requests:
            if not request.keys:
                self.send([request])
                group.run(0.01)
        group.run(3)
        self.collect()
        assert not self.open

    def content(self, timeline: bytes) -> dict[bytes, bytes]:
        """Return the items of a timeline, after its open entry is settled."""
        self.group.put(0, timeline, b"l" * 15 + timeline[-1:], [(-1, b"", b"last")], seen=self.group.version(timeline))
        message = Check([timeline], pack_i64([-1]), bytes((DELTA,)), [b""], pack_u32([10_000]))
        answer = self.group.call(0, message)
        assert isinstance(answer, Checked)
        return {k: v for kind, k, v in zip(answer.kinds, answer.keys, answer.values, strict=True) if kind == PUT}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_appended_items_exist_once_under_the_key_that_was_answered(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("appends", "items_ahead"):  # two units, and far items
        monkeypatch.setattr(f"timetier.cluster.nodes.replica.writes.{module}.MOST_AHEAD_US", 10**16)
    clients = Clients(seed)
    for _ in range(150):
        clients.step()
    clients.finish()
    known = [request for request in clients.requests if request.keys]
    assert known
    for timeline in OWNERS:
        content = clients.content(timeline)
        assert max(Counter(content.values()).values()) == 1
        for key, value in content.items():
            assert clients.written.get((timeline, key), value) == value, "an append has replaced what was put"
        behind = []
        for request in known:
            if request.message.timelines[0] != timeline:
                continue
            for time, key, value in zip(request.message.keys, request.keys, request.message.values, strict=True):
                assert content.get(key) == value or (timeline, key) in clients.puts or not key
                if time == MICROSECONDS and key:
                    behind.append((request.version, key))
        assert [key for _, key in sorted(behind)] == sorted(key for _, key in behind)
