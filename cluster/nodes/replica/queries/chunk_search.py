"""Migration: a replica's search of its rows for chunks (*pure*); see `sink/chunks/search.py`."""

from __future__ import annotations

from ....model.keys import is_internal, is_parts_table, table_in
from ....model.messages import AskChunks, FoundChunks, TimelineState
from ....model.timelines.heads import MIN_CHUNK_KEY_BYTES, REFERENCE, is_chunk_key
from ..state.core import Core
from ..state.row_kinds import ITEM, end_of
from ..state.rows import ROW_HEAD_BYTES, VERSION_BYTES, prefix_end
from .slices import Slices

SLICES_PER_ANSWER = 256
_ANSWER_US = 2_000_000  # on a slow disk time ends an answer instead
_ROW_BYTES = 4_096  # a larger row counts as several
_RESERVED_BYTES = ROW_HEAD_BYTES + len(REFERENCE)
_TABLE_AT = len(ITEM) + 5  # in the name of a row: after the bucket and the length


def search_rows(core: Core, message: AskChunks, placed: int) -> Slices[tuple[FoundChunks, int]]:
    """Return the answer, which waits for no engine batch: a timeline too many does no harm."""
    found: list[bytes] = []
    at, ends_us = ITEM + message.cursor, core.wall_us() + _ANSWER_US
    for _ in range(SLICES_PER_ANSWER):
        at = _search_slice(core, at, found)
        if not at or core.wall_us() > ends_us:
            break
        yield
    return FoundChunks(found, at[len(ITEM) :], placed, core.incarnations()), 0


def has_chunks(state: TimelineState) -> bool:
    """Return whether `search_rows` would name the timeline of a state."""
    has_long_keys = max(map(len, state.row_keys), default=0) > MIN_CHUNK_KEY_BYTES
    if not has_long_keys and _RESERVED_BYTES not in map(len, state.rows):
        return False
    table = table_in(state.timeline)
    if not table or is_internal(table) or is_parts_table(table):
        return False
    rows = zip(state.row_keys, state.rows, strict=True)
    return any(is_chunk_key(name[:-VERSION_BYTES]) or row[ROW_HEAD_BYTES:] == REFERENCE for name, row in rows)


def _search_slice(core: Core, start: bytes, found: list[bytes]) -> bytes:
    """Add to `found` at most one timeline. Return the name of the row at which to continue, b"" at the end."""
    left = core.settings.slice_rows
    for name, row in core.engine.scan_once(start, end_of(ITEM)):
        size = len(row)
        if len(name) > MIN_CHUNK_KEY_BYTES or size > _ROW_BYTES or (size == _RESERVED_BYTES and REFERENCE in row):
            table_end = _TABLE_AT + name[_TABLE_AT - 1]
            table, owner_end = name[_TABLE_AT:table_end], table_end + 1 + name[table_end]
            if not table or is_internal(table) or is_parts_table(table):
                return prefix_end(name[:table_end])
            if is_chunk_key(name[owner_end:-VERSION_BYTES]) or row[ROW_HEAD_BYTES:] == REFERENCE:
                found.append(name[len(ITEM) : owner_end])
                return prefix_end(name[:owner_end])
        left -= 1 + size // _ROW_BYTES
        if left <= 0:
            return name + b"\x00"
    return b""
