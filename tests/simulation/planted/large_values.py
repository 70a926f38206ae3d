"""Planted bugs in uploads of large values, their collector and their readers."""

from __future__ import annotations

from functools import partial

from .planting import Bug, Edit

_bug = partial(Bug, plans="large values")

BUGS = [
    _bug(
        "guard moves past a fence",
        "a guarded request is refused after a fence",
        [Edit("EntryValues._move_guard", "if any(map(is_fence, request_ids)):", "if False:")],
        schedule="test_a_guard_is_outdated_by_a_fence_or_a_short_log_and_by_nothing_else",
    ),
    _bug(
        "sealed upload is not fenced",
        "the collector keeps a commit that is on its way from being applied",
        [Edit("Collector._end_commit", "if not (yield from", "if False and not (yield from")],
        schedule="test_the_head_of_a_later_upload_does_not_show_that_a_commit_is_over",
    ),
    _bug(
        "sealed upload counts as abandoned",
        "the heads of a sealed upload may have been written",
        [Edit("Collector._stop", "if manifest.stage == Stage.OPEN else", "if True else")],
        schedule="test_a_put_whose_writer_dies_after_the_commit_keeps_its_parts",
    ),
    _bug(
        "stopped upload goes on",
        "a writer that meets a fence looks at its manifest",
        [Edit("Upload._renew_guard", "if item is None or not decode_manifest(item.value).is_under_way:", "if False:")],
    ),
    _bug(
        "appended head is not searched",
        "the collector finds the items whose keys their writer has not recorded",
        [Edit("Collector._locate", "while len(keys) < len(manifest.values):", "while False:")],
        schedule="test_an_append_whose_writer_dies_before_it_notes_the_place_keeps_its_parts",
    ),
    _bug(
        "manifest goes before its parts",
        "a manifest stays as long as one of its values does",
        [Edit("Collector._collect_stopped", "values=tuple(kept)", "values=()")],
    ),
    _bug(
        "page goes on behind a collected value",
        "a page ends before an item whose parts are gone",
        [Edit("WholeValues.join", "return items[:index]", "continue")],
    ),
    # ---- heads that are misplaced, or return
    _bug(
        "copy is taken for an append",
        "a retried batch is answered with the place of its own append",
        [Edit("Appends._keys_in_log", " and key not in named", "")],
    ),
    _bug(
        "manifest records that a head is absent",
        "a backup may have the manifest beside the head",
        [Edit("Collector._locate", "keys.get(value.first, UNKNOWN_PLACE)", "keys.get(value.first, NO_ITEM_KEY)")],
    ),
    _bug(
        "collector ignores a horizon reset",
        "a head that is hidden by a horizon keeps its parts while a reset may uncover it",
        [Edit("Collector._collect_stopped", "yield from fence_lowering(self._view, main, self._timeout_s)", "pass")],
        plans="horizon resets",
        schedule="test_a_reset_uncovers_no_head_whose_parts_were_collected",
    ),
    Bug(
        "collector does not wait for a lowered horizon",
        "readers go by the greatest horizon that any replica has",
        [Edit("fence_lowering", "yield from _await_versions(view, table, {system: version})", "pass")],
        schedule="test_a_replica_that_still_has_the_old_horizon_does_not_mislead_the_collector",
    ),
    Bug(
        "deleted span is taken for an append",
        "a retried append is answered with the key of an item",
        [Edit("Appends._ids_and_keys", " if kind != ERASE", "")],
        schedule="test_a_span_that_ends_at_a_copy_is_no_append",
    ),
]
