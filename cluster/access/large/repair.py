"""Makes heads, manifests and parts agree again after a loss was accepted. *Pure* (scripts, see `effects.py`).

Either timeline of an owner may then lack any of its items, or have an older one in its place.

| found | would be | becomes |
|---|---|---|
| a head without all its parts | `Corrupt` for each page with it | deleted, and named |
| parts that no manifest has | never collected, so never erased | values of a closed manifest |
| the manifest of an open upload beside its heads | collected, although the parts are in use | the same |
| an upload that is under way | committed, although it may have lost parts | stopped |

The collector does the rest: it keeps the values of a closed manifest whose heads it finds, and deletes the others.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from functools import partial
from itertools import groupby

from msgspec.structs import replace

from ...infra.scripting.effects import Script
from ...infra.scripting.view import View
from ...model.keys import item_key, parts_timeline, timestamp_floor
from ...model.messages import DELETE
from ...model.timelines.fences import NO_ITEM_KEY
from ...model.timelines.heads import MANIFEST_TIMESTAMP, UPLOAD_ID_BYTES, Head, head_of
from ...model.timelines.id_kinds import FENCE
from ..requests.records import Scan, update
from ..requests.single_calls import read_item, write_one
from ..requests.spans import TimelineSpan
from ..requests.write_requests import WriteRequest
from .manifests import UNKNOWN_PLACE, Manifest, Stage, UploadedValue, decode_manifest

_Heads = Mapping[bytes, Head]  # by the keys of their items


def repair_large_values(view: View, timeline: bytes, on_lost: Callable[[bytes], None]) -> Script[None]:
    """Repair the large values of an application's timeline. It may be repeated. Raises the store's errors.

    `on_lost`: called with the key of each item that is deleted.
    """
    heads = yield from _read_heads(view, timeline)
    manifests, parts = yield from _read_uploads(view, parts_timeline(timeline))
    heads_by_upload: dict[bytes, dict[bytes, Head]] = {}
    for key, head in heads.items():
        heads_by_upload.setdefault(head.upload, {})[key] = head
    may_commit = False
    for upload in sorted({*manifests, *parts}):
        timestamp, numbers = parts.get(upload, (0, set()))
        missing = Manifest(upload, timestamp, Stage.CLOSED, parts=0)
        its_heads, found = heads_by_upload.get(upload, {}), manifests.get(upload, missing)
        if _repaired(found, its_heads, numbers) != found:
            yield from update(view, partial(_close, view, parts_timeline(timeline), missing, its_heads, numbers))
        may_commit |= found.stage in (Stage.OPEN, Stage.SEALED, Stage.CLOSED)
    if may_commit:
        fence = WriteRequest(timeline, bytes((DELETE,)), [NO_ITEM_KEY], [b""], request_id=FENCE.random_id(view.random))
        yield from write_one(view, fence, view.settings.timeout_s, any_time=True)
        heads = yield from _read_heads(view, timeline)
        _, parts = yield from _read_uploads(view, parts_timeline(timeline))
    # The parts were read after the heads. So one that is missing is lost, unless its item has changed since.
    for key, head in heads.items():
        _, numbers = parts.get(head.upload, (0, set()))
        is_whole = numbers.issuperset(range(head.first, head.first + head.parts))
        if not is_whole and (yield from update(view, partial(_delete_head, view, timeline, key, head))):
            on_lost(key)


def _read_heads(view: View, timeline: bytes) -> Script[_Heads]:
    heads, scan = dict[bytes, Head](), Scan(view, TimelineSpan(timeline, b"", b""))
    while page := (yield from scan.next_page()):
        for item in page.items:
            if (head := head_of(item.value)) is not None:
                heads[item_key(item.timestamp, item.id)] = head
    return heads


def _read_uploads(
    view: View, timeline: bytes
) -> Script[tuple[dict[bytes, Manifest], dict[bytes, tuple[int, set[int]]]]]:
    """Return by upload its manifest; and the timestamp and the numbers of its parts."""
    manifests: dict[bytes, Manifest] = {}
    parts: dict[bytes, tuple[int, set[int]]] = {}
    scan = Scan(view, TimelineSpan(timeline, timestamp_floor(MANIFEST_TIMESTAMP), b""))
    while page := (yield from scan.next_page()):
        for item in page.items:
            if item.timestamp > MANIFEST_TIMESTAMP:
                _, numbers = parts.setdefault(item.id[:UPLOAD_ID_BYTES], (item.timestamp, set()))
                numbers.add(int.from_bytes(item.id[UPLOAD_ID_BYTES:]))
            elif (manifest := decode_manifest(item.value)).stage != Stage.POPPED:
                manifests[manifest.upload] = manifest
    return manifests, parts


def _repaired(manifest: Manifest, heads: _Heads, numbers: Set[int]) -> Manifest:
    """Return a manifest that stops its writer, and whose values have all these heads and parts."""
    values = {value.first: value for value in manifest.values}
    for key, head in heads.items():
        values.setdefault(head.first, UploadedValue(head.first, head.parts, key))
    stray = {*numbers, *(() if manifest.values else range(manifest.parts))}
    for value in values.values():
        stray.difference_update(range(value.first, value.first + value.parts))
    for _, pairs in groupby(enumerate(sorted(stray)), lambda pair: pair[1] - pair[0]):
        run = [number for _, number in pairs]
        values[run[0]] = UploadedValue(run[0], len(run), UNKNOWN_PLACE)  # which no head has, so it is collected
    if not values:
        return replace(manifest, stage=Stage.ABANDONED)
    if len(values) == len(manifest.values) and not manifest.is_under_way:
        return manifest
    parts = max(value.first + value.parts for value in values.values())
    return replace(
        manifest, stage=Stage.CLOSED, parts=max(parts, manifest.parts), values=tuple(sorted(values.values()))
    )


def _close(view: View, timeline: bytes, missing: Manifest, heads: _Heads, numbers: Set[int]) -> Script[None]:
    """Replace a manifest by its repaired form, as a fence. `missing`: stands for it if it is not there."""
    item, version = yield from read_item(view, timeline, missing.key, view.settings.timeout_s)
    request = _repaired(missing if item is None else decode_manifest(item.value), heads, numbers).put(timeline)
    request = replace(request, if_version=version, by_item=True, request_id=FENCE.random_id(view.random))
    yield from write_one(view, request, view.settings.timeout_s, any_time=True)


def _delete_head(view: View, timeline: bytes, key: bytes, head: Head) -> Script[bool]:
    """Delete an item if it still has this head. Return whether it had."""
    item, version = yield from read_item(view, timeline, key, view.settings.timeout_s)
    if item is None or head_of(item.value) != head:
        return False
    request = WriteRequest(timeline, bytes((DELETE,)), [key], [b""], version, by_item=True)
    yield from write_one(view, request, view.settings.timeout_s)
    return True
