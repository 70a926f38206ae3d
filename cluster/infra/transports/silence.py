"""Distinguishes a peer whose machine is down from one that is only busy.

A busy process reads nothing for a while, so TCP can't send it more data (its window is closed), but its kernel
continues to acknowledge received data and to respond to the probes of this side. A machine that is down, or behind a
dead link, responds to nothing. The kernel's own limit, `TCP_USER_TIMEOUT`, does not distinguish the two: according to
tcp(7) it counts "transmitted data [that] may remain unacknowledged, or buffered data [that] may remain untransmitted
(due to zero window size)". And keepalive probes are sent only while no data is queued. So while some is, this module
checks the kernel's statistics.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

SILENCE_S = 3.0
"""Silence after which a machine counts as down. After an outage a new connection opens sooner than TCP, whose
pauses double, retransmits on the old one."""

_CHECK_S = 0.25
_CLOCK_S = 0.02  # resolution of the kernel's times
_INFO = struct.Struct("=3xB20xI24x2I84xI")  # of `struct tcp_info` in linux/tcp.h
_TCP_INFO = 11  # linux/tcp.h
_TCP_RTO_MAX_MS = 44  # linux/tcp.h, since 6.15
_LONGEST_PAUSE_MS = 1_000
_KEEPALIVE = (("TCP_KEEPIDLE", 4), ("TCP_KEEPINTVL", 1), ("TCP_KEEPCNT", 3))  # seconds, seconds, probes


class _Info(NamedTuple):
    """The kernel's statistics of a connection.

    `probes`, `unacknowledged`: packets without a response so far. `data_ms`, `answer_ms`: since the last data, and the
    last acknowledgement. `unsent`: bytes that wait for the peer's window.
    """

    probes: int
    unacknowledged: int
    data_ms: int
    answer_ms: int
    unsent: int


class SilenceMonitor:
    """Watches a TCP connection while data is unacknowledged.

    `gone`: called once, when the peer's machine has not responded for `SILENCE_S`. Without unacknowledged data, the
    kernel itself ends the connection, after 7 s.
    """

    def __init__(self, sock: socket.socket, gone: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._sock = sock
        self._gone = gone
        self._silent_checks = 0
        self._checked_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._is_over = sys.platform != "linux"  # other systems don't provide the statistics
        _probe_often(sock)

    def sent(self) -> None:
        """Start watching, since data was sent."""
        if self._timer is None and not self._is_over:
            self._check_later()

    def stop(self) -> None:
        """Stop watching, since the connection has ended."""
        self._is_over = True
        if self._timer is not None:
            self._timer.cancel()

    def _check_later(self) -> None:
        self._checked_s = self._loop.time()
        self._timer = self._loop.call_later(_CHECK_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._is_over:
            return
        try:
            facts = _facts(self._sock)
        except OSError:  # with TLS the socket is closed shortly before `connection_lost` is called
            return
        # Checks are counted, not time, because this process may have been paused itself.
        since_s = self._loop.time() - self._checked_s + _CLOCK_S
        is_asked = facts.unacknowledged or facts.probes
        has_answered = min(facts.answer_ms, facts.data_ms) <= since_s * 1_000
        self._silent_checks = self._silent_checks + 1 if is_asked and not has_answered else 0
        if self._silent_checks * _CHECK_S >= SILENCE_S:
            self._is_over = True
            self._gone()
        elif is_asked or facts.unsent:
            self._check_later()


def _facts(sock: socket.socket) -> _Info:
    info = sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _INFO.size)
    return _Info._make(_INFO.unpack(info.ljust(_INFO.size, b"\0")))  # old kernels return less


def _probe_often(sock: socket.socket) -> None:
    """Make the kernel probe an idle peer, and retry without pauses of minutes."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE:
        if hasattr(socket, name):  # not all systems have all of them
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    if sys.platform == "linux":
        # Kernels before 6.15 reject this, and probe a closed window with doubling pauses. So a machine that goes down
        # then is detected later: after the same time again for which it had read nothing.
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, _LONGEST_PAUSE_MS)
