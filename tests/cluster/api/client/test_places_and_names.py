"""What an application has at hand names an item: JSON from a browser, the item itself, and keys as int or UUID."""

from __future__ import annotations

import json
from uuid import UUID

import numpy as np
import pytest
import timetier
from support.seeds import new_name
from timetier import Batch, InvalidRequest, TooLarge
from timetier.cluster.model.timelines.times import checked_timestamp

pytestmark = pytest.mark.long
USER = UUID("12345678-9ABC-4def-8123-456789abcdef")


@pytest.fixture(scope="module", params=["local", "http"])
def store(request):
    with timetier.local(config={"buckets": 64, "client": {"timeout_s": 120}}) as local:
        if request.param == "local":
            yield local
        else:
            url, token = local.gateway()
            with timetier.connect(url, token=token) as remote:
                yield remote


@pytest.fixture
def posts(store):
    return store.table(new_name(), values="text")


def values(posts, owner="ann"):
    return [item.value for item in posts.iterate(owner, oldest_first=True)]


def test_what_to_json_gives_can_be_passed_back(posts):
    posts.append_many([("ann", "a"), ("ann", "b")])
    first, second = json.loads(json.dumps(timetier.to_json(list(posts.iterate("ann", oldest_first=True)))))
    assert posts.get("ann", first["timestamp"], id=first["id"]).value == "a"
    assert posts.count("ann", after=(first["timestamp"], first["id"])) == 1
    assert posts.count("ann", after=second["timestamp"]) == posts.count("ann", before=first["timestamp"]) == 0
    versions = {  # one write, whichever form its time has
        posts.put("ann", time, "edited", id=first["id"], idempotency_key="k")
        for time in (first["timestamp"], int(first["timestamp"]))
    }
    posts.delete("ann", second["timestamp"], id=second["id"])
    assert (values(posts), versions) == (["edited"], {2})


@pytest.mark.parametrize(
    "digits", ["2024", "202401", "240115", "20240115", "15012024", "2024011509", "20240115093000", "007", "+1", "1_0"]
)
def test_digits_that_could_be_a_date_or_that_to_json_does_not_make_are_refused(digits):
    with pytest.raises(InvalidRequest, match="ISO date"):
        checked_timestamp(digits)


@pytest.mark.parametrize("per_second", [1, 10**3, 10**6, 10**9])
def test_the_digits_of_any_time_of_this_century_are_a_timestamp(per_second):
    for timestamp in (
        0,
        -1,
        17,
        2_024_011_509 * per_second,
        *range(10**9 * per_second, 4 * 10**9 * per_second, 999_983 * per_second),
    ):
        assert checked_timestamp(str(timestamp), per_second) == timestamp


def test_a_range_to_delete_takes_no_digits(posts):
    time = str(posts.append("ann", "kept").timestamp + 1)
    for span in ({"before": time}, {"after": "0"}, {"before": (time, "")}):
        with pytest.raises(InvalidRequest, match="no digits"):
            posts.delete_range("ann", **span)
        with pytest.raises(InvalidRequest, match="no digits"):
            posts.apply("ann", Batch().delete_range(**span))
    assert values(posts) == ["kept"]


def test_an_item_stands_for_its_timestamp_and_id(posts):
    a, b, c, d, e = posts.append_many([("ann", text) for text in "abcde"])
    posts.put("ann", posts.get("ann", a), "A", idempotency_key="k")
    posts.delete("ann", b)
    assert posts.pop("ann", posts.feed(["ann"], limit=1).items[0]).id == e.id
    posts.apply("ann", Batch[str]().put(c, "C").delete(d))
    assert [item and item.value for item in posts.get_many([("ann", one) for one in (a, b, c)])] == ["A", None, "C"]
    with pytest.raises(InvalidRequest, match="with an item whose id is"):
        posts.delete("ann", a, id="other")
    posts.delete_many([("ann", a)])
    assert values(posts) == ["C"]


def test_integers_and_uuids_are_stored_as_their_text(posts):
    with posts.watch(7) as changes:
        posts.put(7, 1, "a", id=USER)
        assert next(changes).owner == 7
    posts.put_many([(USER, 1, "b", 0), (np.int64(7), 2, "c")], idempotency_key="k")
    posts.write([(-7, 1, "d")])
    assert (values(posts, "7"), values(posts, -7)) == (["a", "c"], ["d"])
    assert posts.get(str(USER), 1, id="0").value == "b" and posts.get("7", 1, id=str(USER)).value == "a"
    assert [item.value for item in posts.get_many([(7, 2), (-7, 1)])] == ["c", "d"]
    assert [len(page.items) for page in posts.timelines([7, USER])] == [2, 1]
    feed = posts.feed([7, USER], after=(1, 0))
    assert [item.owner for item in feed.items] == [7, 7]
    assert {item["owner"] for item in timetier.to_json(posts.feed([7, USER]))["items"]} == {"7", str(USER)}


def test_nothing_else_passes_for_an_integer(posts):
    posts.put(1, 1, "kept")
    posts.put(97, 98, "kept")
    for call in (
        lambda: posts.delete(True, 1),
        lambda: posts.delete(1.0, 1),
        lambda: posts.delete(np.timedelta64(1), 1),
        lambda: posts.delete(1, 1, id=True),
        lambda: posts.delete_many([(True, 1)]),
        lambda: posts.delete_many([b"ab"]),
        lambda: posts.delete_many(["11"]),
        lambda: posts.timelines(bytearray(b"a")),
        lambda: posts.feed(memoryview(b"a")),
        lambda: posts.owners(prefix=1),
    ):
        with pytest.raises(InvalidRequest):
            call()
    with pytest.raises(TooLarge):
        posts.count(10**5000)
    assert values(posts, 1) == values(posts, 97) == ["kept"]
