"""What one replica has of a timeline with too few good copies, whether it has lost it or not (*pure*).

`rebuilding.py` makes a new state of the remains of all replicas. Nothing here changes a row.
"""

from __future__ import annotations

from itertools import islice

from ....base.support.key_ranges import covers
from ....errors import InvalidRequest, Unavailable
from ....model.keys import (
    bucket_of,
    has_right_bucket,
    is_internal,
    is_parts_table,
    is_system,
    system_timeline,
    table_in,
)
from ....model.messages import PUT, AskRemainingRows, AskRemains, BootId, Fetch, OpenEntry, RemainingRows, Remains
from ..state.accepted_losses import LEAST_FENCE
from ..state.core import Core
from ..state.receipts import encode_receipt, popped_key
from ..state.replica_state import MAX_ENTRY
from ..state.rows import (
    VERSION_BYTES,
    TimelineMeta,
    decode_record,
    log_entry,
    log_key,
    meta_key,
    prefix_end,
    row_key,
    rows_prefix,
    version_of,
)
from ..state.slice_budget import SliceBudget
from ..state.timeline import Timeline
from .catch_up import CatchUp
from .receipt_copies import ReceiptCopies

MAX_LOOKED_UP = 10_000  # items that a log names: as many as one entry may have


def read_remains(catch_up: CatchUp, message: AskRemains) -> Remains:
    """Return all but the rows. Raises InvalidRequest or Unavailable."""
    if message.fence and not LEAST_FENCE <= message.fence < MAX_ENTRY:
        raise InvalidRequest(f"malformed AskRemains: no version jumps to {message.fence}")
    core = catch_up.core
    key = message.timeline
    timeline = _as_far_as_known(core, message.boot_id, key)
    is_whole = not core.quarantine.has_lost(key)
    knows_log = not covers(core.quarantine.lost.votes, key)
    open_entry = None
    if (record := timeline.record) is not None:
        applied = timeline.with_open_entry()
        open_entry = OpenEntry(record.ballot, record.request_ids, applied.wiped, applied.deleted_spans)
        receipt = core.receipts.receipt_of(record)
        if any(receipt.request_ids):
            open_entry.receipt = encode_receipt(receipt)
            open_entry.popped = core.engine.get(popped_key(key, receipt.request_ids[0], timeline.chosen + 1)) or b""
    is_counted = not message.fence and has_items_of_applications(key)
    missing = _missing_rows(core, timeline) if is_counted and knows_log and not is_whole else []
    records = catch_up.recent_records(timeline, timeline.chosen) if knows_log else []
    return Remains(
        is_whole,
        knows_log,
        timeline.chosen,
        timeline.wiped,
        timeline.deleted_spans,
        open_entry,
        request_ids=[(entry, record.request_ids) for entry, record in records],
        missing=missing,
        written=[(entry, record.written) for entry, record in records if record.keys],
    )


def read_remaining_rows(core: Core, message: AskRemainingRows) -> RemainingRows:
    """Return a slice of the rows, which ends with an item. Raises InvalidRequest or Unavailable."""
    timeline = _as_far_as_known(core, message.boot_id, message.timeline)
    prefix = rows_prefix(timeline.key)
    newest: dict[bytes, tuple[bytes, bytes]] = {}
    budget = SliceBudget(core.settings)
    is_full = False
    last_item = following = b""
    for name, row in core.engine.scan_once(prefix + message.cursor, prefix_end(prefix)):
        item = name[len(prefix) : -VERSION_BYTES]
        if is_full and item != last_item:
            following = item
            break
        last_item = item
        is_full |= budget.ends_with(row)
        if message.above < version_of(name) <= message.up_to:
            newest[item] = name[len(prefix) :], row
    links = core.timelines.of(system_timeline(bucket_of(timeline.key)))
    row_keys = [name for name, _ in newest.values()]
    answer = RemainingRows(timeline.chosen, links.chosen, row_keys, [row for _, row in newest.values()], following)
    if message.receipts_after is not None:
        # Also beyond its version, which a replica without its log knows only from an older meta row.
        answer.receipts = ReceiptCopies(core).read(timeline, Fetch(timeline.key, message.receipts_after + 1), MAX_ENTRY)
    return answer


def has_items_of_applications(key: bytes) -> bool:
    """Return False for a timeline of the store itself, and for one with the parts of large values."""
    table = table_in(key)
    return not (is_internal(table) or is_parts_table(table))


def _as_far_as_known(core: Core, boot_id: BootId, key: bytes) -> Timeline:
    """Return a timeline. A damaged log counts for nothing: it may have records that were replaced."""
    if not has_right_bucket(key, core.buckets) or is_system(key):
        raise InvalidRequest(f"{key!r} is no timeline that can be rebuilt")
    if boot_id != core.boot_id or bucket_of(key) not in core.owned:
        raise Unavailable(f"replica {core.replica} has restarted, or moves buckets")
    core.quarantine.require_free(system_timeline(bucket_of(key)))
    if not core.quarantine.has_lost(key):
        return core.timelines.read_only(key)
    if not covers(core.quarantine.lost.votes, key):
        return core.timelines.even_in_quarantine(key)
    row = core.engine.get(meta_key(key))
    return Timeline(key, TimelineMeta() if row is None else TimelineMeta.decode(row))


def _missing_rows(core: Core, timeline: Timeline) -> list[bytes]:
    """Return item key and version of the rows that entries have put, that nothing has removed, and that are gone."""
    key = timeline.key
    log = core.engine.scan(log_key(key, timeline.floor + 1), log_key(key, timeline.chosen + 2))
    records = ((log_entry(name), decode_record(row)) for name, row in log)
    logged = (
        row_key(key, item, entry)
        for entry, record in records
        for kind, item in zip(record.kinds, record.keys, strict=True)
        if kind == PUT
    )
    names = list(islice(logged, MAX_LOOKED_UP))
    found = zip(names, core.engine.get_many(names), strict=True)
    return [name.removeprefix(rows_prefix(key)) for name, row in found if row is None]
