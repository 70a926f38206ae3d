"""Keeps Ctrl-C and SIGTERM from interrupting a block."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator


@contextlib.contextmanager
def signals_deferred() -> Iterator[None]:
    """Handle SIGINT and SIGTERM only after the block: a second Ctrl-C must not leave Ray running, for example."""
    received: list[int] = []
    try:
        with contextlib.ExitStack() as undo:
            if threading.current_thread() is threading.main_thread():  # only that thread handles signals
                for number in (signal.SIGINT, signal.SIGTERM):
                    if signal.getsignal(number) is not None:  # None: installed outside Python, so it can't be restored
                        before = signal.signal(number, lambda number, _: received.append(number))
                        undo.callback(signal.signal, number, before)
            yield
    finally:
        if received:
            signal.raise_signal(received[0])
