"""The direct transport: frames over Unix sockets and TCP between nodes.

`framing` splits streams into frames, `compression` shrinks large ones, and `handshake` implements the challenge; none
does I/O. `connection` has the common parts of both ends, `silence` detects machines that are down. `blocking` has
further connections for threads that wait themselves. This module has the public names.
"""

from __future__ import annotations

from .connection import host_id
from .direct_client import DirectTransport, NodeTls
from .direct_server import DirectServer

__all__ = ["DirectServer", "DirectTransport", "NodeTls", "host_id"]
