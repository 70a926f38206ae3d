"""Fair sharing: which request gets quota, which is evicted, and that no quota leaks."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Hashable
from random import Random

import pytest
from timetier.cluster.api.http.gateway.limits import MEMORY_FACTOR, Limits
from timetier.cluster.api.http.gateway.quotas import STARVATION_TICKS, Quota
from timetier.cluster.api.http.schema.errors import RateLimited
from timetier.cluster.errors import Unavailable
from timetier.cluster.model.config.model import GatewayConfig
from timetier.cluster.nodes.replica.queries.watchers import MAX_WATCHED


class Request:
    """`name`: of a stored token, or `parent/subject`."""

    is_evictable = True
    is_receiving = is_stalled = is_behind = is_evicted = False

    def __init__(self, quota: Quota, name: str, amount: int = 0) -> None:
        self.family: Hashable = name.partition("/")[0]
        self.account: Hashable = name
        self._quota = quota
        if amount:
            quota.acquire_nowait(self, amount)

    def evict(self, error: Unavailable) -> None:
        self.is_evicted = True
        self._quota.release(self)


def ask(quota: Quota, names: list[str]) -> None:
    for name in names:
        with contextlib.suppress(Unavailable):
            Request(quota, name, 1)


def is_empty(quota: Quota) -> bool:
    return not quota.used and not any(one for one in vars(quota).values() if isinstance(one, dict))


def test_the_parts_of_memory_add_up_to_the_stated_bound() -> None:
    limits = Limits(GatewayConfig(), 100)
    parts = [quota._total for quota in (limits.bytes, limits.reading, limits.restarts, limits.large)]
    assert sum(parts) + limits.connection_bytes == MEMORY_FACTOR * 256 << 20


@pytest.mark.parametrize("count", [1, 4])
def test_one_token_at_all_gateways_of_three_zones_cannot_fill_a_replica_with_watches(count: int) -> None:
    watched = Limits(GatewayConfig(count=count), 100).watched
    with pytest.raises(RateLimited):
        for _ in range(MAX_WATCHED):
            Request(watched, "token", 250)
    assert 0.9 * MAX_WATCHED < 3 * count * watched.used <= MAX_WATCHED


def test_a_greedy_token_is_told_from_a_full_gateway() -> None:
    quota = Quota("things", 10, 6)
    ask(quota, ["a"] * 6)
    with pytest.raises(RateLimited, match="6 things"):
        Request(quota, "a", 1)
    ask(quota, ["b"] * 5)
    with pytest.raises(Unavailable, match="limit of 10 things"):
        Request(quota, "b", 1)


@pytest.mark.parametrize("parent", ["", "parent/"])
@pytest.mark.parametrize("count", [2, 5, 60])
def test_any_number_of_tokens_end_with_equal_parts(parent: str, count: int) -> None:
    quota = Quota("things", 120, 60)
    ask(quota, [f"{parent}{number}" for number in range(count) for _ in range(60)])
    assert list(Counter(one.account for one in quota.held).values()) == [120 // count] * count


def test_the_subjects_of_one_parent_count_as_one_beside_other_parents() -> None:
    quota, crowd = Quota("things", 100, 75), [f"crowd/{number}" for number in range(300)]
    ask(quota, crowd)
    assert quota.used == 100
    ask(quota, ["other"] * 75 + crowd)
    assert Counter(one.family for one in quota.held) == {"crowd": 50, "other": 50}


def test_a_stalled_request_gives_way_to_its_own_token() -> None:
    quota = Quota("things", 100, 6)
    reading, stalled = Request(quota, "a", 3), Request(quota, "a", 3)
    stalled.is_stalled = True
    Request(quota, "a", 3)
    assert (reading.is_evicted, stalled.is_evicted) == (False, True)


def test_the_body_that_has_come_furthest_is_the_last_to_give_way() -> None:
    quota = Quota("bytes", 10, 10)
    bodies = [Request(quota, "a", size) for size in (5, 3, 2)]
    for one in bodies:
        one.is_receiving = True
    quota.acquire_nowait(bodies[0], 2)
    Request(quota, "b", 1)
    assert [one.is_evicted for one in bodies] == [False, True, True]


def test_what_is_shared_counts_once_and_nothing_is_kept_of_those_who_left() -> None:
    quota, random = Quota("things", 100, 50), Random(0)
    requests, own = list[Request](), Counter[Request]()
    for _ in range(3_000):
        requests = [one for one in requests if not one.is_evicted]
        if len(requests) < 20:
            requests.append(Request(quota, f"{random.randrange(3)}/{random.randrange(3)}"))
        one, size = random.choice(requests), random.randrange(1, 12)
        with contextlib.suppress(Unavailable):
            if random.random() < 0.2:
                quota.acquire_nowait(one, size)
                own[one] += size
            elif (shared := quota.join(one, size)) is None:
                quota.acquire_nowait(one, size)
                quota.offer(one, size, None, size)
            elif random.random() < 0.5:
                quota.leave(one, shared)
        private = sum(own[one] for one in requests if not one.is_evicted)
        assert quota.used == private + sum(shared.size for shared in quota._shared.values()) <= 100
    for one in requests:
        quota.release(one)
    assert is_empty(quota)


def test_quota_is_granted_in_turn_and_never_leaks() -> None:
    async def main() -> None:
        quota = Quota("bytes", 10, 5)
        holding = Request(quota, "a", 3)
        asked = {Request(quota, "a"): 5, Request(quota, "a"): 1, Request(quota, "b"): 4}
        first, behind, other = [asyncio.create_task(quota.wait(*one, None)) for one in asked.items()]
        await other
        assert quota.used == 7, "the small amount would fit, but stays behind the large one of its token"
        with pytest.raises(Unavailable, match="limit of 10"):
            await quota.wait(Request(quota, "c"), 4, 0.0)
        first.cancel()
        await behind
        for one in (holding, *asked):
            quota.release(one)
        assert is_empty(quota)

    asyncio.run(main())


def test_a_newcomer_does_not_queue_behind_a_crowd() -> None:
    quota, order = Quota("turns", 1, 1), list[Hashable]()

    async def use(one: Request) -> None:
        await quota.wait(one, 1, None)
        order.append(one.family)
        await asyncio.sleep(0)
        quota.release(one)

    async def main() -> None:
        await asyncio.gather(*[use(Request(quota, name)) for name in [*[f"crowd/{at}" for at in range(50)], "new"]])

    asyncio.run(main())
    assert order.index("new") == 2


@pytest.mark.parametrize(("amount", "ticks"), [(1, 2), (5, STARVATION_TICKS)])
def test_a_blocked_queue_evicts_calls_unless_they_wait_for_the_store(amount: int, ticks: int) -> None:
    async def main() -> None:
        quota = Quota("bytes", 10, 5)
        slow, busy = Request(quota, "a", 5), Request(quota, "b", 5)
        busy.is_evictable = False
        waiting = asyncio.create_task(quota.wait(Request(quota, "c"), amount, None))
        await asyncio.sleep(0)
        for _ in range(ticks):
            assert not slow.is_evicted
            quota.tick()
        assert (slow.is_evicted, busy.is_evicted) == (True, False)
        await waiting

    asyncio.run(main())
