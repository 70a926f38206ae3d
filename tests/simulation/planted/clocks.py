"""Planted bugs in the rules for clocks, for resetting horizons, for drops, and for the ids of appends to copies."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    # ---- clocks
    Bug(
        "writes by the own clock",
        "a replica whose clock differs from its group's goes by the group's",
        [Edit("GroupClock.now_us", "own_us + self._correction_us", "own_us")],
        plans="clocks",
    ),
    Bug(
        "deletions by the own clock",
        "items expire by a time that a majority of the clocks has reached",
        [Edit("GroupClock.passed_us", "self._compare()", "return self.own_us()")],
        plans="clocks",
    ),
    Bug(
        "jump of all clocks accepted",
        "a jump of all clocks deletes nothing until it is confirmed",
        [Edit("GroupClock._compare", "self._may_follow()", "True")],
        plans="clocks",
    ),
    Bug(
        "timeline in use taken for idle",
        "a timeline is idle only when its last write is `idle_after` ago",
        [Edit("find_idle", "0 < one.written_us < min(now_us, one.now_us) - idle_us", "0 < one.written_us")],
        plans="clocks",
    ),
    Bug(
        "restart confirms a jump",
        "the expected time outlasts the process",
        [Edit("ClockMonitor.load", "self._clock.resume(self._saved_us, is_sure=self._has_saved_jump)", "pass")],
        schedule="test_only_an_operator_confirms_a_jump",
    ),
    Bug(
        "wiped replica confirms a jump",
        "a replica without an expected time takes that of a peer",
        [
            Edit("GroupClock._may_learn", "return True", "return False"),
            Edit("GroupClock._may_follow", "self._is_first and self.is_newborn()", "self._is_first"),
        ],
        plans="clock jumps",
    ),
    Bug(
        "restart of all takes a jump for their stop",
        "a jump that a replica has seen outlasts its process",
        [Edit("ClockMonitor.load", "is_sure=self._has_saved_jump", "is_sure=False")],
        plans="clock jumps",
    ),
    Bug(
        "restart of one takes a jump for its stop",
        "a replica allows for its stop only if no peer knows better",
        [
            Edit("GroupClock._may_follow", " and self._nobody_objects()", ""),
            Edit("GroupClock._learn", "self._is_sure |= is_sure", "pass"),
        ],
        plans="clock jumps",
    ),
    Bug(
        "new group confirms a jump",
        "a new group expects the time that the first one does",
        [Edit("GroupClock._may_follow", "self._is_first and self.is_newborn()", "self.is_newborn()")],
        plans="clock jumps",
    ),
    Bug(
        "sink goes by a group that has missed a jump",
        "nothing is deleted by a time that any storage node doubts",
        [Edit("SinkRun.confirmed", "min(time_us, self.unconfirmed_us)", "time_us")],
        schedule="test_a_group_that_was_stopped_during_a_jump_loses_nothing_by_it",
    ),
    Bug(
        "restart during a jump sets the time back",
        "while the clocks are not believed, a replica takes the later expected time of a peer",
        [Edit("GroupClock._learn", "max(self._expected, expected)", "self._expected")],
        schedule="test_a_restart_while_all_clocks_are_behind_dates_no_write_back",
    ),
    Bug(
        "two clocks taken the wrong way",
        "of two clocks that differ, writes go by the later and deletions by the earlier",
        [Edit("GroupClock._measure", "offsets[-needed], offsets[needed - 1]", "offsets[needed - 1], offsets[-needed]")],
        schedule="test_of_two_clocks_writes_go_by_the_later_and_deletions_by_the_earlier",
    ),
    Bug(
        "delayed clock readings believed",
        "the greatest recent reading of a peer's clock counts",
        [Edit("GroupClock._measure", "max(peer.current, peer.previous)", "peer.current")],
        schedule="test_messages_that_have_waited_do_not_put_the_time_back",
    ),
    Bug(
        "acceptor believes the proposer's time",
        "a replica notes its own time for an entry that is dated back",
        [Edit("_note_own_time", "min(map(_written_of, values)) < now_us - CLOCK_TOLERANCE_US", "False")],
        schedule="test_a_write_with_a_stale_time_keeps_its_timeline",
    ),
    Bug(
        "idle by one replica",
        "a timeline is idle only by the times of a majority that has its last entry",
        [Edit("_with_agreed_times", "len(times) >= majority", "True")],
        schedule="test_one_replica_cannot_say_that_a_timeline_is_idle",
    ),
    Bug(
        "append below the horizon",
        "a time that the store chooses has not expired",
        [Edit("Appends.keys_for", "followed + is_fine, horizon)", "followed + is_fine)")],
        schedule="test_an_append_is_never_given_an_expired_time",
    ),
    Bug(
        "page torn by expiry",
        "a page of several parts is of one horizon",
        [Edit("AsyncTable.timeline", "older.next is None", "False")],
        schedule="test_a_page_does_not_end_a_timeline_whose_rest_has_expired_meanwhile",
    ),
    # ---- units, max_ahead and max_behind
    Bug(
        "write in a former unit",
        "no write is stored in a unit that its table no longer has",
        [Edit("TimeBounds._in_other_unit", "policy.per_second != per_second", "False")],
        plans="former units",
    ),
    Bug(
        "item too far ahead",
        "a table takes no item beyond its `max_ahead`",
        [Edit("TimeBounds.refusals", "timestamp > latest", "False")],
        plans="time bounds",
    ),
    Bug(
        "item too far behind",
        "a table takes no item beyond its `max_behind`",
        [Edit("TimeBounds.refusals", "timestamp < earliest", "False")],
        plans="time bounds",
    ),
    Bug(
        "fast path ignores time bounds",
        "a request with a time out of bounds is left to the proposer",
        [Edit("Intake._propose_fast_path", "index in columns.out_of_bounds", "False")],
        plans="time bounds",
    ),
    Bug(
        "deletion held to time bounds",
        "an item of any time can be deleted",
        [Edit("TimeBounds.refusals", "message.kinds[item] not in (PUT, APPEND)", "False")],
        plans="time bounds",
    ),
    Bug(
        "retry held to time bounds",
        "a retry gets the answer of its first attempt, although the bounds have moved",
        [Edit("EntryValues.eligible", "applied is not None", "applied is not None and not waiter.out_of_bounds")],
        schedule="test_deletions_retries_and_the_stores_own_times_are_not_refused",
    ),
    # ---- writes that no read would return
    Bug(
        "hidden write",
        "an item below the horizon is refused, and not acknowledged",
        [Edit("ExpiredWrites.refusals", "self._topology is None or is_idle", "True")],
        plans="retention",
    ),
    Bug(
        "write below a hold",
        "old items are refused until every replica has the lower horizon",
        [Edit("ExpiredWrites._judge", ", core.summaries.hold(bucket, table)", "")],
        schedule="test_old_items_are_refused_until_every_replica_has_the_lower_horizon",
    ),
    Bug(
        "missed horizon",
        "a replica that lacks a horizon leaves old items to its peers",
        [Edit("ExpiredWrites._may_be_missed", "not self.needs_peer", "True")],
        schedule="test_a_replica_that_has_missed_a_horizon_hides_no_write",
    ),
    Bug(
        "horizon missed before a start",
        "a replica that has heard no peer leaves items to its peers",
        [Edit("ExpiredWrites._may_be_missed", "if self.has_heard_none:", "if False:")],
        schedule="test_a_replica_that_has_just_started_hides_no_write",
    ),
    # ---- lowering a horizon
    Bug(
        "late deletion of a reset",
        "a reset that another one has overtaken deletes no new item",
        [Edit("EntryValues._refusal", "self._has_expired(timeline, waiter.keys[0])", "True")],
        schedule="test_the_deletion_of_an_overtaken_reset_hits_nothing_new",
    ),
    Bug(
        "drop without a reset",
        "new items of a dropped table can be read",
        [Edit("drop_table", "yield from remove_horizon(view, name.encode())", "pass")],
        schedule="test_a_dropped_table_has_no_horizon_in_the_future",
    ),
    Bug(
        "held horizon swept",
        "a replica removes no rows by a horizon that is being reset",
        [Edit("Expiry.sweep", "not self.is_held(place)", "True")],
        schedule="test_a_held_horizon_removes_no_rows",
    ),
    Bug(
        "horizon lowered before all hold it",
        "a horizon is lowered only when every replica has the hold",
        [Edit("_Lowering._lower", "yield from self._await_all_replicas(held)", "pass")],
        schedule="test_a_horizon_is_not_lowered_while_a_replica_lacks_the_hold",
    ),
    Bug(
        "expired items return with a reset",
        "what is below a horizon is deleted before the horizon is lowered",
        [Edit("_Lowering.delete_expired", "bucket_prefix(min(horizons)) if horizons else b''", "None")],
        schedule="test_after_a_reset_readers_and_watchers_see_new_items",
    ),
    Bug(
        "cached page outlives a reset",
        "a page is read anew when its horizon was lowered",
        [Edit("StrongReader._finish", "slot.page.horizon > slot.horizon", "False")],
        schedule="test_after_a_reset_readers_and_watchers_see_new_items",
    ),
    # ---- drops and copies
    Bug(
        "drop skips a busy timeline",
        "a drop deletes a timeline that was written since it was listed",
        [Edit("_Drop._wipe", "while left:", "if left:")],
        plans="drops",
    ),
    Bug(
        "unconditional wipe of a busy timeline",
        "a late wipe of an interrupted drop deletes nothing after the next drop",
        [Edit("_Drop._wipe", "guard=view.seen(request.timeline)", "guard=-1")],
        schedule="test_the_late_wipe_of_a_busy_timeline_deletes_nothing_after_the_next_drop",
    ),
    Bug(
        "drop goes on after its answer",
        "no attempt of a drop with a key deletes a write that follows the answer",
        [Edit("_Drop._wipe", "self._record.require_unanswered()", "()")],
        schedule="test_an_attempt_of_a_drop_that_is_overtaken_at_any_step_spares_later_writes",
    ),
    Bug(
        "announced wipes are not stopped",
        "no attempt of a drop with a key deletes a write that follows the answer",
        [Edit("DropRecord._replacement", "self._stop_wipes(stored)", "()")],
        schedule="test_an_attempt_of_a_drop_that_is_overtaken_at_any_step_spares_later_writes",
    ),
    Bug(
        "plain id at an instant that has sunk",
        "an append replaces no copied item in a block",
        [Edit("Appends.keys_for", "timestamp <= sunk or own <= last", "own <= last")],
        plans="copies",
    ),
    Bug(
        "unique id without random bits",
        "an append replaces no item of the copy of a copy",
        [Edit("Appends.keys_for", "self._core.rng.getrandbits(64)", "0")],
        schedule="test_appends_replace_nothing_in_the_copy_of_a_copy",
    ),
    Bug(
        "append is dated like a reminder",
        "an append gets the store's time while a caller's item lies in the future",
        [Edit("ItemsAhead._is_followed", "if is_dated_ahead(key, version, written_us, per_second):", "if False:")],
        schedule="test_an_item_is_passed_over_for_as_long_as_it_lies_in_the_future",
    ),
    Bug(
        "append goes before those of a wrong clock",
        "the items that the store has dated keep their order",
        [Edit("Appends.keys_for", 'FOLLOWS_CLOCK if timestamp > latest else b""', 'b""')],
        schedule="test_appends_keep_their_order_after_a_clock_that_was_ahead",
    ),
    Bug(
        "appends share a microsecond",
        "each append without a time has a timestamp of its own, if the unit is fine enough",
        [Edit("Appends.keys_for", ">= _FINE_PER_SECOND", "< 0")],
        schedule="test_a_burst_leaves_out_the_instants_of_reminders_and_the_clock_catches_up",
    ),
    Bug(
        "shortening counts a mistyped year",
        "`keep_last` neither counts nor deletes the items that appends pass over",
        [Edit("Shortening._future", "if not per_second or", "if True or")],
        plans="mistakes",
    ),
]
