"""Where a node can be reached (*pure*)."""

from __future__ import annotations

import msgspec


class Address(msgspec.Struct, frozen=True):
    """Address of a node.

    `host`: identity of the machine (boot id), so that a Unix path is used only on the same one.
    """

    name: str
    host: str = ""
    unix_path: str = ""
    tcp_host: str = ""
    tcp_port: int = 0
    actor: str = ""  # name of the Ray actor
