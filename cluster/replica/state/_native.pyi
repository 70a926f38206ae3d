from collections.abc import Iterable, Sequence
from typing import final

from ...messages import Ballot
from .loops import Applied, RowHeads
from .timeline import Timeline

@final
class Versions:
    def __new__(cls, memory: bytearray | memoryview, header_bytes: int, rows: int) -> Versions: ...
    def look_up(self, digests: bytes, /) -> bytes: ...
    def differing(self, digests: bytes, versions: bytes, /) -> list[int]: ...
    def note(self, digests: bytes, versions: bytes, /) -> int: ...
    def mark_dirty(self, digests: bytes, /) -> None: ...

class Buckets:
    def __new__(cls, mask: bytes | memoryview) -> Buckets: ...
    def __contains__(self, bucket: object, /) -> bool: ...

@final
class Loops:
    def __new__(cls, timeline: type[Timeline], no_ballot: Ballot) -> Loops: ...
    def claim_all(
        self,
        timelines: Sequence[Timeline | None],
        counts: list[int],
        kinds: bytes,
        items: list[bytes],
        rights: list[bool],
        ballot: Ballot,
        request_ids: list[bytes],
        seen: list[int],
        conditions: list[int],
        window: int,
        /,
    ) -> tuple[list[int], list[int]]: ...
    def admit_all(
        self,
        timelines: Sequence[Timeline | None],
        counts: list[int],
        kinds: bytes,
        items: list[bytes],
        rights: list[bool],
        ballot: Ballot,
        entries: list[int],
        id_counts: list[int],
        /,
    ) -> tuple[list[int], list[int]]: ...
    def accept_all(
        self,
        timelines: list[Timeline],
        request_ids: list[bytes],
        kinds: bytes,
        items: list[bytes],
        contents: list[bytes],
        written: int,
        batch: int,
        heads: RowHeads,
        /,
    ) -> tuple[list[bytes], list[bytes]]: ...
    def choose_all(
        self,
        timelines: Sequence[Timeline | None],
        entries: list[int],
        ballot: Ballot,
        window: int,
        most_entries: int,
        most_bytes: int,
        /,
    ) -> Applied: ...
    def begin(self, keys: list[bytes], digests: list[bytes], empty: Timeline, /) -> list[Timeline]: ...
    def from_meta_rows(
        self, keys: list[bytes], digests: list[bytes], rows: list[bytes], empty: Timeline, /
    ) -> list[Timeline | None]: ...
    def meta_rows(self, timelines: list[Timeline], /) -> tuple[list[bytes], list[bytes]]: ...
    def changes(
        self, changed: list[Timeline], durable: int, waiting: list[Timeline], /
    ) -> tuple[bytes, bytes, bytes]: ...
    def plain_rows(
        self,
        rows: Iterable[tuple[bytes, bytes]],
        key_at: int,
        cleared: int,
        chosen: int,
        limit: int,
        room: int,
        keys: list[bytes],
        values: list[bytes],
        versions: list[int],
        times: list[int],
        /,
    ) -> tuple[bytes | None, int]: ...
    def framed_rows(self, names: list[bytes], rows: list[bytes], key_at: int, /) -> bytes: ...
