"""Where the live blocks of a table are, for programs that read cold files without TimeTier. *Pure* (a script).

It takes the links of a few buckets at a time, so that the caller can print them and forget them. No request goes to an
object store.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ...errors import Unavailable
from ...infra.object_stores.store import file_key
from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts, outcome_of
from ...infra.scripting.view import View
from ...model.messages import AskFilePaths, FilePaths
from .live_blocks import blocks_of
from .overlays import OverlaySettings, read_overlays


class ListedBlock(NamedTuple):
    """A live block. The fields are those of the output of `timetier files`.

    `file`: a URL, or a path on the machine of `node`, which is "" for a URL. `outdated`: the block may have rows that
    were replaced, deleted or have expired since they sank.
    """

    file: str
    node: str
    offset: int
    length: int
    crc: int
    rows: int
    bucket: int
    window_start: int
    window_end: int
    outdated: bool


def list_blocks(view: View, table: bytes, buckets: Sequence[int], host: str) -> Script[list[ListedBlock]]:
    """Return the live blocks of some buckets. Copies on the machine `host` are preferred.

    Raises Unavailable, ProtocolError.
    """
    settings = OverlaySettings()
    found: list[ListedBlock] = []
    groups: list[int] = []
    for facts in (yield from read_overlays(view, table, buckets, settings)):
        ends = {link.window_start: link.window_end for link in facts.links}
        for one in blocks_of(facts):
            window = one.bucket, one.window_start, ends[one.window_start]
            found.append(
                ListedBlock(one.file, "", one.offset, one.length, one.crc, one.rows, *window, not one.is_whole)
            )
            groups.append(view.routing.cold_group_with(one.bucket, one.cold_group))
    listed: list[ListedBlock] = []
    for group in sorted(set(groups)):
        blocks = sorted(block for block, its in zip(found, groups, strict=True) if its == group)
        places = yield from _places(view, group, sorted({block.file for block in blocks}), host, settings)
        listed += [block._replace(file=places[block.file][0], node=places[block.file][1]) for block in blocks]
    return listed


def _places(
    view: View, group: int, files: list[str], host: str, settings: OverlaySettings
) -> Script[dict[str, tuple[str, str]]]:
    """Return the URL, or the path and the node of one copy, by file. Raises Unavailable."""
    topology = view.routing.topology
    if prefix := topology.prefix_of(group):
        return {file: (f"{prefix.url}/{file_key(group, file)}", "") for file in files}
    hosts = {node: address.host for node, address in topology.addresses.items()}
    places: dict[str, tuple[str, str]] = {}
    reasons: list[str] = []
    timeouts = Timeouts(settings.call_timeout_s)
    for node in view.suspicion.last(sorted(topology.cold_nodes(group), key=lambda node: hosts.get(node) != host)):
        answer = yield from outcome_of(Query(AskFilePaths(files), FilePaths, timeouts).ask(node))
        if isinstance(answer, FilePaths):
            places |= {file: (path, node) for file, path in zip(files, answer.paths, strict=True) if path}
            files = [file for file in files if file not in places]
            reasons.append(f"{node} does not have it")
        else:
            view.suspect(node)
            reasons.append(answer.message)
        if not files:
            return places
    raise Unavailable(f"no node of cold group {group} knows where {files[0]} is: {'; '.join(reasons)}")
