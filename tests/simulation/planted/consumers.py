"""Bugs in consumer groups, and in the keys that they offer."""

from __future__ import annotations

from .planting import Bug, Edit


def _bug(name: str, rule: str, *edits: Edit, schedule: str = "", plans: str = "consumers") -> Bug:
    return Bug(name, rule, list(edits), plans=plans, schedule=schedule)


BUGS = [
    _bug(
        "a replaced worker lowers a position",
        "a position only rises",
        Edit("Positions._advanced", "max(standing.position, progress.done)", "progress.done or standing.position"),
        schedule="test_late_progress_lowers_neither_a_position_nor_a_part",
    ),
    _bug(
        "the cursor passes owners without notes",
        "an owner that is behind has a note before the cursor passes it",
        Edit("OwnersBehind.checkpoint", "return entries,", "return [],"),
        schedule="test_the_cursor_passes_an_owner_only_with_its_note",
    ),
    _bug(
        "a new worker ignores notes",
        "a worker begins with the notes of its partitions",
        Edit("OwnersBehind.add_pending", "for entry in entries:", "for entry in ():"),
        schedule="test_a_worker_begins_with_pending_owners_too_and_with_the_one_that_has_waited_longest",
    ),
    _bug(
        "a note goes with any progress",
        "a note stays until the position has reached it",
        Edit("Positions._advanced", "if wanted <= position:", "if wanted <= position or progress.done:"),
        schedule="test_a_pending_entry_stays_until_the_position_has_reached_it",
    ),
    _bug(
        "taken partitions get the taker's cursor",
        "an assignment's cursor is the earliest of those of its partitions",
        Edit("Assignment.take", "earliest([self.cursor, source.cursor])", "self.cursor"),
        schedule="test_a_worker_that_takes_partitions_goes_back_to_their_cursor",
    ),
    _bug(
        "failed work counts as done",
        "only done() raises a position",
        Edit("WorkerState._end", "if outcome is Outcome.DONE:", "if True:"),
        schedule="test_work_that_fails_raises_no_position",
    ),
    _bug(
        "a slow handler gives up its partitions",
        "a worker keeps its partitions while its handler runs",
        Edit("WorkerState._load", "away_s >= options.takeover_s", "away_s >= options.takeover_s / 15"),
        Edit("Membership.renew", "renewal.is_busy and not own.credit", "renewal.is_busy"),
        plans="turns",
    ),
    _bug(
        "a death is not counted",
        "work that a dead worker held has failed",
        Edit("OwnersBehind.resume", "entry.failures + owner.is_suspect", "entry.failures"),
        plans="turns",
    ),
    _bug(
        "moved partitions begin with the lively owners",
        "the owner that has waited longest comes first",
        Edit("WorkerState.end", "delivery.owner.ticket = self.behind.next_ticket()", "pass"),
        plans="turns",
    ),
    _bug(
        "the first round follows the clocks",
        "owners keep their order by tickets",
        Edit("OwnersBehind._rank", "not owner.ticket, owner.ticket,", ""),
        schedule="test_the_order_of_turns_outlasts_workers_whatever_the_clocks_say",
    ),
    _bug(
        "suspects come together",
        "one suspect at a time is in the round",
        Edit("OwnersBehind.wake", "len(self._suspects) == 1", "True"),
        schedule="test_suspects_go_last_and_one_at_a_time_and_are_counted_before_they_are_handed_out",
    ),
    _bug(
        "lag is read from the first page",
        "the lag is that of all changes after the cursor, or unknown",
        Edit("_Measurement._follow", "if found.more:", "if False:"),
        schedule="test_lag_is_that_of_the_oldest_change_wherever_it_is_listed",
    ),
    _bug(
        "a backlog skips cold blocks",
        "the items after a position are also looked for in the windows that have sunk",
        Edit("later_spans", "link.needed_version(owner_hash) > place.position", "False"),
        plans="absent workers",
    ),
    _bug(
        "a deletion is lost with the log",
        "a record that loses its keys is added to the summary of deletions",
        Edit("DeletionSummary.add", "self.batches, puts, before = None, [], version", "continue"),
    ),
    _bug(
        "a replaced value is dropped with the log",
        "entries are kept before the floor rises",
        Edit("KeptChanges.keep", "floor > timeline.floor and", "floor > timeline.floor + 1 and"),
        plans="absent workers",
    ),
    _bug(
        "a whole state comes without the changes that it skips",
        "a replica gets the sender's entries before its state",
        Edit("KeptChanges.take_copies", "iter(entries)", "iter(())"),
        schedule="test_a_replica_that_has_taken_a_whole_state_has_the_changes_that_it_has_skipped",
    ),
    _bug(
        "a kept value outlasts erasure",
        "kept entries go by their age",
        Edit("OldChanges.sweep", "max(young.start, purged_us)", "purged_us"),
    ),
    _bug(
        "a backlog comes in the order of time",
        "beyond the log, items come in the order of their versions",
        Edit("Backlog._collect_keys", "deque(sorted(keys))", "deque(keys)"),
        schedule="test_late_items_beyond_the_log_come_in_the_order_of_their_writes",
    ),
    _bug(
        "a OnceKey depends on the content",
        "the alias of a OnceKey is a hash of the key alone",
        Edit("OnceKey._alias_for", 'request_id_for("once")', "request_id_for(content_of(requests))"),
    ),
]
