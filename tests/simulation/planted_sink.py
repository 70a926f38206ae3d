"""Planted bugs of the sink that the simulation must find (see `planted.py`)."""

from __future__ import annotations

from .planting import Bug, Edit


def _bug(name: str, rule: str, *changes: tuple[str, str, str]) -> Bug:
    return Bug(name, rule, tuple(Edit(*change) for change in changes), plans="sinks")


SINK_BUGS = [
    _bug(
        "late write ignored by the sink",
        "the next generation of a block has the newest row of each item",
        ("sink.merge:_newest", "if held is None or row[3] >= held[3]:", "if held is None:"),
    ),
    _bug(
        "linked before all copies",
        "a link is written when all cold nodes have the file",
        ("sink.file_writer:Filing._copy", "for node in nodes:", "for node in nodes[:-1]:"),
    ),
    _bug(
        "two sinks at once",
        "the links of a bucket are written on condition that nobody else did",
        ("sink.file_writer:Filing._link", "if_version=pending.system_version,", ""),
    ),
    _bug(
        "epoch taken by two runs",
        "a run takes its epoch on condition that nobody else did",
        ("sink.run_record:Epoch._put", ", if_version=version", ""),
    ),
    _bug(
        "cold node hears a stale run",
        "a cold node takes no file of a run when it has heard of a later one",
        ("cold.fence:EpochFence._admit", "if epoch < known:", "if False:"),
    ),
    _bug(
        "file removed within its grace",
        "a file stays for a while after its last block was replaced",
        ("sink.garbage:Garbage._remove_dead", "and file.dead_us <= latest_us", ""),
    ),
    _bug(
        "grace counted from the note",
        "the time of grace begins when no link names the file any more, not when that is planned",
        (
            "sink.garbage:Garbage._settle",
            "dead_us=self._run.time_us()",
            "dead_us=file.noted_us",
        ),
    ),
    _bug(
        "garbage removed though named",
        "a file goes only when no link names it",
        ("sink.garbage:_is_empty", "return file is not None and not file.live_bytes", "return file is not None"),
    ),
    _bug(
        "orphan removed without a fence",
        "links that may still arrive are fenced before a file is taken for garbage",
        (
            "sink.file_facts:_fence",
            "outcomes = yield from write(run.view, requests, run.settings.write_timeout_s)",
            "outcomes = (yield []) or [1] * len(requests)",
        ),
    ),
    _bug(
        "crashed run forgotten",
        "the files of a run that did not end are looked for",
        ("sink.run_record:RunRecord.following", "if self.state != CLEAN:", "if False:"),
    ),
    _bug(
        "replaced file not noted",
        "a file that loses its blocks is noted before it does",
        (
            "sink.file_writer:Filing.add_window",
            "pending.replaced.update(self._run.files_of(window.old))",
            "pass",
        ),
    ),
    _bug(
        "wiped rows carried along",
        "a rewrite leaves out what was wiped, of whatever owner",
        ("sink.merge:merge_window", "wiped.get(owner, 0), floor)", "0, floor)"),
    ),
    _bug(
        "rewritten file loses rows",
        "a rewrite keeps each row that is alive",
        ("sink.script:_Run._old_blocks", "found.append(old)", "found[:] = [old]"),
    ),
    _bug(
        "erased row forgets what hid it",
        "a link without a replaced row makes replicas wait for the entry that replaced it",
        ("sink.hidden_rows:without_hidden", "if entry:", "if False:"),
    ),
    _bug(
        "erasure takes rows of other items",
        "a row is erased only for a newer row of its own item",
        ("sink.hidden_rows:_hidden_by", "facts.items.get((owner, key), 0)", "max(facts.items.values(), default=0)"),
    ),
    _bug(
        "erasure copies a part of a window",
        "all blocks of a link move to the new file",
        (
            "sink.erasure:ColdErasure._copy_live",
            "pending, link, data)",
            "pending, msgspec.structs.replace(link, blocks=link.blocks[1:]), data[1:])",
        ),
    ),
    _bug(
        "erasure leaves dead blocks",
        "a round rewrites each file that has a dead block",
        ("sink.erasure:ColdErasure._rewrite_part", "named[name].live_bytes < footer.block_bytes", "False"),
    ),
    _bug(
        "erasure leaves replaced rows",
        "a round takes rows out of blocks whose tombstone or newer value has not sunk",
        ("sink.hidden_rows:suspect_links", "at in with_items or ", ""),
    ),
]
