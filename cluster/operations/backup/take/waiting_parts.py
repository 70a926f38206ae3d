"""Keeps the large values out of a backup that only wait for consumer groups (*pure*).

Their collector names them in their manifests once their heads are gone for good (`large/collector.py`). Manifests come
first in a timeline of parts.
"""

from __future__ import annotations

from itertools import compress

from msgspec.structs import replace

from ....access.large.manifests import decode_manifest
from ....model.keys import is_parts_table, split_item_key, table_in
from ....model.messages import PUT, TimelineState
from ....model.timelines.heads import MANIFEST_TIMESTAMP, part_key
from ....nodes.replica.state.rows import VERSION_BYTES, decode_row


class WaitingParts:
    """Takes the installments of timelines in their order."""

    def __init__(self) -> None:
        self._timeline = b""
        self._keys: set[bytes] = set()  # of its parts that wait

    def left_out(self, state: TimelineState) -> TimelineState:
        """Return an installment without the parts that wait."""
        if not is_parts_table(table_in(state.timeline)):
            return state
        if state.timeline != self._timeline:
            self._timeline, self._keys = state.timeline, set()
        keys = [name[:-VERSION_BYTES] for name in state.row_keys]
        for key, row in zip(keys, state.rows, strict=True):
            if split_item_key(key)[0] == MANIFEST_TIMESTAMP:
                self._note(row)
        stays = [key not in self._keys for key in keys]
        return replace(state, row_keys=[*compress(state.row_keys, stays)], rows=[*compress(state.rows, stays)])

    def _note(self, row: bytes) -> None:
        _, kind, encoded = decode_row(row)
        if kind == PUT:
            manifest = decode_manifest(encoded)
            for first, parts, _ in manifest.values:
                if first in manifest.waiting:
                    self._keys.update(part_key(manifest.upload, manifest.timestamp, first + n) for n in range(parts))
