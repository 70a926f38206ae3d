"""Common requests become entries in one loop, with the same answers and rows as on the general path."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

import pytest
from groups.replica_group import key_of
from groups.scripted_group import SYSTEM, ScriptedGroup, rid
from timetier.cluster.api.client.arguments import put_requests
from timetier.cluster.api.client.types import Put
from timetier.cluster.errors import Rejected
from timetier.cluster.model.keys import MAX_BATCH_ITEMS, item_key, priority
from timetier.cluster.model.messages import (
    DELETE,
    INVALID,
    OK,
    PUT,
    STALE,
    WIPE,
    Ballot,
    Message,
    Write,
    Written,
    pack_i64,
    pack_u32,
    unpack_i64,
)
from timetier.cluster.nodes.replica.paxos.acceptor import Acceptor
from timetier.cluster.nodes.replica.paxos.intake import Intake
from timetier.cluster.nodes.replica.state import loops
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings
from timetier.cluster.nodes.replica.state.timeline import Timeline

KINDS = [(PUT, b"x"), (DELETE, b""), (WIPE, b"")]
IDS = [b"", b"", b"", b"id", b"\x00" * 20, b"i" * 250]


def by_themselves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have every request, acceptance and chosen entry go the way of single ones."""

    def requests(_: Intake, columns: Any, job: object, now: float) -> Iterable[int]:
        return range(len(columns.seen))

    def acceptances(timelines: list[Timeline | None], *_: object) -> Any:
        return [], [], list(range(len(timelines)))

    def chosen(_: Acceptor, timelines: list[Timeline | None], entries: list[int], ballot: Ballot) -> list[int]:
        return list(range(len(entries)))

    monkeypatch.setattr(Intake, "_propose_fast_path", requests)
    monkeypatch.setattr(loops, "admit_all", acceptances)
    monkeypatch.setattr(Acceptor, "choose_all", chosen)


class Client:
    """Sends batches of random requests to the replica of first priority. `reached`: versions that it has seen."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        keys = (key_of(f"owner-{number}") for number in range(100_000))
        self.timelines = [key for _, key in zip(range(60), (k for k in keys if priority(k, 3)[0] == 0), strict=False)]
        self.reached = dict.fromkeys(self.timelines, 0)
        self.sent = 0
        self.used: dict[bytes, list[bytes]] = {key: [] for key in self.timelines}  # request ids

    def batch(self) -> Write:
        write = Write(1, [], [], b"", b"", b"", b"", [], [], 2000)
        seen, conditions, counts = [], [], []
        kinds = bytearray()
        for timeline in self.rng.sample(self.timelines, 40):  # of one timeline in one call there would be no order
            reached = self.reached[timeline]
            self.sent += 1
            request_id = rid(self.sent)
            if self.used[timeline] and self.rng.random() < 0.1:
                request_id = self.rng.choice(self.used[timeline])  # a retry
            self.used[timeline].append(request_id)
            write.timelines.append(timeline)
            write.request_ids.append(request_id if self.rng.random() < 0.98 else b"short")
            seen.append(max(0, reached - self.rng.choice([0, 0, 0, 0, 1, 12])))
            conditions.append(self.rng.choice([-1, -1, -1, reached, max(0, reached - 1)]))
            counts.append(self.rng.choice([1, 1, 1, 1, 2, 4, 5]))
            for _ in range(counts[-1]):
                kind, value = self.rng.choices(KINDS, [10, 2, 1])[0]
                item = b"" if kind == WIPE else item_key(self.rng.randrange(30), self.rng.choice(IDS))
                kinds.append(kind)
                write.keys.append(item if self.rng.random() < 0.98 else b"no item key")
                write.values.append(value * self.rng.randrange(100))
        write.seen, write.if_version, write.counts = pack_i64(seen), pack_i64(conditions), pack_u32(counts)
        write.kinds = bytes(kinds)
        write.by_item = bytes(count == 2 and self.rng.random() < 0.2 for count in counts)  # which is invalid
        return write

    def take(self, write: Write, answer: Message) -> None:
        assert isinstance(answer, Written)
        for timeline, version in zip(write.timelines, unpack_i64(answer.versions), strict=True):
            self.reached[timeline] = max(self.reached[timeline], version)


def outcome(seed: int) -> tuple[list[Written], list[dict[bytes, bytes]]]:
    """Answers to a client's batches, and the rows that each replica has afterwards."""
    group = ScriptedGroup(seed, settings=ReplicaSettings(request_id_entries=8, log_keep_entries=8, entry_items=4))
    client = Client(seed)
    answers = []
    for _ in range(40):
        write = client.batch()
        answer = group.call(0, write)
        client.take(write, answer)
        assert isinstance(answer, Written)
        answers.append(answer)
    group.run(2)
    rows = []
    for member in group.members:
        member.engine.commit()
        rows.append({name: row for name, row in member.engine._rows.items() if name[:1] in b"LRMC"})
    return answers, rows


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_answers_and_rows_are_those_that_each_request_would_have_by_itself(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, rows = outcome(seed)
    assert {OK, INVALID, STALE} <= {one for answer in answers for one in answer.outcomes}
    with monkeypatch.context() as patched:
        by_themselves(patched)
        assert outcome(seed) == (answers, rows)
    assert len(rows[0]) > 500


@pytest.mark.parametrize("has_new_option", [False, True])
def test_all_requests_of_a_healthy_batch_go_the_usual_way_unless_it_has_a_new_option(
    monkeypatch: pytest.MonkeyPatch, has_new_option: bool
) -> None:
    if has_new_option:  # a field that every message sets stands in for one that the fast path does not know
        monkeypatch.setattr("timetier.cluster.nodes.replica.paxos.intake._OTHER_OPTIONS", ["timeout_ms"])
    group = ScriptedGroup(5)
    client = Client(5)
    others: list[int] = []
    usual = Intake._propose_fast_path

    def watched(intake: Intake, columns: Any, job: Any, now: float) -> Any:
        rest = usual(intake, columns, job, now)
        others.append(len(rest))
        return rest

    monkeypatch.setattr(Intake, "_propose_fast_path", watched)
    count = len(client.timelines)
    for entry in range(1, 4):
        ids = [rid(entry * 1_000 + at) for at in range(count)]
        columns = pack_i64([entry - 1] * count), pack_i64([-1] * count), pack_u32([entry] * count)
        keys, values = [item_key(at) for at in range(entry)] * count, [b"v"] * entry * count
        answer = group.call(0, Write(1, client.timelines, ids, *columns, bytes(len(keys)), keys, values, 2000))
        assert isinstance(answer, Written)
        assert set(answer.outcomes) == {OK}
    assert others == [count if has_new_option else 0] * 3


def test_an_accepted_entry_is_told_in_full_while_it_is_open() -> None:
    """A promise, a replacement and a reader need all of it."""
    group = ScriptedGroup(3)
    timelines = Client(3).timelines[:5]
    count = len(timelines)
    for entry in (1, 2):
        columns = pack_i64([entry - 1] * count), pack_i64([-1] * count), pack_u32([1] * count)
        ids = [rid(entry * 100 + at) for at in range(count)]
        message = Write(1, timelines, ids, *columns, bytes(count), [item_key(7)] * count, [b"v"] * count, 2000)
        holds = entry == 2
        group.holds = lambda _s, _t, _m, holds=holds: holds  # type: ignore[misc]
        group.replica(0).write(group.now, entry, message)
        group.pump(0)
        group.run(0.05)
    core = group.replica(0).core
    for at, key in enumerate(timelines):
        timeline = core.timelines.of(key)
        assert timeline.record is not None
        assert (timeline.record.ballot, timeline.record.origin) == ((0, core.boot_id), core.boot_id)
        assert timeline.record.vote
        assert (timeline.record.request_ids, timeline.record.keys) == ([rid(200 + at)], [item_key(7)])
        value = group.replica(0).acceptor.accepted_value(timeline)
        assert value is not None
        assert (value.kinds, value.values, value.origin) == (bytes((PUT,)), [b"v"], core.boot_id)


def test_a_system_timeline_never_goes_the_usual_way() -> None:
    """What its entries say is judged when they come, and has chores when they are chosen."""
    group = ScriptedGroup(4)
    columns = pack_i64([0]), pack_i64([-1]), pack_u32([1])
    first = priority(SYSTEM, 3)[0]
    for number in range(2):
        write = Write(1, [SYSTEM], [rid(number)], *columns, bytes((PUT,)), [item_key(1)], [b"no link"], 2000)
        answer = group.call(first, write)
        assert isinstance(answer, Written)
        assert answer.outcomes == bytes((INVALID,))


# ---------------------------------------------------------------- the client's arguments


def plain(count: int) -> list[Any]:
    return [(f"owner-{number}", number - 5, b"v" * number) for number in range(count)]


@pytest.mark.parametrize(
    "items",
    [
        plain(50),
        [Put(*item) for item in plain(50)],
        [Put(owner, timestamp, value, "") for owner, timestamp, value in plain(3)],
        [Put(owner, timestamp, value, "name") for owner, timestamp, value in plain(3)],
        [*plain(3), Put("owner-1", 9, b"x")],
        [*plain(3), ("owner-2", -3, b"later wins")],
        [("owner", 1, b"a"), (b"owner", 2, b"b")],
    ],
)
def test_arguments_give_the_same_requests_in_columns_and_one_by_one(items: list[Any]) -> None:
    requests, places, *_ = put_requests(b"t", 16, items)
    single = [put_requests(b"t", 16, [item, item]).requests[0] for item in items]  # one by one, as it comes twice
    together: dict[bytes, dict[bytes, bytes]] = {}
    for request in single:
        together.setdefault(request.timeline, {})[request.keys[0]] = request.values[0]
    assert [request.timeline for request in requests] == list(together)
    assert [requests[place].timeline for place in places] == [request.timeline for request in single]
    for request in requests:
        assert dict(zip(request.keys, request.values, strict=True)) == together[request.timeline]
        assert request.kinds == bytes((PUT,)) * len(request.keys)
        assert request.size_bytes >= len(request.timeline) + sum(map(len, request.keys + request.values))


@pytest.mark.parametrize(
    "wrong",
    [
        ("owner", 1 << 63, b"v"),
        ("owner", True, b"v"),
        ("owner", 1, "v"),
        ("", 1, b"v"),
        ("owner", 1, bytes(65 << 20)),
        7,
    ],
)
def test_a_wrong_item_among_plain_ones_is_named_by_its_position(wrong: Any) -> None:
    with pytest.raises(Rejected, match="item 3"):
        put_requests(b"t", 16, [*plain(3), wrong, *plain(2)])


def test_items_without_an_end_are_refused() -> None:
    def endless() -> Iterable[Any]:
        number = 0
        while True:
            number += 1
            yield f"owner-{number}", number, b"v"

    with pytest.raises(Rejected, match=f"more than {MAX_BATCH_ITEMS}"):
        put_requests(b"t", 16, endless())
