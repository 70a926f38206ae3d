"""A bad item fails only its own timeline. A dry run names the same items, and a keyed retry keeps its answer."""

from __future__ import annotations

import pickle
import time

import pytest
import timetier
from clusters.sync_tiers import blocking_tiers
from servers.gateway import serve_gateway
from support.write_limits import limits_of
from timetier import Forbidden, InvalidRequest, Put, Rejected, WriteManyError
from timetier.cluster.model.config.tables import TableConfig

pytestmark = pytest.mark.medium

DAY_US = 86_400_000_000
TABLES = {"t": TableConfig.model_validate({"max_behind": "90d", "max_ahead": "2d"}).policy()}


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with serve_gateway(tmp_path_factory.mktemp("bad"), tables=TABLES) as served:
        yield served


def now_us():
    return time.time_ns() // 1_000


def failure_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except WriteManyError as error:
        return error
    raise AssertionError("the call has succeeded")


def test_a_bad_item_fails_only_its_timeline(tmp_path):
    now = now_us()
    fleet = [Put(f"device{number}", now, b"v") for number in range(30)]
    large = Put("large", now, bytes(2 << 20))
    with blocking_tiers(tmp_path, tables=TABLES) as tiers:
        table = tiers.store.table("t")
        for wrong in (now // 1_000, now + 3 * DAY_US, 5):
            odd = [Put("odd", now, b"v"), Put("odd", wrong, b"v", "x"), large._replace(owner="odd", timestamp=wrong)]
            for items in (fleet + odd[:2], [*fleet, *odd, large]):
                error = pickle.loads(pickle.dumps(failure_of(table.put_many, items)))
                assert error.written == sum(item.owner != "odd" for item in items) and not isinstance(error, Rejected)
                named = {at: (type(one), one.owner, one.timestamp, one.id) for at, one in error.bad_items.items()}
                expected = {31: (InvalidRequest, "odd", wrong, b"x"), 32: (InvalidRequest, "odd", wrong, b"")}
                assert named == {at: one for at, one in expected.items() if at < len(items)}
                assert error.results[30].index == 31
            with pytest.raises(InvalidRequest) as alone:
                table.put(b"\xff", wrong, b"v", id=7)
            assert (alone.value.owner, alone.value.timestamp, alone.value.id) == (b"\xff", wrong, b"7")
        assert table.count("odd") == 0


def test_a_dry_run_names_the_items_that_a_write_does(gateway):
    now = now_us()
    items = [(f"dry{days}", now + days * DAY_US, b"v") for days in (-200, -95, -1, 0, 1, 3)]
    with timetier.connect(gateway.url, token=gateway.new_token(max_behind_s=100 * 86_400.0)) as remote:
        for store, first in ((gateway.tiers.store, InvalidRequest), (remote, Forbidden)):
            table = store.table("t")
            limits = limits_of(table.asynchronous, now)
            judged = {
                at: type(why) for at, item in enumerate(items) if (why := limits.refusal(item[0].encode(), item[1]))
            }
            assert judged == {0: first, 1: InvalidRequest, 5: InvalidRequest}
            assert {at: type(one) for at, one in failure_of(table.put_many, items).bad_items.items()} == judged


def test_a_bad_item_that_comes_alone_is_caught_either_way(gateway):
    with timetier.connect(gateway.url, token=gateway.new_token(max_ahead_s=60.0)) as remote:
        for at, kind in ((now_us() // 1_000, InvalidRequest), (now_us() + DAY_US, Forbidden)):
            error = failure_of(remote.table("t").append_many, [("alone", b"v"), ("alone", b"v", at)])
            for one in (error, pickle.loads(pickle.dumps(error))):
                assert isinstance(one, WriteManyError) and list(one.bad_items) == [1]
                assert isinstance(one, kind) and one.timestamp == at


def test_a_keyed_retry_keeps_the_answers_of_items_that_a_token_refuses_by_now(gateway, monkeypatch):
    now = now_us()
    items = [("aged", b"v", now), ("fresh", b"v"), ("late", b"v", now - DAY_US), ("seconds", b"v", now // 1_000_000)]
    with timetier.connect(gateway.url, token=gateway.new_token(max_behind_s=3_600.0)) as remote:
        first = failure_of(remote.table("t").append_many, items, idempotency_key="retried")
        monkeypatch.setattr(gateway.store.view, "wall_s", lambda: time.time() + 7_200)
        again = failure_of(remote.table("t").append_many, items, idempotency_key="retried")
    assert again.results[:2] == first.results[:2] and list(again.bad_items) == list(first.bad_items) == [2, 3]
    assert [gateway.tiers.table("t").count(item[0]) for item in items] == [1, 1, 0, 0]
