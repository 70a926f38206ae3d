"""A blocking multipart upload of an object whose length is unknown."""

from __future__ import annotations

import queue
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

PART_BYTES = 16 << 20  # S3 allows at most 10,000 parts
_CONCURRENT_PARTS = 4
_POLL_S = 0.05


def upload_in_parts(store: Any, key: str, pieces: Iterable[bytes]) -> BaseException | None:
    """Return obstore's error, or None if the object is written. If `pieces` raises, the upload is aborted.

    obstore runs in a separate thread. In the caller's thread it would block Ctrl-C, and `pieces` could not make obstore
    calls of its own.
    """
    waiting: queue.Queue[bytes | None] = queue.Queue(1)  # None: the end
    is_aborted = False

    def taken() -> Iterator[bytes]:
        while not is_aborted:
            with suppress(queue.Empty):
                if (piece := waiting.get(timeout=_POLL_S)) is None:
                    return
                yield piece
        raise InterruptedError

    def hand_over(piece: bytes | None) -> bool:
        while not upload.done():
            with suppress(queue.Full):
                waiting.put(piece, timeout=_POLL_S)
                return True
        return False

    with ThreadPoolExecutor(1, "upload") as thread:
        try:
            upload = thread.submit(store.put, key, taken(), chunk_size=PART_BYTES, max_concurrency=_CONCURRENT_PARTS)
            if all(map(hand_over, filter(None, pieces))):
                hand_over(None)
            return upload.exception()
        finally:
            is_aborted = True
