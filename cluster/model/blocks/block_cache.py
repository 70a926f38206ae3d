"""Cache of decoded blocks, or of the rows of one owner in them (*pure*)."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, Protocol, TypeVar


class Sized(Protocol):
    """An object with a known memory size."""

    @property
    def nbytes(self) -> int: ...


BlockT = TypeVar("BlockT", bound=Sized)
_Place = tuple[str, int, bytes]

PARTS_SHARE = 1 / 8


class BlockCache(Generic[BlockT]):
    """Decoded cold blocks by (file, offset, owner), least recently used first out, within `budget_bytes`.

    `owner`: of the rows, b"" for a block with all of its rows. A file is never rewritten under its name, so a
    cached block can't become stale.

    Reading one large value would replace all other blocks. So blocks with parts take only `PARTS_SHARE` of the budget
    from others, which is enough to keep them between a prefetch and their use. Beyond that they use free room.
    """

    def __init__(self, budget_bytes: int) -> None:
        self.budget_bytes = budget_bytes
        self.nbytes = 0
        self._blocks: OrderedDict[_Place, BlockT] = OrderedDict()
        self._of_parts: dict[_Place, None] = {}  # the oldest first
        self._parts_bytes = 0

    def __len__(self) -> int:
        return len(self._blocks)

    def get(self, file: str, offset: int, owner: bytes = b"") -> BlockT | None:
        """Return the block of `file` at `offset`, if it is cached."""
        block = self._blocks.get((file, offset, owner))
        if block is None:
            return None
        self._blocks.move_to_end((file, offset, owner))
        return block

    def put(self, file: str, offset: int, block: BlockT, owner: bytes = b"", *, has_parts: bool = False) -> None:
        """Cache a block, unless it exceeds the whole budget."""
        place = file, offset, owner
        if place in self._blocks or block.nbytes > self.budget_bytes:
            return
        self._blocks[place] = block
        self.nbytes += block.nbytes
        if has_parts:
            self._of_parts[place] = None
            self._parts_bytes += block.nbytes
        while self.nbytes > self.budget_bytes:
            has_many_parts = self._parts_bytes > PARTS_SHARE * self.budget_bytes
            self._evict(next(iter(self._of_parts if has_many_parts else self._blocks)))

    def _evict(self, place: _Place) -> None:
        nbytes = self._blocks.pop(place).nbytes
        self.nbytes -= nbytes
        if place in self._of_parts:
            del self._of_parts[place]
            self._parts_bytes -= nbytes
