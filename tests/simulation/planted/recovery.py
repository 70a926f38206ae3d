"""Planted bugs in recovery: catching up, rejoining after a loss of data, and recognising damage."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    # ---- catching up
    Bug(
        "state merged, not replaced",
        "a state transfer replaces what is there",
        [Edit("CatchUp._install", "for name in old:", "for name in ():")],
        plans="transfers",
        schedule="test_a_state_leaves_nothing_of_an_entry_that_was_not_chosen",
    ),
    Bug(
        "swap of staged rows only in memory",
        "staged rows replace the old ones in the write that installs their state",
        [Edit("Staging.swap", "self._engine.put(REDIRECT + prefix, area)", "pass")],
        plans="transfers",
    ),
    Bug(
        "cursor of staged rows only in memory",
        "the write that moves staged rows records how far they are moved",
        [Edit("Staging._move_slice", "area + following)", "area)")],
        plans="cut states",
    ),
    Bug(
        "staged rows outlive a crash",
        "a start deletes the rows of the transfers that it has ended",
        [Edit("Staging.__init__", "if area not in swapped:", "if False:")],
        plans="cut states",
    ),
    Bug(
        "state before its links",
        "a state is installed after the links that its missing rows are behind",
        [Edit("CatchUp._install_when_possible", "if system.chosen < incoming.needs_system:", "if False:")],
        plans="sinks",
        schedule="state_and_links",
    ),
    Bug(
        "old lives are heard",
        "messages of a replaced life are refused",
        [Edit("Member._take_boot_ids", "if known is not None and not follows(peer_batch, known):", "if False:")],
        plans="losses",
        schedule="old_boot",
    ),
    # ---- loss of data
    Bug(
        "vote of an old incarnation counted",
        "votes count if they are of the latest life",
        [Edit("Proposer._current", "boot_id == boot_ids[replica]", "True")],
        plans="losses",
        schedule="old_vote",
    ),
    Bug(
        "replaced replica in a majority",
        "the old process of a replaced replica is in no majority",
        [Edit("_votes_among", "current(", "dict(")],
        plans="losses",
        schedule="test_no_listing_misses_a_write_by_the_word_of_a_replaced_replica",
    ),
    Bug(
        "tables listed without incarnations",
        "an answer that counts in a majority names the incarnations",
        [Edit("_tables", "answer.incarnations = replica.core.incarnations()", "pass")],
        plans="losses",
        schedule="test_no_listing_misses_a_write_by_the_word_of_a_replaced_replica",
    ),
    Bug(
        "learner votes",
        "a replica that lost data is in no quorum until it has copied all",
        [Edit("Member.__init__", "LEARNING,", "VOTING,")],
        plans="losses",
        schedule="learner",
    ),
    Bug(
        "copied acceptance is a vote",
        "what a learner copied is knowledge, not its vote",
        [Edit("Acceptor.learn", "vote=False", "vote=True")],
        plans="losses",
        schedule="learner",
    ),
    # ---- rejoin by files
    Bug(
        "donor's vote inherited",
        "an open entry in copied files is no vote",
        [Edit("_drop_votes", "if timeline.record is not None:", "if False:")],
        plans="file rejoins",
        schedule="test_an_open_entry_in_the_files_is_no_vote",
    ),
    Bug(
        "copy's journal not cut",
        "peers compare all timelines with a copy of files",
        [Edit("adopt_rows", "engine.put(JOURNAL_KEY, cut_journal())", "pass")],
        plans="file rejoins",
        schedule="test_a_peer_that_is_behind_catches_up_from_the_copy_alone",
    ),
    Bug(
        "donor's visits not renumbered",
        "a purge visits the timelines that the donor had queued",
        [Edit("adopt_rows", "yield from _renumber_visits(engine)", "pass")],
        plans="file rejoins",
        schedule="test_a_purge_erases_what_was_hidden_in_the_files",
    ),
    Bug(
        "donor's deletions not swept",
        "the first sweep of a copy covers all its files",
        [Edit("RocksFiles.check", "is_partial=True", "is_partial=False")],
        plans="file rejoins",
        schedule="test_a_purge_erases_what_the_donor_had_deleted_but_not_compacted",
    ),
    Bug(
        "checkpoint outlives a sweep",
        "a sweep ends only when no hard link keeps the old files",
        [Edit("Compactions._do_job", "await self._drop_checkpoint()", "pass")],
        plans="file rejoins",
        schedule="test_a_purge_of_the_donor_reaches_its_checkpoint_and_the_copy_goes_on",
    ),
    Bug(
        "copied blocks not checked",
        "all blocks of copied files are read before they are used",
        [Edit("read_all_blocks", "rest.status()", "return")],
        plans="file rejoins",
        schedule="test_a_damaged_block_is_not_inherited",
    ),
    Bug(
        "only the donor is asked",
        "a learner with files still asks all peers what they have accepted",
        [Edit("Rejoin.script", "for peer in self._nodes:", "for peer in list(self._nodes)[:1]:")],
        plans="file rejoins",
        schedule="test_what_only_the_other_peer_has_accepted_survives_a_copy_of_files",
    ),
    Bug(
        "copy outvotes the third replica",
        "a donor and its unchecked copy are no majority for a repair",
        [Edit("conclusion", "difference(_copies(current))", "difference()")],
        plans="file rejoins",
        schedule="test_a_wrong_timeline_of_the_donor_is_an_alarm_and_no_majority",
    ),
    # ---- bad blocks
    Bug(
        "vote after forgetting",
        "a replica abstains for the timelines whose votes it has lost",
        [Edit("note_gaps", "items=items, votes=votes, names=names", "items=items")],
        plans="bad blocks",
    ),
    Bug(
        "damage read as absence",
        "a timeline whose items were in a bad block is lost",
        [Edit("note_gaps", "items=items,", "")],
        plans="bad blocks",
    ),
    Bug(
        "lost timeline served by the next life",
        "the record of what is lost holds until a timeline is whole",
        [Edit("Relearning.finish", "= sorted([*batch.unrecoverable, *self._copies])", "= []")],
        plans="bad blocks",
    ),
    Bug(
        "learner trusts a peer's gaps",
        "what a peer has lost, a learner has lost too",
        [Edit("Learning.take", "if answer.lost:", "if False:")],
        plans="bad blocks",
        schedule="test_a_learner_has_lost_what_its_peer_has_lost",
    ),
    Bug(
        "votes of peers not adopted",
        "a replica that has lost its votes takes over what its peers have accepted",
        [Edit("Relearning._is_whole", "self._learning.adopt(timeline, votes)", "pass")],
        plans="bad blocks",
        schedule="test_a_value_that_a_forgotten_vote_may_have_chosen_is_relearned",
    ),
    Bug(
        "tasks in a bad block forgotten",
        "the tasks of a bucket run again if a bad block may have had some",
        [Edit("_revisit", "for entry in _entries_with_tasks(core, timeline):", "for entry in ():")],
        plans="bad blocks anywhere",
        schedule="test_summaries_and_marks_of_wipes_are_derived_again",
    ),
    # ---- accepted losses
    Bug(
        "accepted timeline goes back",
        "an accepted timeline jumps above every version that can exist",
        [
            Edit("Rebuild.install", "max(self._fence, self._known + JUMP)", "self._whole_to"),
            Edit("Rebuild.install", "accepted.fence(self._key, version)", "accepted.fence(self._key, self._fence)"),
        ],
        plans="accepted losses",
        schedule="test_no_version_is_given_twice_although_the_only_good_copy_lags",
    ),
    Bug(
        "old links taken on trust",
        "no live file is removed: links are never taken from a copy that may lag",
        [
            Edit(
                "Relearning._from_peers",
                "core = self._core",
                "core = self._core\n    if is_system(key) and peers.whole:\n"
                "        return _anew(peers.source, peers.version, [])",
            )
        ],
        plans="accepted losses",
        schedule="test_old_links_are_refused_before_anything_is_changed_and_no_live_file_goes",
    ),
    Bug(
        "fence of a rebuild ignored",
        "no majority goes on below the version of a rebuilt timeline",
        [Edit("Relearning._from_peers", "if len(peers.whole) < core.majority:", "if False:")],
        plans="accepted losses",
        schedule="test_a_replica_with_a_fence_takes_no_copy_below_it",
    ),
    # ---- damage and transient errors
    Bug(
        "passing error taken for damage",
        "only what the engine names as damage counts as such",
        [
            Edit(
                "indicates_damage",
                "return text.startswith(_DAMAGED) and not _SYSTEM_ERROR.search(text)",
                "return not text.startswith('IO error')",
            )
        ],
        plans="complaints",
    ),
    Bug(
        "damage believed at once",
        "data that look damaged are checked again for some seconds",
        [Edit("LifeCycle._reason_to_keep_data", "if self._node.now() - since < DAMAGED_FOR_S:", "if False:")],
        plans="complaints",
    ),
    Bug(
        "data given up beside a lost replica",
        "no replica gives its data up while another one does not vote",
        [Edit("LifeCycle._reason_to_keep_data", "if missing:", "if False:")],
        plans="complaints",
    ),
    Bug(
        "writes behind a gap count",
        "the log is cut at the first gap that a power failure has left",
        [Edit("unbroken", "if batch.first > last + 1 or number and batch.first != last + 1:", "if False:")],
        plans="power cuts",
    ),
    Bug(
        "unflushed gap taken for damage",
        "what was never flushed may be missing",
        [
            Edit(
                "find_gap",
                "require_flushed(place, last, flushed)",
                "require_flushed(place, last, flushed if behind is None else last + 1)",
            )
        ],
        plans="power cuts",
    ),
    Bug(
        "flushed writes missing from the log",
        "a log that ends before the mark of the last flush is damaged",
        [Edit("require_flushed", "if last < flushed:", "if False:")],
        plans="lost ends",
    ),
]
