"""The private names of aiohttp and asyncio that `connections.py` uses. A gateway refuses to start if one is missing.

aiohttp has no public way to tell when a request's head is complete, what a connection has buffered, or to limit
pipelining, and asyncio has none to limit the buffer beneath TLS. Such names change even in patch releases, and without
the check a limit would then silently not hold, or each request would fail.
"""

from __future__ import annotations

import asyncio
import asyncio.sslproto
import platform
import ssl
from contextlib import closing
from typing import Any

import aiohttp
from aiohttp import web

from ....errors import ConfigError

SUPPORTED = ">=3.14.4,<3.15"  # as in pyproject.toml
OF_PROTOCOL = (
    "_buffer_paused",
    "_max_msg_queue_size",
    "_message_tail",
    "_messages",
    "_msg_queue_resume_size",
    "_request_count",
)
OF_BODY = ("_size",)


def check(server: web.Server) -> None:
    """Raise ConfigError unless the installed aiohttp has all of these names."""
    loop = asyncio.get_running_loop()
    protocol = web.RequestHandler(server, loop=loop)
    for owner, names in ((protocol, OF_PROTOCOL), (aiohttp.StreamReader(protocol, 1, loop=loop), OF_BODY)):
        for name in names:
            if not hasattr(owner, name):
                raise ConfigError(
                    f"the gateway can't use aiohttp {aiohttp.__version__}: {type(owner).__name__}.{name} is missing: "
                    f"pip install 'aiohttp{SUPPORTED}'"
                )


def check_tls(context: ssl.SSLContext) -> None:
    """Raise ConfigError unless this Python's asyncio leads from a transport with TLS to the one beneath it."""
    no_waiter: Any = None
    try:
        protocol: Any = asyncio.sslproto.SSLProtocol(
            asyncio.get_running_loop(), asyncio.Protocol(), context, no_waiter, server_side=True
        )
        with closing(protocol._get_app_transport()) as transport:
            _ = transport._ssl_protocol._transport
    except (AttributeError, TypeError) as error:
        raise ConfigError(
            f"the gateway can't serve TLS with Python {platform.python_version()}: {error}. Use another release of "
            "Python, or let a proxy end TLS"
        ) from None
