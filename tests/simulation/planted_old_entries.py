"""Planted bugs in the removal of old log entries that the simulation must find (see `planted.py`)."""

from __future__ import annotations

from .planting import Bug, Edit

_VISIT = "paxos.old_entries:OldEntries."


def _bug(name: str, rule: str, change: tuple[str, str, str], test: str) -> Bug:
    return Bug(name, rule, (Edit(*change),), "old entries", (f"paxos/test_old_entries:test_{test}",))


OLD_ENTRY_BUGS = [
    _bug(
        "retry of a removed entry taken",
        "a request that a removed entry may have applied is refused",
        ("paxos.timeline:Timeline.may_have_forgotten", "seen + 1 < self.log_low", "False"),
        "a_retry_of_a_removed_entry_is_refused",
    ),
    _bug(
        "retry of a removed entry taken in a batch",
        "common requests are checked against removed entries, too",
        ("paxos.intake:Intake._take_usual", "one.log_low > seen + 1", "False"),
        "a_retry_is_refused_among_common_requests",
    ),
    _bug(
        "stamps of removed ids lost",
        "the mark keeps the greatest stamp of the ids that were removed",
        (_VISIT + "_delete_records", "max(timeline.forgotten, old.forgotten)", "0"),
        "a_retry_of_a_removed_entry_is_refused",
    ),
    _bug(
        "stamps missing in a state",
        "a state has the greatest stamp of the ids that its sender has removed",
        ("paxos.catchup:CatchUp._send_state", "timeline.forgotten,", "0,"),
        "a_retry_is_refused_by_a_replica_that_got_a_state",
    ),
    _bug(
        "state without ids passes for a log",
        "a replica knows the ids only of the entries that a state has brought",
        ("paxos.catchup:CatchUp._install", "default=incoming.version + 1", "default=incoming.version"),
        "a_retry_is_refused_by_a_replica_that_got_a_state",
    ),
    _bug(
        "replaced row deleted above the floor",
        "the log is never asked for a value that was deleted by age",
        (_VISIT + "_delete_among", "timeline.floor = floor", "pass"),
        "entries_of_live_items_stay_for_watches_until_one_is_replaced",
    ),
    _bug(
        "tombstones dropped without a trace",
        "a block that is linked after the tombstones of its items went stays hidden",
        (_VISIT + "_drop_deletions", "max(timeline.wiped, last - 1)", "timeline.wiped"),
        "a_block_that_is_linked_after_its_tombstones_went_stays_hidden",
    ),
    _bug(
        "tombstones dropped above blocks",
        "tombstones stay while blocks hold items of their timeline",
        (_VISIT + "_drop_deletions", " or self._is_in_blocks(timeline)", ""),
        "tombstones_stay_above_live_items_and_blocks",
    ),
    _bug(
        "tombstones dropped above live items",
        "`wiped` stays below all live items",
        (_VISIT + "_last_below_live", "min(last, version - (kind == DELETE))", "last"),
        "tombstones_stay_above_live_items_and_blocks",
    ),
    _bug(
        "timeline listed only once",
        "a timeline that changes after its visit is visited again",
        ("paxos.trim_queue:TrimQueue._end_generation", "self._noted.clear()", "pass"),
        "a_change_after_a_visit_was_planned_gets_its_own",
    ),
    _bug(
        "rows of a state not checked",
        "rows that no log record names are checked, too",
        (_VISIT + "_delete_hidden", "self._delete_among(timeline, rows, last)", "pass"),
        "hidden_rows_of_a_state_go",
    ),
    _bug(
        "moved timeline not visited",
        "timelines that are copied from another group are visited",
        ("paxos.handover:Handover.put_rows", "self._core.trim_queue.note(name[1:])", "pass"),
        "timelines_that_are_copied_from_another_group_are_visited",
    ),
    _bug(
        "old entry stays open",
        "an entry that nobody decides is settled",
        (_VISIT + "_visit", "self._is_old(record.written)", "False"),
        "an_entry_that_stays_open_is_settled",
    ),
]
