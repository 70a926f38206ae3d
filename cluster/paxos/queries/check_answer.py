"""The columns of a replica's answer to a reader, while it is put together (*pure*)."""

from __future__ import annotations

from ...keys import MIN_TIMESTAMP
from ...messages import DELETE, FORWARD, POINT, RANGE, Checked, Erased, Links, Open, pack_i64, pack_u32

ROW_BYTES = 32  # of a row in an answer, without its key and value


class CheckAnswer:
    """Columns of a `Checked` under construction."""

    def __init__(self) -> None:
        self.chosen: list[int] = []
        self.opens: list[Open] = []
        self.payloads = bytearray()
        self.counts: list[int] = []
        self.kinds = bytearray()
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.versions: list[int] = []
        self.written: list[int] = []
        self.wiped: list[int] = []
        self.horizons: list[int] = []
        self.floors: list[bytes] = []
        self.links: list[Links] = []
        self.erased: list[Erased] = []
        self.size = 0
        self.after = 0

    def add_row(self, key: bytes, version: int, written: int, kind: int, value: bytes) -> None:
        self.kinds.append(kind)
        self.keys.append(key)
        self.values.append(value)
        self.versions.append(version)
        self.written.append(written)
        self.size += len(key) + len(value) + ROW_BYTES

    def drop_tombstones(self, start: int) -> None:
        """Remove the tombstones among the rows from index `start` on."""
        kept = [at for at in range(start, len(self.keys)) if self.kinds[at] != DELETE]
        self.kinds[start:] = bytes([self.kinds[at] for at in kept])
        self.keys[start:] = [self.keys[at] for at in kept]
        self.values[start:] = [self.values[at] for at in kept]
        self.versions[start:] = [self.versions[at] for at in kept]
        self.written[start:] = [self.written[at] for at in kept]

    def add_nothing(self, want: int) -> None:
        """Answer that this replica can provide neither a vote nor data."""
        self.chosen.append(-1)
        self.payloads.append(want if want in (POINT, FORWARD) else RANGE)
        self.counts.append(0)
        self.wiped.append(0)
        self.horizons.append(MIN_TIMESTAMP)
        self.floors.append(b"")

    def message(self, incarnations: list[int], mark: int) -> Checked:
        return Checked(
            pack_i64(self.chosen),
            self.opens,
            bytes(self.payloads),
            pack_u32(self.counts),
            bytes(self.kinds),
            self.keys,
            self.values,
            pack_i64(self.versions),
            pack_i64(self.written),
            pack_i64(self.wiped),
            pack_i64(self.horizons),
            self.floors,
            self.links,
            incarnations,
            mark,
            self.erased,
        )
