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
    ),
    _bug(
        "sealed upload is not fenced",
        "the collector keeps a commit that is on its way from being applied",
        [Edit("Collector._end_commit", "if not (yield from", "if False and not (yield from")],
    ),
    _bug(
        "sealed upload counts as abandoned",
        "the heads of a sealed upload may have been written",
        [Edit("Collector._stop", "if manifest.stage == Stage.OPEN else", "if True else")],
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
]
