"""Planted bugs in the path of a write: disk, proposers, acceptors and request ids."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    # ---- disk and restart
    Bug(
        "answer before fsync",
        "an acceptance is answered when it is on disk",
        [Edit("Acceptor.on_accept", "message.ballot), timeline.last_write_batch)", "message.ballot))")],
    ),
    Bug(
        "own vote before fsync",
        "a proposer counts its own vote when it is on disk",
        [
            Edit(
                "Proposer.durable",
                "ready = [vote for vote in self._own_votes if vote.batch <= self.core.durable]",
                "ready = list(self._own_votes)",
            )
        ],
        plans="restarts",
        schedule="test_a_flush_of_earlier_batches_does_not_count_the_proposer_s_vote",
    ),
    Bug(
        "flush in place left out",
        "what waits for the disk goes on when it was flushed, by whomever",
        [Edit("Flusher._flush_in_place", "sync()", "pass")],
    ),
    Bug(
        "first entry without a meta row",
        "every timeline with any state has a meta row",
        [
            Edit("entry_rows", "if not timeline.chosen:", "if False:"),
            Edit("MetaRows.save_many", "self._engine.put_all(*loops.meta_rows(timelines))", "pass"),
        ],
    ),
    Bug(
        "promise not written",
        "a promise is durable before it is given",
        [Edit("Acceptor.promise", "self.core.meta_rows.save(timeline)", "")],
    ),
    Bug(
        "promise forgotten in a restart",
        "a promise binds all later lives",
        [Edit("MetaRows._from_rows", "if meta.promised_entry == timeline.chosen + 1:", "if False:")],
        plans="restarts",
        schedule="regained_right",
    ),
    Bug(
        "ballot reused after a restart",
        "no ballot is used by two lives",
        [Edit("Identity.boot_number", "return self.boot << TOKEN_BITS | self.token", "return 1")],
        plans="restarts",
    ),
    Bug(
        "memory ahead of the engine after a restart",
        "an accepted entry is not yet a chosen one",
        [
            Edit(
                "MetaRows._from_rows",
                "if meta.promised_entry ==",
                "timeline.record and timeline.apply(timeline.record.chosen_ballot)\n    if meta.promised_entry ==",
            )
        ],
    ),
    Bug(
        "memory behind the engine after a restart",
        "a later record proves that the one before was chosen",
        [
            Edit(
                "MetaRows._from_rows",
                "timeline.apply(timeline.record.chosen_ballot)\n        if entry",
                "break\n        if entry",
            )
        ],
        schedule="fsync",
    ),
    Bug(
        "meta row taken for current",
        "only a clean version proves that nothing follows a meta row",
        [Edit("MetaRows.read", "loops.chosen_of(found) == clean", "True")],
        schedule="test_an_open_entry_behind_a_current_meta_row_is_not_overlooked",
    ),
    Bug(
        "torn write of many items",
        "the record and the rows of an entry are one write",
        [
            Edit(
                "Acceptor._begin_write",
                "core.engine.put_all(names, rows)",
                "core.engine.put(names[0], rows[0]); core.engine.commit(); core.engine.put_all(names[1:], rows[1:])",
            )
        ],
        plans="restarts",
        schedule="fsync",
    ),
    Bug(
        "version cache ahead of the engine",
        "a version is clean in the cache when all of it is on disk",
        [Edit("changes", "elif timeline.last_write_batch > durable:", "elif False:")],
    ),
    Bug(
        "version cache behind the engine",
        "an entry of the version cache is marked before the engine is handed what comes after it",
        [Edit("VersionTracker.flush", "self.cache.mark_dirty(dirty)", "pass")],
    ),
    Bug(
        "torn row of the version cache taken over",
        "a row that a crash left in the middle of a move is emptied",
        [
            Edit(
                "VersionCache._take_over",
                "np.flatnonzero(self._sequence & np.uint64(1))",
                "np.flatnonzero(self._sequence & np.uint64(0))",
            )
        ],
        plans="torn caches",
    ),
    Bug(
        "version cache of another life taken over",
        "a version cache belongs to the life that follows the one that wrote it, of the same incarnation",
        [
            Edit(
                "VersionCache._take_over",
                "if owner.past is None or found != (*head, owner.past, 1):",
                "if found[:4] != head[:4]:",
            )
        ],
        plans="losses",
    ),
    # ---- proposers and acceptors
    Bug(
        "second value in round 0",
        "the right to round 0 of an entry is used once",
        [Edit("Timeline.is_unused", "and self.accepted == NO_BALLOT", "")],
        plans="duels",
        schedule="first_entry",
    ),
    Bug(
        "round 0 outlives a promise",
        "who has promised a higher round does not use round 0",
        [
            Edit("Timeline.is_unused", "self.promised == NO_BALLOT and", ""),
            Edit("Timeline.may_accept", "and ballot >= self.promised", ""),
        ],
        plans="duels",
        schedule="own_promise",
    ),
    Bug(
        "round 0 for every life of a replica",
        "the right to round 0 dies with the life that has it",
        [Edit("must_offer", "timeline.origin != boot_id if", "False if")],
        plans="restarts",
        schedule="test_an_offer_yields_to_the_chosen_value_of_an_earlier_boot",
    ),
    Bug(
        "an offer replaces a lower ballot",
        "a peer accepts an offer only if it has accepted nothing else",
        [Edit("Acceptor.claim_holds", "if must_offer(boot_id, timeline) and", "if False and")],
        plans="restarts",
        schedule="test_an_offer_yields_to_the_chosen_value_of_an_earlier_boot",
    ),
    Bug(
        "an offer is stored as a vote",
        "the proposer's copy of an offer is below all ballots",
        [Edit("Proposal.stored_ballot", "OFFERED if self.is_open_offer else self.ballot", "self.ballot")],
        plans="restarts",
        schedule="test_an_offer_that_no_peer_has_accepted_is_outranked_also_after_a_restart",
    ),
    Bug(
        "a vote for an offer that no peer has",
        "the proposer votes for its offer only after a peer",
        [Edit("Proposer._advance", " and self._current(self._votes_of(proposal))", "")],
        plans="restarts",
        schedule="test_an_offer_that_no_peer_has_accepted_is_outranked_also_after_a_restart",
    ),
    Bug(
        "an offer counts as a vote",
        "a majority of votes chooses",
        [Edit("_own_vote", "OFFER if accept.proposal.is_offer else phase", "phase")],
        plans="restarts",
        schedule="test_an_offer_is_acknowledged_only_with_two_votes",
    ),
    Bug(
        "a vote for an offer below a promise",
        "a promise excludes lower ballots",
        [Edit("Proposer._vote_for_offer", "if not self._may_vote(timeline, proposal, now):", "if False:")],
        plans="restarts",
        schedule="test_a_promise_keeps_the_proposer_from_voting_for_its_offer",
    ),
    Bug(
        "claim to round 0 not checked",
        "acceptors check a claim to round 0 against entry e-1",
        [
            Edit("may_propose", "earliest <= timeline.origin <= boot_id", "True"),
            Edit("must_offer", "timeline.origin != boot_id if", "False if"),
        ],
        plans="duels",
        schedule="lost_right",
    ),
    Bug(
        "accepts below its promise",
        "a promise excludes lower ballots",
        [Edit("Timeline.may_accept", "and ballot >= self.promised", "")],
        plans="duels",
        schedule="duel",
    ),
    Bug(
        "value of the lowest ballot",
        "a proposer is bound to the value of the highest ballot in its promises",
        [
            Edit(
                "Proposer.on_promise",
                "max(proposal.promises.values(),",
                "min(proposal.promises.values(),",
            )
        ],
        plans="duels",
        schedule="keeps_origin",
    ),
    Bug(
        "one vote suffices",
        "an entry is chosen by a majority",
        [Edit("Proposer.on_accepted", "if not self._is_majority(self._votes_of(proposal)):", "if False:")],
    ),
    Bug(
        "chosen at another ballot",
        "word that an entry is chosen counts only at the ballot at which it was accepted",
        [Edit("Timeline.has_accepted", "self.accepted == ballot != NO_BALLOT", "self.accepted != NO_BALLOT")],
        plans="duels",
        schedule="very_ballot",
    ),
    Bug(
        "rows of a replaced value stay",
        "the rows of an accepted value go when it is replaced",
        [Edit("Acceptor._write_entry", "if old not in kept:", "if False:")],
        plans="rivals",
    ),
    # ---- accept batches
    Bug(
        "flight answered before fsync",
        "acceptances of a flight are answered when all of them are on disk",
        [Edit("AcceptReceiver.on_accepts", "pack_u32(others)), after)", "pack_u32(others)))")],
    ),
    Bug(
        "vote for a flight counted for all of it",
        "an answer to a flight says nothing about the entries that it leaves out",
        [Edit("Proposer.on_accepted_all", "others = set(unpack_u32(message.others))", "others: set[int] = set()")],
        plans="duels",
    ),
    # ---- requests
    Bug(
        "retried request applied twice",
        "request ids are checked at each proposal",
        [Edit("Timeline.entry_of", "self.ids.get(request_id, 0)", "0")],
        schedule="test_a_retried_request_is_applied_once_by_whichever_replica",
    ),
    Bug(
        "request ids lost in a state transfer",
        "request ids go with the timeline's state",
        [
            Edit(
                "CatchUp._send_state",
                "ids = [(entry, record.request_ids) for entry, record in recent]",
                "ids = [(version, [])]",
            )
        ],
    ),
    Bug(
        "request ids lost in a restart",
        "request ids are read back from the log",
        [Edit("RequestIds._first_to_read", "max(timeline.log_low, ", "max(timeline.chosen, ")],
        plans="lost answers",
    ),
    Bug(
        "stamp not raised by an entry",
        "no chosen request has a greater stamp than its timeline",
        [Edit("Timeline.apply", "self.raise_stamp(record.request_ids)", "pass")],
        schedule="test_a_request_of_several_items_reads_no_ids_either",
    ),
    Bug(
        "stamp not raised by a state",
        "the ids that a state brings count for the stamp",
        [Edit("put_state", "timeline.raise_stamp(request_ids)", "pass")],
        schedule="test_the_ids_of_a_state_count_for_the_stamp",
    ),
    Bug(
        "stale request taken",
        "a request older than the remembered ids is refused",
        [Edit("Timeline.is_stale", "seen < self.chosen - window or", "")],
        plans="transfers",
        schedule="stale",
    ),
    Bug(
        "conditional write shares an entry",
        "a conditional write is alone in its entry",
        [Edit("EntryValues.form", "alone = waiter.if_version >= 0", "alone = False")],
        plans="conditions",
    ),
    Bug(
        "condition not checked",
        "if_version=v is applied as entry v+1 only",
        [Edit("Timeline.has_passed", "0 <= version < self.chosen", "False")],
    ),
    Bug(
        "unknown outcome reported as unavailable",
        "Unavailable means surely not applied",
        [Edit("Proposer._expire", "UNKNOWN if waiter.sent else UNAVAILABLE", "UNAVAILABLE")],
        schedule="test_without_a_majority_a_write_ends_with_unknown_and_is_settled_later",
    ),
]
