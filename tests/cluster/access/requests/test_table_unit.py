"""A time means what the caller meant: numbers in another unit, changed units, zones, and the bound `since`."""

from __future__ import annotations

import itertools
import pickle
import re
from datetime import UTC, date, datetime, timedelta
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import timetier
from support.waiting import until
from timetier import Batch, InvalidRequest, Put, WriteManyError
from timetier.cluster.access.requests.table_unit import TableUnit
from timetier.cluster.api.http.client import store as remote_store
from timetier.cluster.model.config.tables import TableConfig
from timetier.jobs.loading.load import load_file
from timetier.jobs.loading.options import TimeOptions
from timetier.jobs.loading.rows import Columns

NOW_S = 1_766_000_000  # 2025-12-17
NOW_US = NOW_S * 1_000_000
SNOWFLAKE = 1_800_000_000_000_000_001
UNITS = {"seconds": 1, "milliseconds": 1_000, "microseconds": 1_000_000, "nanoseconds": 1_000_000_000}
_names = (f"t{number:x}x{number * 7919:x}" for number in itertools.count(4_096))


@pytest.fixture(scope="module")
def local():
    with timetier.local() as store:
        yield store


@pytest.fixture(scope="module", params=["directly", "through a gateway"])
def store(request, local):
    if request.param == "directly":
        yield local
        return
    gateway = local.gateway()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(remote_store, "REFRESH_S", 3_600)  # so only a refusal tells the client of a new policy
        with timetier.connect(gateway.url, token=gateway.token) as remote:
            yield remote


@pytest.fixture
def table(store):
    return store.table(next(_names))


def set_policy(local, name, **changes):
    """Return when the gateway knows the policy, too."""
    local.set_policy(name, **changes)
    gateway = local.gateway()

    def is_known():
        with timetier.connect(gateway.url, token=gateway.token) as remote:
            return remote.table(name).policy == local.table(name).policy

    until(is_known, "the gateway has the policy")


def unit_of(**policy: str) -> TableUnit:
    return TableUnit.of("t", TableConfig.model_validate(policy).policy())


@pytest.mark.parametrize(("own", "other"), list(itertools.permutations(UNITS, 2)))
def test_a_refusal_names_both_units_and_the_number_to_pass(own, other):
    number, unit = NOW_S * UNITS[other], TableUnit("t", UNITS[own], is_checked=True)
    for given in (number, np.int64(number), str(number)):
        wanted = f"counts {own}. If it is in {other} (2025-12-17), pass {NOW_S * UNITS[own]}, or a date"
        assert wanted in str(unit.refusal("timestamp", given))


@pytest.mark.parametrize("per_second", UNITS.values())
def test_counters_and_right_times_pass(per_second):
    unit = TableUnit("t", per_second, is_checked=True)
    for number in (-NOW_S, 0, 1, 900_000_000, NOW_S * per_second, 4_000_000_000 * per_second, 2**63 - 1, -(2**63)):
        assert unit.refusal("timestamp", number) is None


def test_a_number_in_another_unit_is_refused_in_writes_bounds_and_deletions(table):
    table.put("a", NOW_US, b"kept")
    with pytest.raises(WriteManyError, match=r"item 1: .*If it is in seconds"):  # neither the least nor the greatest
        table.put_many([("d", 0, b""), ("b", NOW_S, b""), ("e", NOW_US, b"")])
    calls = [
        lambda **key: table.put("a", NOW_S, b"", id="x", **key),
        lambda **key: table.put("a", NOW_S, b"", if_absent=True, **key),
        lambda **key: table.put_many([("a", 5, b""), Put("a", NOW_S, b"", "x")], **key),
        lambda **key: table.put_many([("a", NOW_S, b"")], if_version=1, **key),
        lambda **key: table.append("a", b"", timestamp=NOW_S, **key),
        lambda **key: table.append_many([("a", b""), ("a", b"", NOW_S)], **key),
        lambda **key: table.apply("a", Batch().clear().put(NOW_S, b""), **key),
        lambda **key: table.apply("a", Batch().clear().delete(NOW_S), **key),
        lambda **key: table.apply("a", Batch().delete_range(after=NOW_S), **key),
        lambda **key: table.write([("a", NOW_S, b"")], **key),
        lambda **key: table.write(pa.table({"owner": ["a"], "timestamp": [NOW_S], "value": [b""]}), **key),
        lambda **key: table.delete("a", NOW_S, **key),
        lambda **key: table.pop("a", NOW_S, **key),
        lambda **key: table.delete_many([("a", NOW_US), ("a", NOW_S)], **key),
        lambda **key: table.delete_range("a", after=NOW_S - 3_600, **key),
        lambda **key: table.delete_range("a", since=NOW_S, **key),
        lambda **key: table.delete_range("a", before=NOW_US * 1_000, **key),
    ]
    for (number, call), is_keyed in itertools.product(enumerate(calls), (False, True)):
        with pytest.raises(InvalidRequest, match=r"If it is in (nano)?seconds"):
            call(idempotency_key=f"key {number}" if is_keyed else None)
    reads = table.timeline, table.count, lambda owner, **bound: table.feed([owner], **bound)
    for read, name in itertools.product(reads, ("since", "after", "before")):
        with pytest.raises(InvalidRequest, match=f"^{name}={NOW_S} is 1970-01-01"):
            read("a", **{name: NOW_S})
    with pytest.raises(InvalidRequest, match="If it is in seconds"):
        table.timelines(["a", "b"], before=[None, NOW_S])
    assert [(len(page.items), page.version) for page in table.timelines(["a", "b", "c"])] == [(1, 1), (0, 0), (0, 0)]


def test_what_is_stored_in_another_unit_can_be_read_paged_copied_and_deleted(store, table):
    stamps = list(range(NOW_S, NOW_S + 6))
    table.put_many([("a", (timestamp, b""), b"v") for timestamp in stamps])
    items = list(table.iterate("a", limit_per_page=1, oldest_first=True))
    assert [item.timestamp for item in items] == stamps and table.get("a", NOW_S) == items[0]
    assert table.count("a", since=items[1], before=items[3]) == 2 and table.count("a", before="1970-01-02") == 6
    assert len(table.feed(["a"], before=table.feed(["a"], limit=2).next).items) == 4

    copy = store.table(next(_names))
    copy.put("put", items[0], b"v")
    copy.apply("apply", Batch().put(items[0], b"v").append(b"v", timestamp="1970-01-01T00:30Z"))
    copy.put("id", items[0].timestamp, b"v", id=items[0].id)
    copy.put_many([("tuple", items[0].timestamp, b"v", items[0].id), Put("many", NOW_S, b"v", b"")])
    copy.apply("batch", Batch().put(items[0].timestamp, b"v", id=items[0].id))
    assert all(copy.get_many([(owner, NOW_S) for owner in ("id", "tuple", "many", "batch")]))
    copy.write([Put("write", items[0], b"v")])
    rows = {"timestamp": [NOW_S], "value": [b"v"]}
    copy.write(pa.table({"owner": ["dataset"], **rows, "version": [1], "written": [0]}))
    copy.write(pa.table({"owner": ["times"], **rows, "timestamp": pa.array([NOW_S], pa.timestamp("us", "UTC"))}))
    assert all(copy.get_many([(owner, NOW_S) for owner in ("put", "apply", "write", "dataset", "times")]))

    table.delete("a", items[0])
    table.delete("a", stamps[1], id=b"")
    table.delete_many([("a", stamps[2], b"")])
    assert table.pop("a", items[3]) == items[3]
    table.delete_range("a", since=items[5])
    assert table.timeline("a").items == [items[4]]
    table.delete_range("a", before="1970-01-02")
    assert table.count("a") == 0


@pytest.mark.parametrize("number", [NOW_S, NOW_S * 1_000 + 7, 2024, 20240115])
def test_the_time_that_a_refusal_offers_is_the_number(table, number):
    calls = [lambda at: table.delete_range("a", since=at)]
    if number >= NOW_S:
        calls += [lambda at: table.append("a", b"", timestamp=at), lambda at: table.put_many([Put("a", at, b"")])]
    table.put_many([("a", (number + step, b""), b"") for step in (-1, 0)])
    for call in calls:
        with pytest.raises(InvalidRequest) as refused:
            call(number)
        (time,) = re.findall("If you do mean that time, pass '(.*?)'", refused.value.message)
        call(time)
    assert [item.timestamp for item in table.iterate("a")] == [number] * (len(calls) - 1) + [number - 1]


def test_a_put_that_is_pickled_still_has_no_id():
    puts = pickle.loads(pickle.dumps([Put("a", NOW_S, b""), Put("a", NOW_S, b"", b"")]))
    batch = Batch[bytes]().put(NOW_S, b"").put(NOW_S, b"", id=b"").delete_range(before=5).clear()
    assert b"PlainId" not in pickle.dumps([puts, batch]), "other releases could not load it"
    operations = pickle.loads(pickle.dumps(batch)).operations
    assert operations == batch.operations
    assert [unit_of().put_refusal(put.timestamp, put.id) is None for put in puts + operations[:2]] == [False, True] * 2


def test_a_table_whose_timestamps_are_no_times_takes_any_number(local, store):
    set_policy(local, name := next(_names), timestamps="numbers")
    gateway = local.gateway()
    with timetier.connect(gateway.url, token=gateway.token) as remote:
        table = (local if store is local else remote).table(name)
        assert not table.policy.has_times
        table.write([("a", number, b"") for number in (1, NOW_S, SNOWFLAKE)])
        table.put("a", SNOWFLAKE + 1, b"")
        table.delete("a", NOW_S)
        table.delete_range("a", after=SNOWFLAKE)
        assert table.count("a", since=NOW_S) == 1
    with pytest.raises(InvalidRequest, match="retention would take timestamps for times"):
        local.set_policy(name, retention="1y")


def test_an_open_table_never_writes_in_its_former_unit(local, store):
    when = datetime.fromtimestamp(NOW_S, UTC)
    for call in ("put", "append", "write"):
        table = store.table(name := next(_names))
        write = {
            "put": lambda table=table: table.put("a", when, b""),
            "append": lambda table=table: table.append("a", b"", timestamp=when),
            "write": lambda table=table: table.write([("a", when, b"")]),
        }[call]
        set_policy(local, name, timestamp_unit="ms")
        if store is not local:
            with pytest.raises(InvalidRequest, match="counts milliseconds now"):
                write()
        write()
        assert table.policy.per_second == 1_000
        assert [item.timestamp for item in table.iterate("a")] == [NOW_S * 1_000]


def test_write_ends_if_the_unit_changes_after_it_has_converted_rows(local, table):
    def rows():
        yield "a", "2025-12-17", b""
        set_policy(local, table.name, timestamp_unit="ms")

    with pytest.raises(InvalidRequest, match="counts milliseconds now"):
        table.write(rows())
    assert table.count("a") == 0


def test_a_keyed_call_gets_its_first_answer_although_its_number_is_refused_by_now(local, store):
    set_policy(local, name := next(_names), timestamps="numbers")
    gateway = local.gateway()

    def put(key):
        with timetier.connect(gateway.url, token=gateway.token) as remote:
            return (local if store is local else remote).table(name).put("a", NOW_S, b"", idempotency_key=key)

    assert put("first") == 1
    set_policy(local, name, timestamps="times")
    assert put("first") == 1
    with pytest.raises(InvalidRequest, match="If it is in seconds"):
        put("second")


@pytest.mark.parametrize("text", ["2025-12-17T09:30", "2025-12-17 09:30:00.5", "20251217T09"])
def test_text_with_a_time_of_day_needs_a_zone(table, text):
    for call in (
        lambda: table.put("a", text, b""),
        lambda: table.write([{"owner": "a", "timestamp": text, "value": b""}]),
        lambda: table.count("a", since=text),
        lambda: table.delete_range("a", before=text),
    ):
        with pytest.raises(InvalidRequest, match=f"has no time zone: pass {text}Z for UTC"):
            call()
    assert table.put("a", f"{text}Z", b"") == 1


def test_days_add_up(table):
    days = [date(2024, 1, 30) + timedelta(days=number) for number in range(4)]
    table.put_many([("a", time, b"") for day in days[:3] for time in (day, f"{day}T23:59:59.999999Z")])
    forms: list[Any] = [lambda day: day, str, np.datetime64]
    for form, name in itertools.product(forms, ("since", "after")):
        for day, next_day in itertools.pairwise(map(form, days)):
            span = {name: day, "before": next_day}
            assert table.count("a", **span) == len(table.timeline("a", **span).items) == 2
            assert len(table.feed(["a"], **span).items) == 2
            assert len(list(table.iterate("a", **span, limit_per_page=1, oldest_first=True))) == 2
    assert table.count("a", after="2024-01-30T00:00Z") == 5, "a time of day stays exclusive"


def test_a_deletion_takes_a_date_as_since_but_not_as_after(table):
    table.put_many([("a", time, b"") for time in ("2024-01-01", "2024-01-02", "2024-01-02T12:00Z", "2024-01-03")])
    for day in ("2024-01-02", date(2024, 1, 2), np.datetime64("2024-01-02")):
        with pytest.raises(InvalidRequest, match="pass it as `since`"):
            table.delete_range("a", after=day)
        with pytest.raises(InvalidRequest, match="pass it as `since`"):
            table.apply("a", Batch().delete_range(after=day))
    table.delete_range("a", since="2024-01-02", before="2024-01-03")
    assert table.count("a") == 2
    table.apply("a", Batch().delete_range(since="2024-01-03"))
    assert table.count("a") == table.count("a", before="2024-01-02") == 1


def test_since_takes_exactly_what_before_leaves_out(table):
    owners = [b"\x00", b"a", b"b", b"\x00\x00", b"a\x00"]
    table.put_many([(owner, 5, b"", item_id) for owner in owners for item_id in (b"", b"\x00", b"x")])
    feed, items = table.feed(owners).items, table.timeline(b"a").items
    for at, item in enumerate(feed):
        assert table.feed(owners, since=item).items == feed[: at + 1]
        assert table.feed(owners, since=item, after=feed[7]).items == feed[: min(at + 1, 7)]
    for at, item in enumerate(items):
        assert table.timeline(b"a", since=item).items + table.timeline(b"a", before=item).items == items
        assert table.count(b"a", since=item) == at + 1
    table.delete_range(b"a", since=items[1])
    assert table.timeline(b"a").items == items[2:]


def test_the_loader_keeps_its_own_rule(local, tmp_path):
    def loaded(name, *times, **options):
        (path := tmp_path / "rows.csv").write_text("who,at\n" + "".join(f"a,{time}\n" for time in times))
        load_file(local.table(name), path, Columns("who", "at"), times=TimeOptions(**options))
        return [item.timestamp for item in local.table(name).iterate("a")]

    assert loaded(next(_names), NOW_S) == [NOW_US]
    assert loaded(next(_names), NOW_S, unit="us") == [NOW_S]
    assert loaded(next(_names), "1970-01-01 00:30Z") == [1_800_000_000]
    local.set_policy(name := next(_names), timestamps="numbers")
    assert loaded(name, NOW_S, SNOWFLAKE) == [SNOWFLAKE, NOW_S]
