"""Planted bugs in the sink, and in the eviction of what has sunk."""

from __future__ import annotations

from .planting import Bug, Edit

BUGS = [
    # ---- eviction
    Bug(
        "evicted before the link is chosen",
        "a replica applies a link, and evicts what it covers, when it is chosen",
        [
            Edit(
                "Acceptor.try_accept",
                "self.accept(timeline, ballot, message.value)",
                "self.accept(timeline, ballot, message.value)\n"
                "        is_system(timeline.key) and self.choose(timeline, timeline.accepted)",
            )
        ],
        plans="sinks",
    ),
    Bug(
        "floor not raised by an eviction",
        "the log is not asked for rows that were evicted",
        [
            Edit("Maintenance._delete", "max(timeline.floor, *map(version_of, names))", "timeline.floor"),
            Edit("PlainEvictions.evict", "max(old.timeline.floor, newest)", "old.timeline.floor"),
        ],
        plans="sunk deletions",
    ),
    Bug(
        "rows of an earlier slice evicted",
        "an eviction reads a timeline's rows in the slice in which it finds the timeline current",
        [Edit("Maintenance._evict_table", "core.timelines.load(", "(yield True) or core.timelines.load(")],
        schedule="test_an_entry_that_arrives_during_an_eviction_is_evicted_too",
    ),
    Bug(
        "eviction forgets request ids",
        "records that go with their rows leave their greatest stamp",
        [Edit("PlainEvictions._delete", "floor, stamp,", "floor, 0,")],
        schedule="test_old_log_records_go_with_their_rows_and_a_late_retry_is_refused",
    ),
    Bug(
        "eviction deletes young records",
        "a record stays for retries until it is old",
        [Edit("PlainEvictions._records", "and is_old(core, record.written)", "")],
        schedule="test_young_log_records_outlast_their_rows",
    ),
    Bug(
        "rows newer than the link evicted together",
        "a link covers no row above the version that was read",
        [Edit("EvictionRule.covers", "version <= self.version and", "0 < self.version and")],
        schedule="test_evicting_many_timelines_at_once_leaves_what_single_evictions_and_visits_would",
    ),
    Bug(
        "rows written late evicted together",
        "a link covers no row that was written after its cut-off",
        [Edit("PlainEvictions._covered_version", "rule.covers(newest, written)", "rule.covers(newest, 0)")],
        schedule="test_evicting_many_timelines_at_once_leaves_what_single_evictions_and_visits_would",
    ),
    # ---- cohorts
    Bug(
        "link for rows that were not read",
        "out of its turn, a wiped timeline is read again with the run's cut-offs",
        [Edit("Sinker._scan", "if not scanned.timelines:", "if True:")],
        schedule="test_deletions_and_policies_do_not_wait_for_a_cohort",
    ),
    Bug(
        "wiped rows wait for their turn",
        "the next run takes wiped rows out of the blocks of any bucket",
        [Edit("Sinker._windows", "if window.due", "if False")],
        schedule="test_deletions_and_policies_do_not_wait_for_a_cohort",
    ),
    Bug(
        "failed turn recorded",
        "a turn of which anything was left stays due",
        [Edit("Cohorts.changes", "(period, cohort) in self._left", "False")],
        schedule="test_a_cohort_that_fails_is_repeated_by_the_next_run",
    ),
    Bug(
        "small window misses its turn",
        "a window waits for more rows only if its next turn is within max_wait",
        [Edit("Cohorts.choose", "max(period_s, cadence.next_in_s)", "0")],
        schedule="test_a_daily_run_takes_a_seventh_of_the_buckets_and_a_run_by_hand_all",
    ),
    # ---- runs of the sink
    Bug(
        "late write ignored by the sink",
        "the next generation of a block has the newest row of each item",
        [Edit("_newest", "if held is None or row[3] >= held[3]:", "if held is None:")],
        plans="sinks",
    ),
    Bug(
        "linked before all copies",
        "a link is written when all cold nodes have the file",
        [Edit("FileWriter._copy_to_disks", "for node in nodes:", "for node in nodes[:-1]:")],
        plans="sinks",
    ),
    Bug(
        "two sinks at once",
        "the links of a bucket are written on condition that nobody else did",
        [Edit("FileWriter._link", ", if_version=pending.system_version", "")],
        plans="stalled sinks",
    ),
    Bug(
        "epoch taken by two runs",
        "a run takes its epoch on condition that nobody else did",
        [Edit("Epoch._put", ", if_version=version", "")],
        plans="sinks",
    ),
    Bug(
        "cold node hears a stale run",
        "a cold node takes no file of a run when it has heard of a later one",
        [Edit("check_epoch", "if epoch < known:", "if False:")],
        plans="sinks",
    ),
    Bug(
        "file removed within its grace",
        "a file stays for a while after its last block was replaced",
        [Edit("GarbageCollector._remove_dead", "and file.dead_us <= latest_us", "")],
        plans="sinks",
    ),
    Bug(
        "grace counted from the note",
        "the time of grace begins when no link names the file any more, not when that is planned",
        [Edit("GarbageCollector._record_verdict", "dead_us=self._run.time_us()", "dead_us=file.noted_us")],
        plans="stalled sinks",
    ),
    Bug(
        "garbage removed though named",
        "a file goes only when no link names it",
        [Edit("_is_empty", "return file is not None and not file.live_bytes", "return file is not None")],
        plans="sinks",
    ),
    Bug(
        "orphan removed without a fence",
        "links that may still arrive are fenced before a file is taken for garbage",
        [
            Edit(
                "_fence",
                "outcomes = yield from write(run.view, requests, run.settings.write_timeout_s)",
                "outcomes = (yield []) or [1] * len(requests)",
            )
        ],
        plans="sinks",
        schedule="test_a_stale_run_cannot_link_a_file_that_was_removed_as_an_orphan",
    ),
    Bug(
        "crashed run forgotten",
        "the files of a run that did not end are looked for",
        [Edit("RunRecord.following", "if self.state != CLEAN:", "if False:")],
        plans="sinks",
    ),
    Bug(
        "replaced file not noted",
        "a file that loses its blocks is noted before it does",
        [Edit("FileWriter.replace", "if file not in files}", "if False}")],
        plans="sinks",
    ),
    Bug(
        "wiped rows carried along",
        "a rewrite leaves out what was wiped, of whatever owner",
        [Edit("merge_window", "wiped.get(owner, 0), floor)", "0, floor)")],
        plans="sinks",
    ),
    Bug(
        "rewritten file loses rows",
        "a rewrite keeps each row that is alive",
        [Edit("Sinker._write_windows", "window, old_rows, wiped", "window, old_rows[-1:], wiped")],
        plans="sunk deletions",
    ),
    Bug(
        "erased row forgets what hid it",
        "a link without a replaced row makes replicas wait for the entry that replaced it",
        [Edit("without_hidden", "if entry:", "if False:"), Edit("as_cleaned", ", later=sorted(later.items())", "")],
        plans="sinks",
    ),
    Bug(
        "erasure takes rows of other items",
        "a row is erased only for a newer row of its own item",
        [Edit("_hidden_by", "facts.items.get((owner, key), 0)", "max(facts.items.values(), default=0)")],
        plans="sinks",
    ),
    Bug(
        "erasure copies a part of a window",
        "all blocks of a link move to the new file",
        [
            Edit(
                "ColdErasure._copy_live",
                "pending, link, dict(",
                "pending, msgspec.structs.replace(link, blocks=link.blocks[1:]), dict(",
            )
        ],
        plans="sinks",
    ),
    Bug(
        "erasure leaves dead blocks",
        "a round rewrites each file that has a dead block",
        [Edit("ColdErasure._rewrite_part", "named[name].live_bytes < footer.block_bytes", "False")],
        plans="sinks",
    ),
    Bug(
        "erasure leaves replaced rows",
        "a round takes rows out of blocks whose tombstone or newer value has not sunk",
        [Edit("suspect_links", "hiding[at][owner] = version", "pass")],
        plans="sunk deletions",
    ),
    Bug(
        "file with a dead block counts as whole",
        "a link has the size of all blocks of its file, not only of its own",
        [
            Edit(
                "ColdErasure._rewrite_files",
                "named[name].live_bytes != named[name].block_bytes",
                "not named[name].block_bytes",
            )
        ],
        plans="sinks",
    ),
    Bug(
        "blocks count as clean for good",
        "a later deletion has an owner's blocks checked again",
        [
            Edit(
                "suspect_links",
                "entry > clean.get(timeline_hash(link.table, one), 0)",
                "timeline_hash(link.table, one) not in clean",
            )
        ],
        schedule="test_a_round_reads_no_file_for_deletions_that_it_has_erased_but_erases_later_ones",
    ),
    # ---- subtasks
    Bug(
        "task of a fenced run goes on",
        "a share stops when a later run has taken the record",
        [Edit("SubtaskEpoch._read", "head.prefix != self._head.prefix", "False")],
        schedule="test_a_task_that_outlives_its_run_is_fenced",
    ),
    Bug(
        "task of an ended run goes on",
        "a share stops when its run has ended",
        [Edit("SubtaskEpoch._read", "head.state != RUNNING", "False")],
        schedule="test_a_task_that_outlives_its_run_is_fenced",
    ),
    Bug(
        "late task fences its successor",
        "an attempt at a share does not take the section from a later one",
        [Edit("SubtaskEpoch._successor", "last.taken_by >= self._attempt", "False")],
        plans="shares",
    ),
    Bug(
        "repeated share has the epoch of its run",
        "each attempt at a share has an epoch of its own, by which cold nodes fence the one before",
        [Edit("SubtaskEpoch._successor", "epoch=version + 1", "epoch=self._head.epoch")],
        plans="shares",
    ),
    Bug(
        "epoch below those of the shares",
        "a run that follows shares has a greater epoch than all of them",
        [Edit("Epoch._successor", "if last.sections else", "if False else")],
        plans="shares",
    ),
    Bug(
        "sections joined without their notes",
        "an undivided run knows of the files that shares have noted or left",
        [Edit("joined", "[file for section in sections for file in section.lost]", "[]")],
        schedule="test_the_record_is_joined_and_split_again_with_all_that_it_knows",
    ),
    Bug(
        "round without a group counts",
        "a round of erasure that has left out a group does not count",
        [Edit("ColdErasure._leave_out_down_groups", "if down:", "if False:")],
        schedule="test_a_round_that_has_left_out_a_group_does_not_count",
    ),
    # ---- merged windows, and windows in several files
    Bug(
        "merged links deleted without their file",
        "if a disk is full, the links of old windows stay",
        [
            Edit(
                "PendingLinks.without_files",
                "self.expiry, replaced",
                "self.expiry, [LinkChange([], one.deleted) for one in self.changes], replaced",
            ),
            Edit(
                "FileWriter._flush",
                "if pending.expiry]",
                "if pending.expiry or any(one.deleted for one in pending.changes)]",
            ),
        ],
        schedule="test_no_link_goes_if_a_full_disk_refuses_the_merged_window",
    ),
    Bug(
        "merge written in two entries",
        "one entry writes the merged link and deletes the others",
        [
            Edit(
                "_writes",
                "steps.append([*puts, *[(DELETE, link.key, b'') for link in change.deleted]])",
                "steps += [puts, *[[(DELETE, link.key, b'')] for link in change.deleted]]",
            ),
            Edit("_writes", "> _WRITE_BYTES", "> 0"),
        ],
        plans="merges",
    ),
    Bug(
        "merged link evicts late rows",
        "a merge takes the late rows that its rules cover",
        [Edit("merged_window", "[*with_rows, ", "[")],
        plans="merges",
    ),
    Bug(
        "merged without a rule for each owner",
        "windows are merged only if the scan has listed all their owners",
        [Edit("merged_window", "read != owners or ", "")],
        schedule="test_nothing_is_merged_by_the_scan_of_a_replica_that_omits_timelines",
    ),
    Bug(
        "split window loses rows",
        "each row of a window that is split goes into one of its parts",
        [Edit("_within", "low <= key < high", "low <= key < timestamp_floor(window.start + 100)")],
        schedule="test_with_a_retention_windows_are_merged_and_split_again_as_they_expire",
    ),
    Bug(
        "owners of other files count as deleted",
        "a link keeps the owners of the blocks that stay in their files",
        [Edit("FileWriter.encode", "others = _other_owners(old, read)", "pass")],
        plans="merges",
    ),
    Bug(
        "restored link lacks blocks",
        "a restore to other cold groups copies all blocks of a window",
        [Edit("LinkRewriter._rewrite_link", "in link.blocks:", "in link.blocks[:1]:")],
        schedule="test_a_backup_by_reference_is_restored_with_the_cold_folders",
    ),
    Bug(
        "outdated directory of links",
        "a directory counts only at the version of its system timeline",
        [Edit("LinkIndex._head", " and head.version == system.chosen", "")],
        schedule="test_a_directory_is_not_used_once_its_links_have_changed",
    ),
]
