"""Planted bugs of the move of buckets between groups that the simulation must find (see `planted.py`)."""

from __future__ import annotations

from .planting import Bug, Edit


def _bug(name: str, rule: str, *changes: tuple[str, str, str], test: str = "", plans: str = "moves") -> Bug:
    return Bug(name, rule, tuple(Edit(*change) for change in changes), plans, (test,) if test else ())


GROWTH_BUGS = [
    _bug(
        "buckets move without a seal",
        "the old group serves nothing more when the new one begins",
        ("growth:share_of", "if growth.sealed:", "if False:"),
        ("paxos.handover:Handover.moving_list", "if message.sealed and (", "if False and ("),
        test="paxos/test_late_replicas:test_a_replica_that_still_serves_a_bucket_gives_no_final_list",
    ),
    _bug(
        "state of the growth never flushed",
        "an idle replica flushes what a rejoin waits for",
        ("paxos.replica:Replica.waits_for_disk", "self._has_unflushed_records", "self._life_noted_in > durable"),
        test="paxos/test_late_replicas:test_an_idle_replica_flushes_a_state_that_nobody_asks_it_to_confirm",
    ),
    _bug(
        "change begins by an old topology",
        "a change begins where the placement log says that the buckets are",
        ("scaling.placement_log:to_groups", "first if last is None else last.goal", "first"),
        ("scaling.placement_log:to_groups", "if has_just_ended or ", "if "),
        test="scaling/test_orders:test_an_order_that_is_repeated_as_the_change_ends_changes_nothing",
    ),
    _bug(
        "one sealed replica suffices",
        "what was chosen is known by a majority of sealed replicas only",
        ("storage.bucket_copies:BucketCopy._majority_lists", "if len(lists) > len(nodes) // 2 and", "if lists and"),
        test="paxos/test_late_replicas:test_a_copy_from_a_replica_that_was_behind_is_completed_from_a_majority",
    ),
    _bug(
        "replica not sealed answers",
        "a list is final only if its replica accepts nothing more",
        ("paxos.handover:Handover.moving_list", "if message.sealed and (", "if False and ("),
        test="paxos/test_late_replicas:test_a_replica_that_still_serves_a_bucket_gives_no_final_list",
    ),
    _bug(
        "open entries left behind",
        "what may have been chosen in the old group is proposed in the new one",
        ("paxos.handover:Handover.adopt", "if timeline.chosen == chosen:", "if False:"),
        test="paxos/test_late_replicas:test_a_replica_that_has_not_copied_a_bucket_proposes_nothing_in_it",
    ),
    _bug(
        "knowledge of the old group counts as chosen",
        "what may have been chosen in the old group is still to be decided in the new one",
        (
            "paxos.handover:Handover.adopt",
            "self._acceptor.learn(timeline, OLD_BALLOT, value)",
            "self._acceptor.install(timeline, NO_BALLOT, value)",
        ),
        test="paxos/test_late_replicas:test_an_entry_that_one_replica_had_accepted_is_still_to_be_decided",
    ),
    _bug(
        "request ids left behind",
        "a retry is applied once, also when its first attempt was applied in another group",
        (
            "paxos.handover:Handover.take",
            "answer.ballot = NO_BALLOT",
            "answer.ballot = NO_BALLOT; [value.request_ids.clear() for value in getattr(answer, 'values', ())]",
        ),
        test="paxos/test_late_replicas:test_a_write_that_is_retried_through_two_moves_is_applied_once",
    ),
    _bug(
        "served before it is copied",
        "a replica serves a bucket only after it has copied it",
        ("paxos.handover:Handover.place", "missing |= arriving - ready", "pass"),
        test="paxos/test_late_replicas:test_a_replica_that_has_not_copied_a_bucket_proposes_nothing_in_it",
    ),
    _bug(
        "returned bucket taken for current",
        "what a replica has of an earlier stay is not the truth",
        ("paxos.handover:Handover.place", "owned - share.moved", "owned"),
        test="paxos/test_late_replicas:test_a_replica_that_missed_that_a_bucket_left_and_returned_copies_it",
    ),
    _bug(
        "old place proves cached pages",
        "versions of buckets that have left are forgotten",
        ("paxos.versions:VersionTracker.forget", "if digests:", "if False:"),
        test="paxos/test_late_replicas:test_no_copy_and_no_former_owner_confirms_what_a_reader_has",
    ),
    _bug(
        "copies prove cached pages",
        "a replica that copies a bucket has no vote about its versions",
        ("paxos.loops:changes", "elif served is not None and", "elif False and"),
        test="paxos/test_late_replicas:test_no_copy_and_no_former_owner_confirms_what_a_reader_has",
    ),
    _bug(
        "old place answers readers",
        "a replica has no vote about timelines that it does not serve",
        (
            "paxos.replica:Replica.foreign",
            'if int.from_bytes(key[:4], "big") not in owned}',
            "if False}",
        ),
        test="paxos/test_late_replicas:test_former_owners_have_no_say_about_the_version",
    ),
    _bug(
        "states written without a condition",
        "each state of the growth follows the one before",
        ("scaling.placement_log:write_growth", ", if_version=version", ""),
        test="scaling/test_mover_steps:test_of_two_states_after_the_same_one_only_the_first_is_written",
    ),
    _bug(
        "old group deletes too early",
        "nothing is deleted while a replica has yet to copy it",
        ("scaling.mover:Mover._wait_for_all", "elif answer.missing or", "elif"),
        test="scaling/test_mover_steps:test_a_move_ends_only_when_no_replica_lacks_anything",
    ),
    _bug(
        "journal forgets a late copy",
        "a replica that copied late compares itself with its peers",
        ("storage.catch_up:_take", "window.overdue += put_off", "pass"),
        test="paxos/test_late_replicas:test_a_replica_that_copied_late_learns_what_was_chosen_meanwhile",
    ),
    _bug(
        "lost data vouches for a bucket",
        "a replica that lost its data can't tell what it had accepted before a bucket left",
        ("paxos.handover:Handover._unknown", "return sorted(share.gone), []", "return [], []"),
        test="paxos/test_handover:test_a_replica_that_lost_what_it_had_sealed_has_no_say_about_it",
    ),
    _bug(
        "earlier stay taken for the last one",
        "a replica that was away during a stay has accepted nothing in it",
        ("paxos.handover:Handover._unknown", ", sorted(absent & share.gone)", ", []"),
        test="paxos/test_handover:test_what_a_replica_has_of_an_earlier_stay_says_nothing_about_the_last_one",
    ),
    _bug(
        "votes of an earlier stay count",
        "messages of peers that do not know of a bucket's return are refused",
        ("paxos.replica:Replica.peer", " or batch.placed < self.handover.since", ""),
        test="paxos/test_late_replicas:test_an_accept_from_before_a_return_does_not_count_after_it",
    ),
    _bug(
        "learner forgets a seal",
        "a replica that lost its data hears of the growth before it copies",
        ("storage.rejoin:Rejoin.agree", "hear(lives.growth)", "pass"),
        test="paxos/test_late_replicas:test_a_replica_that_lost_its_data_has_its_peers_know_of_a_seal_before_it_copies_theirs",
    ),
    _bug(
        "copy from before a turn",
        "what was copied is copied again after the buckets have turned back",
        ("paxos.handover:Handover.place", "if growth.turns[-1][0] <= self.version else set()", ""),
        test="paxos/test_late_replicas:test_what_was_copied_before_a_turn_is_copied_again",
    ),
    _bug(
        "mark outlasts its rows",
        "nothing is applied to a timeline that has left",
        ("paxos.flights:Arrivals.on_chosen_all", "not in self.core.owned", "< 0"),
        test="paxos/test_returning_buckets:test_news_of_a_decision_that_come_after_the_seal_leave_no_mark_behind",
    ),
    _bug(
        "deleted records stay in memory",
        "a replica keeps nothing of buckets that it has deleted",
        ("paxos.remains:Remains.delete", "self._forget(KINDS[kind], names)", "pass"),
        plans="returns",
    ),
    _bug(
        "copied over remains",
        "nothing is copied before the remains of an earlier stay are deleted",
        ("paxos.handover:Handover.wanted", " or self._remains", ""),
        test="paxos/test_late_replicas:test_rows_of_an_earlier_growth_are_deleted_before_anything_is_copied_over_them",
    ),
    _bug(
        "copies vouch before the fsync",
        "a replica has a vote about copied timelines once they are on its disk",
        ("paxos.state:ReplicaState._from_rows", "timeline.dirty = self.copied_in", "pass"),
        test="paxos/test_late_replicas:test_a_replica_that_copied_late_has_no_vote_before_that_is_on_its_disk",
    ),
    _bug(
        "sealed until the mover returns",
        "no call fails because whoever moves buckets has died",
        ("scaling.unfinished_steps:finish_steps", "if growth == seen and", "if False and"),
        plans="dead movers",
    ),
]
