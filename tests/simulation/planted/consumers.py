"""Bugs in consumer groups, and in the keys that they offer."""

from __future__ import annotations

from .planting import Bug, Edit


def _bug(name: str, rule: str, *edits: Edit, schedule: str = "") -> Bug:
    return Bug(name, rule, list(edits), plans="consumers", schedule=schedule)


BUGS = [
    _bug(
        "a replaced worker lowers a position",
        "a position only rises",
        Edit("Positions._advanced", "max(standing.position, progress.done)", "progress.done or standing.position"),
    ),
    _bug(
        "the cursor passes owners without notes",
        "an owner that is behind has a note before the cursor passes it",
        Edit("OwnersBehind.checkpoint", "return notes,", "return [],"),
        Edit("Worker.end", "wanted=batch.version", "wanted=0"),
        schedule="test_the_cursor_passes_an_owner_only_with_its_note",
    ),
    _bug(
        "a new worker ignores notes",
        "a worker begins with the notes of its partitions",
        Edit("OwnersBehind._follow", "for note in found.notes:", "for note in found.notes[:0]:"),
    ),
    _bug(
        "a note goes with any progress",
        "a note stays until the position has reached it",
        Edit("Positions._advanced", "if wanted <= position:", "if wanted <= position or progress.done:"),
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
        Edit("Worker.end", "if is_done:", "if True:"),
    ),
    _bug(
        "a backlog skips cold blocks",
        "the items after a position are also looked for in the windows that have sunk",
        Edit("later_spans", "one.needed_version(owner_hash) > place.position", "False"),
    ),
    _bug(
        "a backlog comes in the order of time",
        "beyond the log, items come in the order of their versions",
        Edit("Backlog._collect_keys", "deque(sorted(keys))", "deque(keys)"),
    ),
    _bug(
        "a OnceKey depends on the content",
        "the alias of a OnceKey is a hash of the key alone",
        Edit("OnceKey._alias_for", "self.request_id_for('once')", "self.request_id_for(_content_of(requests))"),
    ),
]
