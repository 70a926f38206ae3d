"""A store's sockets, timers and queues belong to one event loop. A call from another one would wait for ever."""

from __future__ import annotations

import asyncio

from ..errors import InvalidRequest


def check_loop(own: asyncio.AbstractEventLoop | None) -> None:
    """Raises InvalidRequest if the caller runs on another event loop than `own`; None = any will do."""
    running = asyncio._get_running_loop()
    if running is not own and running is not None and own is not None:
        raise InvalidRequest(
            f"this store belongs to another event loop{', which has ended' if own.is_closed() else ''}: call "
            "timetier.connect_async() on each loop, or share one timetier.connect() among threads"
        )
