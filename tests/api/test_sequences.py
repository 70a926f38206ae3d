"""Sequences that have shown a fault. The model knows the right results; see `checked.py`."""

from __future__ import annotations

from typing import Any

import pytest
from timetier import Batch

from .checked import checked
from .cluster import Shape
from .model import DAY_S, GREATEST, LEAST, START_S, policy_of
from .over_http import both_ways

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of times in other units, which are meant here

NOW_US = START_S * 1_000_000
EXPIRING_MS = (START_S - 9 * DAY_S) * 1_000


@pytest.mark.parametrize("span", [{"before": LEAST}, {"after": GREATEST}], ids=str)
@both_ways
@pytest.mark.medium
def test_a_span_beyond_all_items_harms_nothing(span: dict[str, Any], over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_run("plain", "a", LEAST, 1, 3)
        api.put_run("plain", "a", GREATEST - 2, 1, 3)
        api.delete_range("plain", "a", **span)
        api.wait()
        api.restart()


@both_ways
@pytest.mark.medium
@pytest.mark.parametrize("days", [3, 4])
def test_a_consumer_gets_the_deletions_that_have_left_the_log(over_http: bool, days: int) -> None:
    """For three days as they were made, with the replaced values; then as gaps."""
    with checked(over_http=over_http) as api:
        for owner in "abcd":
            api.put_run("plain", owner, NOW_US, 1, 30)
        api.consume("plain")
        api.delete("plain", "a", NOW_US + 3)
        api.delete_range("plain", "b", after=NOW_US + 3, before=NOW_US + 9)
        api.delete_timeline("plain", "c")
        api.put("plain", "d", NOW_US, b"replaced")
        api.put_run("plain", "d", NOW_US, 1, 5)
        api.pass_days(days)
        api.sink("plain")
        api.backup()
        api.consume("plain")
        api.restore()
        api.consume("plain")


@pytest.mark.parametrize("oldest_first", [False, True])
@both_ways
@pytest.mark.medium
def test_a_page_does_not_read_the_blocks_of_a_deleted_span(oldest_first: bool, over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_run("plain", "a", NOW_US, 1, 300)
        api.sink("plain", GREATEST)
        api.wait()
        api.delete_range("plain", "a", after=NOW_US + 2, before=NOW_US + 297)
        api.timeline("plain", "a", oldest_first=oldest_first)


@pytest.mark.long
@both_ways
def test_changes_tell_of_written_rows_and_of_a_timeline_that_is_emptied_after_it_has_sunk(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.write("plain", [("a", NOW_US, b"first"), ("b", NOW_US, b"other"), ("a", NOW_US, b"later")], "last")
        cursor = api.changes("plain", None, ["a", "b"])
        api.sink("plain", GREATEST)
        api.delete_timeline("plain", "a")
        api.with_key("import", "write", "plain", [("c", NOW_US, b"", b"id")])
        api.repeat(0)
        api.reuse(0, 0)
        api.changes("plain", cursor, ["a", "c"])


@pytest.mark.long
def test_an_erased_owner_can_be_written_after_a_horizon_was_lowered() -> None:
    with checked() as api:
        api.set_retention("plain", 30)
        api.write("plain", [("a", NOW_US, b"erased"), ("b", NOW_US, b"other")])
        api.sink("plain", GREATEST)
        api.erase_owner("a")
        api.set_retention("plain", 0)
        api.sink("plain", GREATEST)
        api.write("plain", [("a", 0, b"old")])
        api.changes("plain", None, ["a", "b"])
        api.erase_owner("a")
        api.drop_table("plain")


@both_ways
def test_an_erasure_in_chosen_tables_leaves_the_others(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        for table in ("plain", "short"):
            api.write(table, [("a", NOW_US, b"x")])
        api.erase_owner("a", ["plain", "unlisted"])
        api.erase_owner("a", ["plain", "expiring"])
        api.erase_owner("a")


@both_ways
def test_deleted_items_give_an_append_no_time(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_run("plain", "a", 1_000 * NOW_US, 1, 150)
        api.delete_each("plain", "a", None, None)
        api.append("plain", "a", b"")


@both_ways
@pytest.mark.medium
def test_batches_and_conditions_on_items_that_are_cold_or_expired(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        now = START_S * 1_000
        api.put_run("expiring", "a", now, 1, 20)
        api.put("expiring", "a", EXPIRING_MS, b"expires")
        api.pass_days(2)
        api.sink("expiring", GREATEST)
        api.wait()
        api.watch("expiring", "a")
        api.timeline("expiring", "a")
        for timestamp in (now, EXPIRING_MS):
            api.put_if_absent("expiring", "a", timestamp, b"first")
            api.pop("expiring", "a", timestamp)
            api.pop("expiring", "a", timestamp)
            api.put_if_absent("expiring", "a", timestamp, b"second")
        batch = Batch().append(b"a").delete_range(before=now + 9).put(now + 3, b"b").delete(now + 12)
        for one in (batch.delete_range(after=now + 15).append(b"c"), Batch().append(b"d").clear().put(now + 3, b"e")):
            api.apply("expiring", "a", one.operations)
            api.timeline("expiring", "a")
            api.sink("expiring", GREATEST)
            api.cold_dataset("expiring")


@both_ways
def test_a_watch_reports_no_expired_item(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put("expiring", "a", START_S * 1_000, b"")
        api.put("expiring", "a", EXPIRING_MS, b"")
        api.pass_days(2)
        api.sink("expiring")
        api.watch("expiring", "a", 0)


@pytest.mark.parametrize("days", [0, 40])
@both_ways
@pytest.mark.medium
def test_a_longer_retention_takes_old_items_after_the_next_sink(days: int, over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_run("expiring", "a", EXPIRING_MS, DAY_S * 100, 30)
        api.sink("expiring", GREATEST)
        api.timeline("expiring", "a")
        api.watch("expiring", "a", 0)
        api.consume("expiring")
        api.pass_days(2)
        api.sink("expiring")
        api.set_retention("expiring", days)
        for _ in ("refused", "taken"):
            api.put("expiring", "a", EXPIRING_MS + 1, b"put")
            api.with_key("key", "append", "expiring", "b", b"appended", timestamp=EXPIRING_MS)
            api.put_many("expiring", [("a", 0, b"state"), ("c", START_S * 1_000, b"new")])
            api.write("expiring", [("d", EXPIRING_MS, b"written"), ("e", START_S * 1_000, b"new")])
            api.sink("expiring")
            api.timeline("expiring", "a")
            api.follow()
            api.consume("expiring")
        assert (item := api.store.table("expiring").get("a", EXPIRING_MS + 1)) and item.value == b"put"


@pytest.mark.parametrize("keep", ["follow", "mark"])
@both_ways
@pytest.mark.medium
def test_a_watcher_begins_anew_after_a_restore(keep: str, over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put("plain", "a", NOW_US, b"saved")
        api.backup()
        api.watch("plain", "a", 0)
        api.put("plain", "a", NOW_US + 1, b"lost")
        getattr(api, keep)()
        api.restore()
        api.put("plain", "a", NOW_US + 2, b"of the same version")
        api.resume()


@both_ways
def test_a_bucket_that_had_no_items_gets_the_horizon(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put("expiring", "b", EXPIRING_MS, b"")
        api.pass_days(2)
        api.sink("expiring")
        api.set_retention("expiring", 0)
        api.put("expiring", "a", EXPIRING_MS, b"")
        api.count("expiring", "a")
        api.owners("expiring")


@both_ways
def test_a_sink_writes_nothing_to_a_timeline_that_is_short_enough(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_run("short", "a", START_S, 1, 30)
        api.sink("short", GREATEST)
        api.sink("short", GREATEST)


@both_ways
def test_exact_figures_of_a_table_count_each_item_once(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_run("plain", "a", NOW_US, 1, 600)
        api.sink("plain", GREATEST)
        api.tables()
        api.wait()
        api.put("plain", "a", NOW_US, b"again")
        api.tables()
        api.delete_timeline("plain", "a")
        api.tables()


@both_ways
def test_an_owner_of_the_greatest_length_is_explained(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.explain("plain", b"\xff" * 255)
        api.put("plain", b"\xff" * 255, NOW_US, b"")
        api.explain("plain", b"\xff" * 255, NOW_US)


@pytest.mark.parametrize(("byte", "timestamp"), [(b"~", None), (b"~", 2 * NOW_US), (b"\xff", None)])
@both_ways
@pytest.mark.medium
def test_an_append_comes_behind_an_id_of_the_greatest_length(
    byte: bytes, timestamp: int | None, over_http: bool
) -> None:
    with checked(Shape(caches=0), over_http=over_http) as api:
        api.put("plain", "a", 2 * NOW_US, b"", id=byte * 255)
        api.append_many("plain", [("a", b"first", timestamp), ("a", b"second", timestamp)])
        api.append("plain", "a", b"third", timestamp=timestamp)


@both_ways
def test_revocations_outlast_restarts(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.issue_token("ann")
        api.issue_token("bo")
        api.issue_link("ann")
        api.revoke_subject("ann")
        api.restart()
        api.issue_token("ann")
        api.revoke_subject("bo")


@both_ways
@pytest.mark.medium
def test_failed_work_is_retried_by_an_operator(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.retry_group("plain")
        api.write("plain", [("a", NOW_US, b"one"), (b"\xff", NOW_US, b"two")])
        api.retry_group("plain")


@both_ways
@pytest.mark.medium
def test_a_mistyped_year_is_passed_over_and_a_missing_id_is_refused(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.append("plain", "a", b"post", timestamp=NOW_US)
        api.sink("plain", GREATEST)
        api.wait()
        api.delete("plain", "a", NOW_US)
        api.put("plain", "a", "2099-01-15", b"typo")
        api.append_many("plain", [("a", b"now"), ("b", b"now")])
        api.delete_many("plain", [("a", "2099-01-15")])
        api.append("plain", "a", b"today")
        assert len(api.model.items("plain", "a")) == 3


@pytest.mark.medium
def test_appends_pass_over_a_reminder_until_it_is_due() -> None:
    with checked() as api:
        for table in ("plain", "expiring"):
            api.put(table, "a", "2024-03-20", b"reminder")
            api.append(table, "a", b"another one", timestamp="2024-03-25")
            api.append_run(table, "a", 3)
            api.delete_range(table, "a", keep_last=2)
            api.delete_range(table, "a", after="2024-03-19T00:00Z", keep_last=1)
            assert len(api.model.items(table, "a")) == 4
        api.backup()
        api.restore()
        api.append("plain", "a", b"after a restore", keep_last=1)
        api.sink("plain", GREATEST)
        api.wait()
        api.append("plain", "a", b"after a sink", keep_last=1)
        assert len(api.model.items("plain", "a")) == 3
        api.pass_days(3)
        for table in ("plain", "expiring"):
            api.append(table, "a", b"after the first", keep_last=1)
            assert [row.value for row in api.model.items(table, "a").values()] == [b"another one", b"after the first"]


@pytest.mark.medium
@pytest.mark.parametrize("table", ["plain", "expiring"])
def test_appends_keep_to_their_last_count_only_until_reminders_are_due(table: str) -> None:
    with checked() as api:
        api.put_many(table, [("a", "2024-03-19", b"reminder", number) for number in range(30)])
        api.append(table, "a", b"first", keep_last=10)
        api.pass_days(2)
        api.append(table, "a", b"second", keep_last=10)
        assert len(api.model.items(table, "a")) == 10


@pytest.mark.medium
def test_shortening_counts_sunk_items_that_are_a_little_ahead() -> None:
    with checked() as api:
        api.put_many("plain", [("a", at, b"") for at in ("2024-03-18T00:03Z", "2024-03-18T00:04Z", "2024-03-19")])
        api.sink("plain", GREATEST)
        api.wait()
        api.delete_range("plain", "a", keep_last=1)
        assert len(api.model.items("plain", "a")) == 2


@pytest.mark.medium
def test_a_burst_of_appends_has_a_timestamp_for_each() -> None:
    with checked() as api:
        for table in ("plain", "unlisted"):
            api.append_run(table, "a", 200)
            api.append_at_once(table, "a", 30)
            assert len({timestamp for timestamp, _ in api.model.items(table, "a")}) == 230


@both_ways
@pytest.mark.medium
def test_a_key_writes_once_and_that_of_unfinished_work_outlasts_a_weekend(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.with_key("k", "append", "plain", "a", b"payment", if_version=0)
        api.reuse(0, if_version=1)
        api.work_after_days("plain", "charge")


@both_ways
@pytest.mark.medium
def test_a_restore_keeps_the_keys_of_its_writes_and_frees_the_others(over_http: bool) -> None:
    with checked(over_http=over_http) as api:
        api.put_many("plain", [(owner, 1, b"job") for owner in "ab"])
        for owner in "ab":
            api.with_key("pop", "pop", "plain", owner, 1)
        api.with_key("saved", "append", "plain", "a", b"payment", if_version=2)
        api.delete_timeline("plain", "b")
        api.backup()
        api.with_key("lost", "append", "plain", "a", b"later")
        api.restore()
        assert len(api.keyed) == 2
        api.append("plain", "a", b"other")
        for number in range(2):
            api.repeat(number)
            api.reuse(number, if_version=0)


@pytest.mark.parametrize("table", ["plain", "expiring"])
@pytest.mark.medium
def test_a_restore_brings_back_items_that_a_watcher_has_not_seen(table: str) -> None:
    with checked(Shape(buckets=2)) as api:
        api.consume(table)
        api.put_run(table, "a", api.model.midnight(table) - 8 * DAY_S * policy_of(table).per_second, 1, 3)
        api.append(table, "a", b"stays")
        api.backup()
        api.set_retention(table, 5)
        api.sink(table)
        api.watch(table, "a")
        api.restore()
        api.resume()
        api.consume(table)


@pytest.mark.medium
def test_the_first_horizon_gives_a_timeline_one_version_though_a_replica_has_not_learned_it_yet() -> None:
    with checked(Shape(groups=1, caches=1, buckets=128, block_rows=4, tight=False)) as api:
        api.backup()
        api.put_run("expiring", 7, (START_S - 10 * DAY_S) * 1_000 + 1, 1, 30)
        api.sink("expiring", (START_S + 2 * DAY_S) * 1_000 - 1)
        assert api.store.table("expiring").timeline(7).version == 2
