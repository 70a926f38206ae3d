"""Checks that each file which a link names is in its object store. *Pure* (a script, see `effects.py`).

A listing may be stale, so a file that it lacks is asked for. And the sink may replace a link and remove its file
meanwhile, so a file only counts as missing if a link still names it afterwards. Contents are checked by `scrub`.

The cold nodes are told the result, and raise an alarm until the file is back, or no link names it any more.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from ...errors import Corrupt, TimeTierError, Unavailable
from ...infra.object_stores.store import file_key
from ...infra.scripting.effects import Script, reason_of
from ...infra.scripting.replicas import Query, Timeouts, ask_any
from ...infra.scripting.view import View
from ...model.blocks.link import Link
from ...model.keys import main_table
from ...model.messages import (
    DamageNews,
    Failure,
    FileList,
    FilePiece,
    FileRead,
    Files,
    KnownDamage,
    Message,
    unpack_i64,
)

MAX_SUSPECTS = 1_000  # each costs a request
_BUCKETS_AT_ONCE = 256
_TIMEOUTS = Timeouts(30.0, quiet_s=1.0)

ReadLinks = Callable[[Sequence[int]], Script[Mapping[int, Sequence[Link]]]]
"""Returns the links of buckets, without missing an acknowledged one."""


@dataclass(slots=True)
class StoredFiles:
    """`linked`: the number of files in object stores that links name.

    `missing`: the URLs of those that are gone, or end before their last linked block. `problem`: why the check is
    incomplete; "" if it is not.
    """

    linked: int = 0
    missing: list[str] = field(default_factory=list)
    problem: str = ""

    @property
    def ok(self) -> bool:
        """Whether all files were found."""
        return not (self.missing or self.problem)


def check_stored_files(view: View, read_links: ReadLinks, table: bytes | None = None) -> Script[StoredFiles]:
    """Look for the linked files of all tables, or of one, by one listing of each cold group in an object store."""
    found = StoredFiles()
    try:
        known = yield from known_damage(view)  # before the links: a file that has lost them gets no new ones
        ends = yield from _linked(view, read_links, table)
        found.linked = sum(map(len, ends.values()))
        suspects: list[tuple[int, str]] = []
        for group, files in ends.items():
            sizes = yield from _sizes(view, group)
            suspects += [(group, file) for file, end in sorted(files.items()) if sizes.get(file, 0) < end]
        if len(suspects) > MAX_SUSPECTS:
            found.problem = f"{len(suspects) - MAX_SUSPECTS:,} more files are not listed, and were not looked for"
        gone = []
        for group, file in suspects[:MAX_SUSPECTS]:
            answer = yield from _ask(view, group, FileRead(file, ends[group][file] - 1, 1))
            if not (isinstance(answer, FilePiece) and answer.data):
                gone.append((group, file))
        if gone:
            ends = yield from _linked(view, read_links, table)
        for group, file in gone:
            if file in ends.get(group, ()) and (prefix := view.routing.topology.prefix_of(group)):
                found.missing.append(f"{prefix.url}/{file_key(group, file)}")
        doubtful = {*gone, *suspects[MAX_SUSPECTS:]}
        for group in sorted({*known, *(group for group, _ in gone)}):
            linked, damaged = ends.get(group, {}), known.get(group, {})
            news = DamageNews(
                missing=[file for at, file in gone if at == group and file in linked],
                present=[file for file in damaged if file in linked and (group, file) not in doubtful],
                settled=[file for file in damaged if file not in linked] if table is None else [],
            )
            yield from tell_nodes(view, group, news)
    except TimeTierError as error:
        found.problem = error.message
    return found


def known_damage(view: View) -> Script[dict[int, dict[str, str]]]:
    """Return the lost and damaged files of each group in an object store that has any, as `tell_nodes` does."""
    topology, found = view.routing.topology, {}
    for group in topology.used_cold_groups:
        if topology.prefix_of(group) and (files := (yield from tell_nodes(view, group, DamageNews()))):
            found[group] = files
    return found


def tell_nodes(view: View, group: int, news: DamageNews) -> Script[dict[str, str]]:
    """Tell the nodes of a group that respond. Return the lost and damaged files, each with a node that knows."""
    answers, _ = yield from Query(news, KnownDamage, _TIMEOUTS).ask_all(view.routing.topology.cold_nodes(group))
    return {file: node for node, answer in answers.items() for file in answer.files}


def _linked(view: View, read_links: ReadLinks, table: bytes | None) -> Script[dict[int, dict[str, int]]]:
    """Return the end of the last linked block, by cold group in an object store and by file."""
    ends: dict[int, dict[str, int]] = {}
    buckets = range(view.routing.topology.buckets)
    for start in buckets[::_BUCKETS_AT_ONCE]:
        links = yield from read_links(buckets[start : start + _BUCKETS_AT_ONCE])
        for link in (link for its in links.values() for link in its if table in (None, main_table(link.table))):
            group = view.routing.cold_group_with(link.bucket, link.cold_group)
            if view.routing.topology.prefix_of(group) is not None:
                files = ends.setdefault(group, {})
                for block in link.blocks:
                    files[block.file] = max(files.get(block.file, 0), block.offset + block.length)
    return ends


def _sizes(view: View, group: int) -> Script[dict[str, int]]:
    sizes: dict[str, int] = {}
    cursor = ""
    while isinstance(page := (yield from _ask(view, group, FileList(cursor))), Files):
        sizes.update(zip(page.names, unpack_i64(page.sizes), strict=True))
        if not (page.more and page.names and page.names[-1] > cursor):
            break
        cursor = page.names[-1]
    return sizes


def _ask(view: View, group: int, message: Message) -> Script[Message]:
    """Return the first answer of a node that tells something about the files. Raises Unavailable."""

    def ask(view: View, node: str) -> Script[Message]:
        (answer,) = yield [_TIMEOUTS.call(view, node, message)]
        if isinstance(answer, Files | FilePiece) or (isinstance(answer, Failure) and answer.kind == Corrupt.__name__):
            return answer
        view.suspect(node)
        raise Unavailable(f"{node}: {reason_of(answer)}")

    return ask_any(view, view.routing.topology.cold_nodes(group), ask)
