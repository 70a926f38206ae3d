"""Planted bugs of deleted spans that the simulation must find (see `planted.py`)."""

from __future__ import annotations

from .planting import Bug, Edit


def _bug(name: str, rule: str, *changes: tuple[str, str, str], scripts: tuple[str, ...] = ()) -> Bug:
    return Bug(name, rule, tuple(Edit(*change) for change in changes), "erasures", scripts)


ERASURE_BUGS = [
    _bug(
        "deleted span shown from blocks",
        "a reader leaves out the rows of blocks that lie in a deleted span",
        ("cache.pages:merge", "not (erasures and is_erased(erasures, key, version))", "True"),
        ("cache.pages:merge", "not erases_any(erasures, joined.keys)", "True"),
        ("blocks.visible:visible_end", "while at >= 0 and high > low:", "while False:"),
    ),
    _bug(
        "block skipped for an earlier deletion",
        "a block is left unread only if it has no row that was written after the deletion",
        ("blocks.visible:visible_end", "one.version < version or ", ""),
    ),
    _bug(
        "page keeps a deleted span",
        "a page in memory loses its items of a span that was deleted",
        (
            "cache.pages:CachedPage._changed",
            "if kind == ERASE:",
            "if kind == ERASE:\n            continue\n        if False:",
        ),
    ),
    _bug(
        "deleted span missing in a state",
        "a state that is sent to a replica has its deleted spans",
        ("paxos.catchup:CatchUp._send_state", "timeline.erasures,", "(),"),
        scripts=("paxos/test_state_with_spans:test_a_state_brings_its_deleted_spans",),
    ),
    _bug(
        "deleted span lost in a restart",
        "a replica finds deletions in its log after a restart",
        ("paxos.state:ReplicaState._apply_loaded", "or ERASE in record.kinds", ""),
    ),
    _bug(
        "deleted span hides what was written later",
        "a deletion hides only what is older than its entry",
        (
            "paxos.timeline:Timeline.delete_older",
            "Erasure(*span_of(key), before)",
            "Erasure(*span_of(key), before + 3)",
        ),
    ),
    _bug(
        "sink takes deleted spans along",
        "a rewrite leaves out what was deleted in spans",
        ("sink.merge:merge_window", "erasures.get(owner, ())", "()"),
    ),
    _bug(
        "deleted span not noted",
        "a scan names a timeline as long as blocks hold rows of its deleted spans",
        ("paxos.wipes:Wipes._check", "decode_erasures(note[_VERSION_BYTES:])", "()"),
    ),
    _bug(
        "dataset shows a deleted span",
        "a cold dataset has no rows of deleted spans",
        ("datasets.live_blocks:visible_rows", "for owner, erasure in block.erased:", "for owner, erasure in ():"),
    ),
]
