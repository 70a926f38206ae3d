"""The record that a replica has rejoined as a copy of a peer, by its files or its rows (*pure*).

It stays until all timelines were found equal to those of the third replica (`storage/copy_check.py`). Until then
it proves nothing that the replica agrees with its donor.
"""

from __future__ import annotations

import msgspec

from .engine import Engine
from .replica_state import ReplicaState
from .row_kinds import FACT

COPY_KEY = FACT + b"copy"


class CopyRecord(msgspec.Struct, array_like=True):
    """`incarnation`, `placed`: of the `donor`, and its placement version, when it gave its data.

    `bucket`, `cursor`: where the comparison continues; bucket -1 at the end. `unproven`: the timelines before there
    that were not found equal, each with whether it was found to differ.
    """

    donor: int
    incarnation: int
    placed: int
    bucket: int = 0
    cursor: bytes = b""
    unproven: dict[bytes, bool] = {}

    @property
    def is_done(self) -> bool:
        return self.bucket < 0 and not self.unproven

    def save(self, engine: Engine) -> None:
        """Write the record, or delete it at the end of the comparison."""
        if self.is_done:
            engine.delete(COPY_KEY)
        else:
            engine.put(COPY_KEY, msgspec.msgpack.encode(self))


def read_copy_record(core: ReplicaState) -> CopyRecord | None:
    """Return the replica's record, if it has one."""
    row = core.engine.get(COPY_KEY)
    return None if row is None else msgspec.msgpack.decode(row, type=CopyRecord)


def donor_of(core: ReplicaState) -> int:
    """Return the peer of whose data this replica is an unchecked copy; -1 for none, or if that peer has lost them."""
    record = read_copy_record(core)
    return -1 if record is None or core.incarnations()[record.donor] > record.incarnation else record.donor
