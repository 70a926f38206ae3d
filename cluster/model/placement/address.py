"""Where a node can be reached (*pure*)."""

from __future__ import annotations

import msgspec


class Address(msgspec.Struct, frozen=True):
    """Address of a node.

    `host` identifies the machine by its boot id. Only a caller on the same machine uses `unix_path`.
    """

    name: str
    host: str = ""
    unix_path: str = ""
    tcp_host: str = ""
    tcp_port: int = 0
    actor: str = ""  # name of the Ray actor
