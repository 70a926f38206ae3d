"""Random schedules of writes, crashes and moves between two groups, much denser than a run of the simulation."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from timetier.cluster.errors import TimeTierError
from timetier.cluster.model.messages import OK, Arrived, AskArrived, AskSame, Same, Written, pack_i64, unpack_i64
from timetier.cluster.nodes.replica.state.timeline import Timeline

from groups.rebalancing_groups import MOVING, RebalancingGroups, Where, moving_key
from groups.replica_group import write_message

KEY = moving_key()
OnChosen = Callable[[Timeline, int, list[bytes]], None]
STEPS = 60


class Schedule:
    """One schedule. Raises AssertionError when a guarantee is violated."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.moves = RebalancingGroups(seed)
        self.chosen: dict[int, list[bytes]] = {}  # request ids by entry
        self.acked: dict[bytes, int] = {}
        self.pending: dict[tuple[int, int], bytes] = {}  # group and token -> request id
        self.requests = 0
        self.watched: set[int] = set()
        self._watch()

    def run(self) -> None:
        actions = [self.write] * 8 + [self.retry] * 2 + [self.step] * 5 + [self.copy] * 6
        actions += [
            self.strand,
            self.strand,
            self.strand,
            self.crash,
            self.crash,
            self.cut,
            self.cut,
            self.leave,
            self.rest,
            self.read,
            self.read,
        ]
        for _ in range(STEPS):
            self.random.choice(actions)()
            self._answers()
        self.end()

    # ---- what happens

    def write(self, request_id: bytes = b"") -> None:
        """Send a write to any replica that serves the timeline, and go on before it is answered."""
        group, number = self._place()
        if not request_id:
            self.requests += 1
            request_id = b"%016d" % self.requests
        seen = max([0, *self.acked.values()])
        message = write_message(KEY, request_id, [(self.requests, b"", request_id)], seen=seen, timeout_ms=300)
        token = self.moves.groups[group].send(number, message)
        if token > 0:
            self.pending[group, token] = request_id
        self._run(self.random.choice([0.0, 0.002, 0.02]))

    def retry(self) -> None:
        """Send a request again, wherever it was sent before."""
        open_ones = sorted(set(self.pending.values()) - self.acked.keys())
        if open_ones:
            self.write(self.random.choice(open_ones))

    def strand(self) -> None:
        """Cut off the only replica that knows that an entry was chosen."""
        group, number = self._place()
        side = self.moves.groups[group]
        self.requests += 1
        request_id = b"%016d" % self.requests
        message = write_message(KEY, request_id, [(self.requests, b"", b"")], seen=max([0, *self.acked.values()]))
        token = side.send(number, message)
        self.pending[group, token] = request_id
        for _ in range(20):
            if any(request_id in ids for ids in self.chosen.values()):
                break
            side.run(0.001)
        side.cut |= {frozenset((number, other)) for other in range(3) if other != number}
        self.moves.away = {(group, number)}

    def step(self) -> None:
        """Take the next step of the move, if a majority of each group knows the last one."""
        moves, rebalancing = self.moves, self.moves.rebalancing
        for place in self._reachable():
            if self.random.random() < 0.7:
                moves.apply(place)
        known = [sum(self._version((g, n)) >= rebalancing.version for n in range(3)) for g in range(2)]
        if min(known) < 2:
            return
        target = 0 if rebalancing.back else 1
        if rebalancing.sealed:
            if sum(self._is_ready((target, number)) for number in range(3)) >= 2:
                self._next(sealed=False, batch=0, moved=0 if rebalancing.back else len(MOVING))
        elif rebalancing.moved != (0 if rebalancing.back else len(MOVING)):
            for place in self._reachable():
                if self.random.random() < 0.5:
                    moves.prepare(place)
            self._run(self.random.choice([0.0, 0.01]))
            self._next(sealed=True, batch=len(MOVING))
        else:
            turns = (*rebalancing.turns, (rebalancing.version + 1, rebalancing.moved))
            self._next(back=not rebalancing.back, turns=turns)

    def _next(self, **changes: object) -> None:
        away, self.moves.away = self.moves.away, {(g, n) for g in range(2) for n in range(3)}
        self.moves.next(**changes)
        self.moves.away = away

    def copy(self) -> None:
        """Have a replica copy the buckets that it lacks."""
        place = self.random.choice(self._reachable() or [(0, 0)])
        group = self.moves.groups[place[0]]
        handover = self.moves.replica(place).handover if group.votes(place[1]) else None
        wants = handover is not None and handover.wanted()
        if handover is not None and wants and (handover.is_sealed or not handover.share.coming):
            try:
                self.moves.copy(place)
            except TimeTierError:
                self._run(0.01)

    def crash(self) -> None:
        group, number = self.random.randrange(2), self.random.randrange(3)
        side = self.moves.groups[group]
        side.crash(number)
        self._run(self.random.choice([0.0, 0.05]))
        side.start(number)
        self._watch()
        self._run(0.05)

    def cut(self) -> None:
        """Cut a link between two replicas of a group, or heal all links."""
        side = self.random.choice(self.moves.groups)
        if side.cut:
            side.cut.clear()
        else:
            side.cut.add(frozenset(self.random.sample(range(3), 2)))

    def leave(self) -> None:
        """Keep new states from a replica for a while, or stop doing so."""
        away = self.moves.away
        if away:
            away.clear()
        else:
            away.add((self.random.randrange(2), self.random.randrange(3)))

    def rest(self) -> None:
        self._run(0.3)

    def read(self) -> None:
        """Ask two replicas of a group whether a version is the last one: if both say so, it must be."""
        newest = max([0, *self.acked.values()])
        asked = self.random.choice([newest, *self.acked.values(), 0])
        group = self.random.randrange(2)
        side = self.moves.groups[group]
        confirmed = 0
        for number in self.random.sample(range(3), 2):
            if side.votes(number):
                digest = side.replica(number).core.versions.digest(KEY)
                answer = side.call(number, AskSame(digest, pack_i64([asked])))
                assert isinstance(answer, Same)
                confirmed += not answer.others
        assert confirmed < 2 or asked >= newest, (
            f"group {group} confirms version {asked}, but {newest} was acknowledged"
        )

    def end(self) -> None:
        """End all faults and the move, then check that everything that was acknowledged is there."""
        self.moves.away.clear()
        for side in self.moves.groups:
            side.cut.clear()
        self._run(2.0)
        for _ in range(30):
            rebalancing = self.moves.rebalancing
            for place in self._reachable():
                self.moves.apply(place)
            for place in self._reachable():
                if self.moves.replica(place).handover.wanted():
                    self.moves.copy(place)
            missing = [place for place in self._reachable() if self.moves.replica(place).handover.missing]
            if not rebalancing.sealed and not missing:
                break
            if rebalancing.sealed:
                self.step()
        else:
            raise AssertionError(f"the move does not end: {rebalancing}")
        self.write()
        self._run(3.0)
        self._answers()
        owner = 1 if self.moves.rebalancing.moved else 0
        newest = max([0, *self.acked.values()])
        for number in range(3):
            timeline = self.moves.replica((owner, number)).core.timelines.of(KEY)
            assert timeline.chosen + (timeline.record is not None) >= newest, "an acknowledged write is missing"

    # ---- what is checked all the time

    def _watch(self) -> None:
        for group in range(2):
            for number in range(3):
                replica = self.moves.groups[group].members[number].replica
                if replica is not None and id(replica) not in self.watched:
                    self.watched.add(id(replica))
                    self._keep = [*getattr(self, "_keep", []), replica]  # so that its id stays its own
                    replica.core.on_chosen = self._wrapped(replica.core.on_chosen)

    def _wrapped(self, inner: OnChosen) -> OnChosen:
        def on_chosen(timeline: Timeline, entry: int, request_ids: list[bytes]) -> None:
            if timeline.key == KEY:
                known = self.chosen.setdefault(entry, request_ids)
                assert known == request_ids, f"entry {entry} is {known} and {request_ids}"
                again = [at for at, ids in self.chosen.items() if at != entry and set(ids) & set(request_ids)]
                assert not again, f"{request_ids} is in entries {again} and {entry}"
            inner(timeline, entry, request_ids)

        return on_chosen

    def _answers(self) -> None:
        for (group, token), request_id in self.pending.items():
            answer = self.moves.groups[group].answers.pop(token, None)
            if isinstance(answer, Written) and answer.outcomes[0] == OK:
                version = unpack_i64(answer.versions)[0]
                assert self.acked.setdefault(request_id, version) == version, "a request was applied twice"
                assert request_id in self.chosen.get(version, [request_id]), "another value was chosen"

    # ---- replicas

    def _run(self, seconds: float) -> None:
        for side in self.moves.groups:
            side.run(seconds)

    def _reachable(self) -> list[Where]:
        return [
            (g, n)
            for g in range(2)
            for n in range(3)
            if (g, n) not in self.moves.away and self.moves.groups[g].votes(n)
        ]

    def _version(self, place: Where) -> int:
        return self.moves.replica(place).handover.version

    def _is_ready(self, place: Where) -> bool:
        answer = self.moves.ask(f"storage-{place[0]}-{place[1]}", AskArrived())
        return isinstance(answer, Arrived) and answer.version == self.moves.rebalancing.version and answer.ready

    def _place(self) -> Where:
        """Return a replica, mostly one that serves the timeline."""
        bucket = int.from_bytes(KEY[:4], "big")
        serving = [place for place in self._reachable() if bucket in self.moves.replica(place).owned_set]
        return self.random.choice(serving or [(0, 0)])
