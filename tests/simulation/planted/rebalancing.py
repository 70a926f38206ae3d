"""Planted bugs in rebalancing: moving buckets and blocks between groups."""

from __future__ import annotations

from .planting import Bug, Edit

_ENDLESS_SEAL = Edit("Mover.announce", "LONGEST_SEAL_S", "math.inf")

BUGS = [
    # ---- buckets between storage groups
    Bug(
        "buckets move without a seal",
        "the old group serves nothing more when the new one begins",
        [
            Edit("share_of", "if rebalancing.sealed:", "if False:"),
            Edit("Handover.moving_list", "if message.sealed and (", "if False and ("),
        ],
        plans="moves",
        schedule="test_a_replica_that_still_serves_a_bucket_gives_no_final_list",
    ),
    Bug(
        "state of the rebalancing never flushed",
        "an idle replica flushes what a rejoin waits for",
        [Edit("Replica.waits_for_disk", "self._has_unflushed_records", "self._boot_batch > durable")],
        plans="moves",
        schedule="test_an_idle_replica_flushes_a_state_that_nobody_asks_it_to_confirm",
    ),
    Bug(
        "change begins by an old topology",
        "a change begins where the placement log says that the buckets are",
        [
            Edit("to_groups", "first if last is None else last.goal", "first"),
            Edit("to_groups", "if has_just_ended or ", "if "),
        ],
        plans="moves",
        schedule="test_an_order_that_is_repeated_as_the_change_ends_changes_nothing",
    ),
    Bug(
        "one sealed replica suffices",
        "what was chosen is known by a majority of sealed replicas only",
        [Edit("BucketCopy._majority_lists", "if is_majority(len(lists), len(nodes)) and", "if lists and")],
        plans="moves",
        schedule="test_a_copy_from_a_replica_that_was_behind_is_completed_from_a_majority",
    ),
    Bug(
        "replica not sealed answers",
        "a list is final only if its replica accepts nothing more",
        [Edit("Handover.moving_list", "if message.sealed and (", "if False and (")],
        plans="moves",
        schedule="test_a_replica_that_still_serves_a_bucket_gives_no_final_list",
    ),
    Bug(
        "open entries left behind",
        "what may have been chosen in the old group is proposed in the new one",
        [Edit("Handover.adopt", "if timeline.chosen == chosen:", "if False:")],
        plans="moves",
        schedule="test_a_replica_that_has_not_copied_a_bucket_proposes_nothing_in_it",
    ),
    Bug(
        "knowledge of the old group counts as chosen",
        "what may have been chosen in the old group is still to be decided in the new one",
        [
            Edit(
                "Handover.adopt",
                "self._acceptor.learn(timeline, OLD_BALLOT, value)",
                "self._acceptor.install(timeline, NO_BALLOT, value)",
            )
        ],
        plans="moves",
        schedule="test_an_entry_that_one_replica_had_accepted_is_still_to_be_decided",
    ),
    Bug(
        "request ids left behind",
        "a retry is applied once, also when its first attempt was applied in another group",
        [
            Edit(
                "Handover.take",
                "answer.ballot = NO_BALLOT",
                "answer.ballot = NO_BALLOT; [value.request_ids.clear() for value in getattr(answer, 'values', ())]",
            )
        ],
        plans="moves",
        schedule="test_a_write_that_is_retried_through_two_moves_is_applied_once",
    ),
    Bug(
        "served before it is copied",
        "a replica serves a bucket only after it has copied it",
        [Edit("Handover.place", "missing |= arriving - ready", "pass")],
        plans="moves",
        schedule="test_a_replica_that_has_not_copied_a_bucket_proposes_nothing_in_it",
    ),
    Bug(
        "returned bucket taken for current",
        "what a replica has of an earlier stay is not the truth",
        [Edit("Handover.place", "owned - share.moved", "owned")],
        plans="moves",
        schedule="test_a_replica_that_missed_that_a_bucket_left_and_returned_copies_it",
    ),
    Bug(
        "old place proves cached pages",
        "versions of buckets that have left are forgotten",
        [Edit("VersionTracker.forget", "if digests:", "if False:")],
        plans="moves",
        schedule="test_no_copy_and_no_former_owner_confirms_what_a_reader_has",
    ),
    Bug(
        "copies prove cached pages",
        "a replica that copies a bucket has no vote about its versions",
        [Edit("changes", "elif served is not None and", "elif False and")],
        plans="moves",
        schedule="test_no_copy_and_no_former_owner_confirms_what_a_reader_has",
    ),
    Bug(
        "old place answers readers",
        "a replica has no vote about timelines that it does not serve",
        [Edit("Replica.foreign", 'if int.from_bytes(key[:4], "big") not in owned}', "if False}")],
        plans="moves",
        schedule="test_former_owners_have_no_say_about_the_version",
    ),
    Bug(
        "states written without a condition",
        "each state of a rebalancing follows the one before",
        [Edit("write_rebalancing", ", if_version=version", "")],
        plans="moves",
        schedule="test_of_two_states_after_the_same_one_only_the_first_is_written",
    ),
    Bug(
        "old group deletes too early",
        "nothing is deleted while a replica has yet to copy it",
        [Edit("Mover._wait_for_all", "elif answer.missing or", "elif")],
        plans="moves",
        schedule="test_a_move_ends_only_when_no_replica_lacks_anything",
    ),
    Bug(
        "journal forgets a late copy",
        "a replica that copied late compares itself with its peers",
        [Edit("_take", "window.overdue += deferred", "pass")],
        plans="moves",
        schedule="test_a_replica_that_copied_late_learns_what_was_chosen_meanwhile",
    ),
    Bug(
        "lost data vouches for a bucket",
        "a replica that lost its data can't know what it had accepted before a bucket moved away",
        [Edit("Handover._unknown", "return sorted(share.gone), []", "return [], []")],
        plans="moves",
        schedule="test_a_replica_that_lost_what_it_had_sealed_has_no_say_about_it",
    ),
    Bug(
        "earlier stay taken for the last one",
        "a replica that was away during a stay has accepted nothing in it",
        [Edit("Handover._unknown", ", sorted(absent & share.gone)", ", []")],
        plans="moves",
        schedule="test_what_a_replica_has_of_an_earlier_stay_says_nothing_about_the_last_one",
    ),
    Bug(
        "votes of an earlier stay count",
        "messages of peers that do not know of a bucket's return are refused",
        [Edit("Replica.peer", " or peer_batch.placed < self.handover.since", "")],
        plans="moves",
        schedule="test_an_accept_from_before_a_return_does_not_count_after_it",
    ),
    Bug(
        "learner forgets a seal",
        "a replica that lost its data learns the state of the rebalancing before it copies",
        [Edit("Rejoin.agree", "apply(boots.rebalancing)", "pass")],
        plans="moves",
        schedule="test_a_replica_that_lost_its_data_has_its_peers_know_of_a_seal_before_it_copies_theirs",
    ),
    Bug(
        "copy from before a turn",
        "what was copied is copied again after the buckets have turned back",
        [Edit("Handover.place", "if rebalancing.turns[-1][0] <= self.version else set()", "")],
        plans="moves",
        schedule="test_what_was_copied_before_a_turn_is_copied_again",
    ),
    Bug(
        "meta row outlasts its rows",
        "nothing is applied to a timeline that has left",
        [Edit("AcceptReceiver.on_chosen_all", "not in self.core.owned", "< 0")],
        plans="moves",
        schedule="test_news_of_a_decision_that_come_after_the_seal_leave_no_meta_row_behind",
    ),
    Bug(
        "deleted records stay in memory",
        "a replica keeps nothing of buckets that it has deleted",
        [Edit("MovedCleanup.delete", "self._forget(KINDS[kind], names)", "pass")],
        plans="returns",
    ),
    Bug(
        "copied over remains",
        "nothing is copied before the remains of an earlier stay are deleted",
        [Edit("Handover.wanted", " or self._cleanup", "")],
        plans="moves",
        schedule="test_rows_of_an_earlier_rebalancing_are_deleted_before_anything_is_copied_over_them",
    ),
    Bug(
        "copies vouch before the fsync",
        "a replica has a vote about copied timelines once they are on its disk",
        [Edit("TimelineCache._keep", "timeline.last_write_batch = self._core.copied_batch", "pass")],
        plans="moves",
        schedule="test_a_replica_that_copied_late_has_no_vote_before_that_is_on_its_disk",
    ),
    Bug(
        "sealed until the mover returns",
        "no call fails because whoever moves buckets has died",
        [Edit("finish_steps", "if rebalancing == seen and", "if False and")],
        plans="dead movers",
    ),
    Bug(
        "a seal waits for all groups",
        "a handover needs only its own groups, and that of the placement log",
        [Edit("Mover._urgent_groups", "rebalancing, rebalancing.span", "rebalancing, slice(None)"), _ENDLESS_SEAL],
        plans="group down in moves",
    ),
    Bug(
        "a batch waits for all of its groups",
        "each bucket of a batch needs only its own two groups",
        [_ENDLESS_SEAL],
        plans="group down in moves",
    ),
    Bug(
        "learner trusts peers that lack a bucket",
        "a replica that lost its data copies a moved bucket from a peer that has it",
        [Edit("Rejoin._has_donor", " and not answer.missing", "")],
        plans="moves",
        schedule="test_no_replica_rejoins_from_peers_that_have_yet_to_copy_a_bucket",
    ),
    Bug(
        "calls wait for a sealed bucket",
        "calls for a sealed bucket fail at once while its new group is down",
        [Edit("RequestBatch.retry_outcome", "self._unserved.add(index)", "pass")],
        plans="group down in moves",
    ),
    Bug(
        "a time-out alone blames a group",
        "a group that answers its probe is never down",
        [Edit("Outages.timed_out", "if self.silent_s(group) >= overdue_s:", "if True:")],
        plans="group down in moves",
    ),
    # ---- blocks between cold groups
    Bug(
        "readers go by the map alone",
        "blocks are where their link says, whatever the map says by now",
        [
            Edit(
                "Routing.cold_group_with",
                "named if named != BY_THE_MAP else",
                "self._cold_view[bucket] if named >= 0 else",
            )
        ],
        schedule="test_blocks_move_to_a_new_group_and_back",
    ),
    Bug(
        "links moved before their blocks",
        "a link names a group only when all its nodes have the blocks",
        [Edit("FileWriter._copy_to_disks", "for node in nodes:", "for node in nodes[:1]:")],
        plans="cold moves",
    ),
    Bug(
        "old files not noted",
        "files that have lost their blocks to another group are removed in the end",
        [Edit("FileWriter.add_copy", "pending, [link], [", "pending, [], [")],
        plans="cold moves",
        schedule="test_the_files_that_a_move_has_emptied_leave_their_old_group",
    ),
    Bug(
        "old files sought in the new group",
        "files that have lost their blocks are removed from the group that has them",
        [
            Edit(
                "SinkRun.files_of",
                "self.view.routing.cold_group_with(link.bucket, link.cold_group)",
                "self.view.routing.cold_group_of(link.bucket)",
            )
        ],
        plans="cold moves",
        schedule="test_the_files_that_a_move_has_emptied_leave_their_old_group",
    ),
    Bug(
        "group removed with its files",
        "a group is removed only when its nodes have no file",
        [Edit("_BlockMover._check_leaving_groups", "return closed and not left", "return True")],
        plans="cold moves",
    ),
]
