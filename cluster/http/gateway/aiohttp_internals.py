"""The private names of aiohttp that `connections.py` uses. A gateway refuses to start with an aiohttp that lacks one.

aiohttp has no public way to tell when a request's head is complete, what a connection has buffered, or to limit
pipelining. It changes such names even in patch releases, and without the check a limit would then silently not hold, or
each request would fail.
"""

from __future__ import annotations

import asyncio

import aiohttp
from aiohttp import web

from ...errors import ConfigError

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
