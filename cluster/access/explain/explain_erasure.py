"""Explains what is still to be erased of a timeline. *Pure* (scripts, see `effects.py`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from ...infra.scripting.effects import Script
from ...infra.scripting.replicas import Query, Timeouts, outcome_of
from ...infra.scripting.view import View
from ...model.blocks.block import DecodedBlock
from ...model.blocks.erasure_rounds import RECORD_KEY, ErasureRounds, run_timeline
from ...model.keys import bucket_of, split_timeline, timestamp_floor
from ...model.messages import (
    POINT,
    AskOverlay,
    BlockInfo,
    Check,
    Checked,
    LinkInfo,
    Overlay,
    TimelineInfo,
    pack_i64,
    pack_u32,
    unpack_i64,
    unpack_u32,
)
from ...model.timelines.deleted_spans import is_deleted
from .explanation import ErasureView

MAX_BLOCKS = 32  # blocks that are read at most
_TIMEOUTS = Timeouts(10.0, quiet_s=1.0)

ReadBlock = Callable[[LinkInfo, BlockInfo], Script[DecodedBlock | None]]


class _Record(msgspec.Struct):
    """The part of the sink's run record that is needed here."""

    erasure: ErasureRounds = ErasureRounds()


def hidden_in_blocks(
    timeline: bytes,
    facts: TimelineInfo,
    links: Sequence[LinkInfo],
    newer: Mapping[bytes, int] | None,
    read: ReadBlock,
) -> Script[ErasureView]:
    """Count the rows of a timeline that are in blocks of its links, and deleted, replaced or expired.

    `newer`: the result of `newer_rows`.
    """
    if newer is None:
        return ErasureView(unread_blocks=sum(len(link.blocks) for link in links))
    owner, floor = split_timeline(timeline)[2], timestamp_floor(facts.horizon)
    suspects = [
        (link, block)
        for link in links
        for block in link.blocks
        if block.low < floor
        or _may_be_deleted(link, block, facts)
        or any(block.low <= key < block.high for key in newer)
    ]
    rows, unread, files = 0, len(suspects), set()
    for link, block in suspects[:MAX_BLOCKS]:
        decoded = yield from read(link, block)
        if decoded is None:
            continue
        unread -= 1
        keys, _, versions, _ = decoded.rows_of(owner, block.low, block.high)
        for key, version in zip(keys, versions, strict=True):
            if is_deleted(facts.wiped, facts.deleted_spans, key, version) or key < floor or version < newer.get(key, 0):
                rows += 1
                files.add(block.file)
    return ErasureView(cold_rows=rows, cold_files=sorted(files), unread_blocks=unread)


def _may_be_deleted(link: LinkInfo, block: BlockInfo, facts: TimelineInfo) -> bool:
    """Return whether the block was made before a bulk deletion that may affect it."""
    up_to = max([facts.wiped, *(one.version for one in facts.deleted_spans if one.meets(block.low, block.high))])
    return up_to > 0 and max((version for version, _, _ in link.rules), default=0) <= up_to


def newer_rows(node: str, timeline: bytes) -> Script[dict[bytes, int] | None]:
    """Return the versions of a replica's rows that may hide rows of blocks, by item key; None without an answer."""
    query = AskOverlay(split_timeline(timeline)[1], pack_u32([bucket_of(timeline)]), timeline, 1)
    answer = yield from outcome_of(Query(query, Overlay, _TIMEOUTS).ask(node))
    if not isinstance(answer, Overlay) or not answer.parts:
        return None
    part = answer.parts[0]
    if timeline not in part.timelines:
        return {}
    counts, at = unpack_u32(part.counts), part.timelines.index(timeline)
    own_rows = slice(sum(counts[:at]), sum(counts[: at + 1]))
    return dict(zip(part.keys[own_rows], unpack_i64(part.versions)[own_rows], strict=True))


def rounds_so_far(view: View, silent: Sequence[str]) -> Script[ErasureRounds]:
    """Return the state of erasure from any replica but the `silent` ones. An outdated state is still true."""
    timeline = run_timeline(view.routing.topology.buckets)
    query = Check([timeline], pack_i64([-1]), bytes((POINT,)), [RECORD_KEY], bytes(4))
    nodes = [node for node in view.routing.storage_order(timeline) if node not in silent]
    answers, _ = yield from Query(query, Checked, _TIMEOUTS).ask_all(nodes)
    records = [(unpack_i64(one.chosen), one.values[0]) for one in answers.values() if one.values]
    try:
        return msgspec.json.decode(max(records)[1], type=_Record).erasure if records else ErasureRounds()
    except msgspec.MsgspecError:
        return ErasureRounds()
