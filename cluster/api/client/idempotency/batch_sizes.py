"""How the attempts of a keyed `Table.write` agree on the size of each batch (*pure*).

A batch is recognised by all its rows, and ends early if the source of the rows fails. So an attempt first proposes a
size, under an id that depends only on the key, the table and the batch's first row, and the first proposal holds.

A proposal appends an item whose timestamp is the size, and deletes it in the same entry. The receipt answers later
proposals with that timestamp, and expires with the key. Nothing else is left.

The proposal goes to the bucket of the batch's first owner, so that a write needs no other group than its owners'.
"""

from __future__ import annotations

from ....access.requests.keyed_writes import IdempotencyKey, WriteOne
from ....access.requests.write_requests import WriteRequest
from ....errors import TimeTierError
from ....model.keys import bucket_of, timestamp_floor
from ....model.messages import APPEND, WIPE
from ....model.placement.topology import Topology
from ....model.timelines.internal import Internal
from ..arguments import appended_items


async def agree_on_size(
    write: WriteOne, topology: Topology, table: bytes, key: IdempotencyKey, first: int, rows: int, timeline: bytes
) -> int:
    """Propose that the batch which begins with row `first` has that many `rows`. Return the number that holds.

    `timeline`: of that row; b"" if the caller does not say.
    """
    if timeline:
        record = Internal.BATCHES.in_bucket(bucket_of(timeline), topology.buckets)
    else:
        record = Internal.BATCHES.timeline(topology.buckets)
    request = WriteRequest(
        record,
        bytes((APPEND, WIPE)),
        [timestamp_floor(rows), b""],
        [b"", b""],
        request_id=key.request_id_for(("batch", table, first)),
    )
    try:
        version = await write(request)
    except TimeTierError as error:
        raise key.error_for(error) from None
    agreed = appended_items(request, version)[0]
    if isinstance(agreed, TimeTierError):
        raise agreed
    return agreed.timestamp
