"""Ports for servers that have to be given one in advance."""

from __future__ import annotations

import socket


def reserve_port(host: str = "127.0.0.1") -> int:
    """Return a port that Linux gives to nobody else for a minute. A server binds it with the usual SO_REUSEADDR."""
    with socket.create_server((host, 0)) as server, socket.create_connection(server.getsockname()) as client:
        server.accept()[0].close()  # the side that closes first stays in TIME_WAIT
        client.recv(1)
        return int(server.getsockname()[1])
