"""Common parts of both ends of a direct connection: handshake, then frames, which are written once per loop turn."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, cast
from weakref import WeakKeyDictionary

from ...base.support.counters import Counters
from ...base.support.event_loop import QuickLoop
from .compression import COMPRESSED, MIN_BYTES, Compressor, DecompressingParser
from .framing import HEADER, FrameError, FrameParser
from .handshake import ClientHandshake, ServerHandshake
from .silence import SILENCE_S, SilenceMonitor

CLOSE_TIMEOUT_S = 1.0  # time that a closing connection has to send queued frames
LOG_LINES = 10  # maximum number of warnings per window
LOG_WINDOW_S = 10.0
MAX_LINE_LENGTH = 400
SOCKET_BYTES = 1 << 20  # send buffer for a local peer, so that a whole block is written at once
_ALONE_BYTES = 64 << 10  # larger frames are not copied and joined with others
_AT_ONCE_BYTES = 256 << 10  # but one copy costs less than waking the peer for the header alone
WRITE_BYTES = 1 << 20  # given to asyncio's transport at a time, since it copies its whole buffer whenever data is added


def host_id() -> str:
    """Return the identity of this machine until it reboots: its boot id, or its host name if there is none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return socket.gethostname()


class BoundedLog:
    """Logs at most `LOG_LINES` warnings in `LOG_WINDOW_S` seconds; the next line reports the number of omitted ones."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._window_start_s = float("-inf")
        self._lines = 0

    def warn(self, now_s: float, text: str) -> None:
        """Log `text` unless the limit is reached. `now_s`: monotonic."""
        if now_s - self._window_start_s >= LOG_WINDOW_S:
            left_out = self._lines - LOG_LINES
            if left_out > 0:
                self._logger.warning("%d more lines like these were omitted", left_out)
            self._window_start_s, self._lines = now_s, 0
        self._lines += 1
        if self._lines <= LOG_LINES:
            self._logger.warning("%s", text[:MAX_LINE_LENGTH])  # it may contain data sent by a peer


class Cork:
    """Connections of one event loop that have frames to send.

    They are flushed after received data was processed, or else at the end of the loop's turn. So the frames of one turn
    share a system call, and a response does not wait for a turn.
    """

    _by_loop: ClassVar[WeakKeyDictionary[asyncio.AbstractEventLoop, Cork]] = WeakKeyDictionary()

    def __init__(self) -> None:
        self.waiting: list[FrameConnection] = []
        self.receiving = False  # the code that sets it flushes afterwards

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> Cork:
        cork = cls._by_loop.get(loop)
        if cork is None:
            cork = cls._by_loop[loop] = cls()
        return cork

    def add(self, connection: FrameConnection) -> None:
        """Schedule a flush of a connection that has just got frames."""
        if not self.waiting and not self.receiving:
            connection.loop.call_soon(self.flush)
        self.waiting.append(connection)

    def flush(self) -> None:
        waiting, self.waiting = self.waiting, []
        for connection in waiting:
            connection.flush()


class FrameConnection(asyncio.Protocol):
    """One connection. Subclasses implement its opening (`opened`), its frames (`take_frame`) and its end (`lost`)."""

    def __init__(
        self, handshake: ServerHandshake | ClientHandshake, counters: Counters, log: BoundedLog, max_frame_bytes: int
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.counters = counters
        self.closing = False  # no more reads or writes
        self.reading = True  # frames are taken as they arrive
        self.rests = False  # it has compressed its share, and goes on in the next turn of the loop
        self.end_reason = ""  # reason, if this side ended it
        self.ended: asyncio.Future[None] = self.loop.create_future()
        self.parser = FrameParser(max_frame_bytes)
        self.handshake = handshake
        self.transport: asyncio.Transport
        self._log = log
        self._cork = Cork.of(self.loop)
        self._max_frame_bytes = max_frame_bytes
        self._compressor: Compressor | None = None  # if the handshake has agreed on it
        self._at_once_bytes = _AT_ONCE_BYTES
        # Parts of frames that were not yet given to asyncio's transport. Views are pieces that have yet to be
        # compressed.
        self._corked: deque[bytes | memoryview] = deque()
        self._corked_bytes = 0
        self._silence: SilenceMonitor | None = None  # for a TCP peer
        self._end_direct_reads: Callable[[], object] | None = None

    # ------------------------------------------------------------ implemented by subclasses

    def opened(self) -> None:
        """Called when the peer has proven that it knows the secret."""

    def take_frame(self, call_id: int, kind: int, payload: bytes | memoryview) -> None:
        """Process a frame. A FrameError ends the connection."""

    def take_frames(self) -> None:
        """Process complete frames from the parser."""
        while (frame := self.parser.next()) is not None:
            self.take_frame(*frame)

    def rested(self) -> None:
        """Called in the turn after the connection began to rest."""
        self.rests = False
        self.flush()

    def lost(self, reason: str) -> None:
        """Called once, when the connection has ended."""

    # ------------------------------------------------------------ called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=WRITE_BYTES)
        self._configure_socket(self.transport.get_extra_info("socket"))
        if isinstance(self.loop, QuickLoop):
            self._end_direct_reads = self.loop.read_directly(self.transport, self)
        if isinstance(self.handshake, ServerHandshake):
            self.transport.write(self.handshake.greeting)

    def data_received(self, data: bytes) -> None:
        if self.closing:
            return
        try:
            if not self.handshake.done:
                self._shake_hands(data)
                return
            cork = self._cork
            cork.receiving = True
            try:
                if self.reading and (frame := self.parser.sole(data)) is not None:
                    call_id, kind, payload = frame
                    self.take_frame(call_id, kind, payload)
                else:
                    self.parser.feed(data)
                    self.take_frames()
            finally:
                cork.receiving = False
                if cork.waiting:
                    cork.flush()
        except FrameError as error:
            self.drop(error.counter, str(error))

    def _shake_hands(self, data: bytes) -> None:
        answer = self.handshake.receive(data)
        if self.handshake.done:
            if self.handshake.compresses:
                self.parser = DecompressingParser(self._max_frame_bytes)
                self._compressor, self._at_once_bytes = Compressor(self.counters), MIN_BYTES
            self.opened()
        if answer and not self.closing:
            self.transport.write(answer)

    def resume_writing(self) -> None:
        self.flush()

    def connection_lost(self, error: Exception | None) -> None:
        self.closing = True
        self._corked.clear()
        if self._end_direct_reads is not None:
            self._end_direct_reads()
        if self._silence is not None:
            self._silence.stop()
        if not self.ended.done():
            self.ended.set_result(None)
        self.lost(self.end_reason or (str(error) if error else "closed by the peer"))

    # ------------------------------------------------------------ used by subclasses

    def queued_bytes(self) -> int:
        """Return the number of bytes waiting to be sent; most of them count as they are before compression."""
        return self._corked_bytes + self.transport.get_write_buffer_size()

    def write_frame(self, call_id: int, kind: int, payload: bytes) -> None:
        """Send a frame, together with all others that are written meanwhile, see `Cork`."""
        if not self._corked:
            self._cork.add(self)
        if self._compressor is not None and len(payload) >= MIN_BYTES and (pieces := self._compressor.split(payload)):
            self._corked.append(HEADER.pack(len(payload), call_id, kind | COMPRESSED))
            self._corked += pieces
        else:
            self._corked.append(HEADER.pack(len(payload), call_id, kind))
            self._corked.append(payload)
        self._corked_bytes += HEADER.size + len(payload)

    def send_frame(self, call_id: int, kind: int, payload: bytes) -> None:
        """Send a frame at once, behind those that wait: that saves a turn of the loop."""
        if self._corked or len(payload) >= self._at_once_bytes or self.transport.get_write_buffer_size():
            self.write_frame(call_id, kind, payload)
            self.flush()
            return
        if self._silence is not None:
            self._silence.sent()
        self.transport.write(HEADER.pack(len(payload), call_id, kind) + payload)

    def flush(self, *, everything: bool = False) -> None:
        """Give asyncio's transport as much as it has room for; it calls `resume_writing` when it has more."""
        if self._silence is not None:
            self._silence.sent()
        while self._corked and not self.closing:
            if not everything and self.transport.get_write_buffer_size() > WRITE_BYTES:
                return
            if self._compressor is not None:
                if self.rests and not everything:
                    return
                if self._write_compressed(self._compressor, as_it_is=everything):
                    continue
            parts: list[bytes | memoryview] = []
            size = 0
            while self._corked and size < WRITE_BYTES and len(self._corked[0]) < _ALONE_BYTES:
                parts.append(self._corked.popleft())
                size += len(parts[-1])
            if parts:
                self.transport.write(b"".join(parts))
            else:  # a view, so that data that the socket does not accept at once is copied only once
                large = self._corked.popleft()
                size = len(large)
                self.transport.write(memoryview(large))
            self._corked_bytes -= size
        if self.closing:
            self._corked.clear()
            self._corked_bytes = 0

    def _write_compressed(self, compressor: Compressor, *, as_it_is: bool) -> bool:
        """Give asyncio's transport the next parts, with pieces compressed.

        Return False if a large plain payload is next.
        """
        parts: list[bytes] = []
        size = 0
        while self._corked and size < WRITE_BYTES:
            part = self._corked[0]
            if isinstance(part, memoryview):
                parts.append(compressor.encode(part, as_it_is=as_it_is))
            elif len(part) < _ALONE_BYTES:
                parts.append(part)
            else:
                break
            size += len(self._corked.popleft())
        if not parts:
            return False
        self._corked_bytes -= size
        if size >= WRITE_BYTES and self._corked and not self.rests:
            self.rests = True  # a fast network takes all that it gets, and other work would wait for the whole queue
            self.loop.call_soon(self.rested)
        self.transport.write(b"".join(parts))
        return True

    def drop(self, counter: str, reason: str) -> None:
        """End the connection at once, count it and log the reason."""
        if self.closing:
            return
        self.counters.add(counter)
        self._log.warn(self.loop.time(), f"connection with {self.describe_peer()} ended: {reason}")
        self.end_reason = reason
        self.closing = True
        self.transport.abort()

    def close(self, reason: str) -> None:
        """End the connection after sending queued frames, within CLOSE_TIMEOUT_S seconds."""
        if self.closing:
            return
        self.flush(everything=True)
        self.end_reason = reason
        self.closing = True
        self.transport.close()
        timer = self.loop.call_later(CLOSE_TIMEOUT_S, self.transport.abort)
        self.ended.add_done_callback(lambda _: timer.cancel())

    def describe_peer(self) -> str:
        """Describe the peer for log lines."""
        peer = self.transport.get_extra_info("peername")
        return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else "a local process"

    def _configure_socket(self, sock: socket.socket | None) -> None:
        """Enlarge the send buffer of a local connection; for TCP, watch for a peer whose machine has disappeared."""
        if sock is None:
            return
        if sock.family == socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BYTES)
        else:
            self._silence = SilenceMonitor(sock, self._fell_silent)

    def _fell_silent(self) -> None:
        self.drop("silent_peers", f"no response from its machine for {SILENCE_S:g} s")
