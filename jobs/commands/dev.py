"""The command that runs a local store with a gateway, in the foreground."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...actors.runtime.ray_session import DATA_DIR_VARIABLE, default_data_dir
from ...cluster.api.connection.local_stores import find_local_store, has_data, noted_in
from .common import config_option, json_option, one_line, results, run_async, show
from .expiry_question import ask, expiry_option

if TYPE_CHECKING:
    from ...cluster.operations.router.expiry_guard import Confirm, SoonerExpiry
    from ...local_store.store import AsyncLocalStore


@click.command()
@click.argument("folder", required=False, type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    help="Port of the gateway; 0 for any free one.  [default: gateway.port, which is 8271]",
)
@config_option("Configuration file (YAML).  [default: the one that FOLDER had last, or the built-in one]")
@expiry_option
@json_option
def dev(folder: Path | None, port: int | None, config_file: Path | None, yes: bool, as_json: bool) -> None:
    """Run a store with a gateway in this process, until Ctrl-C.

    It starts in about a second, without Ray, and has one copy of the data. They are kept in FOLDER; without one they
    are removed at the end. It prints the gateway's address, and a token that has all rights. timetier.connect() and
    the commands for data find the store, and the sink runs by its schedule.
    """
    if not yes:
        try:
            return run_async(_serve(folder, port, config_file, as_json, _stop_to_ask))
        except _Question as question:
            ask(question.found, as_json=as_json)
    return run_async(_serve(folder, port, config_file, as_json, lambda found: None))


class _Question(Exception):
    """Ends the start: the store's thread can't wait for the user, and would not hear Ctrl-C."""

    def __init__(self, found: Sequence[SoonerExpiry]) -> None:
        self.found = found


def _stop_to_ask(found: Sequence[SoonerExpiry]) -> None:
    raise _Question(found)


async def _serve(
    folder: Path | None, port: int | None, config_file: Path | None, as_json: bool, confirm: Confirm
) -> None:
    import asyncio

    from ...local_store.store import AsyncLocalStore

    has_ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            asyncio.get_running_loop().add_signal_handler(number, has_ended.set)
    async with contextlib.AsyncExitStack() as stack:
        opened = await AsyncLocalStore.open(folder, config_file, never_forks=True, confirm=confirm)
        store = await stack.enter_async_context(opened)
        gateway = await store.gateway(store.config.gateway.port if port is None else port)
        is_default = _become_default(store, stack)
        found = {**gateway._asdict(), "data_dir": str(store.folder), "is_default": is_default}
        show(found, _text(store, *gateway, is_default=is_default), as_json=as_json)
        results().flush()
        await has_ended.wait()


def _become_default(store: AsyncLocalStore, stack: contextlib.AsyncExitStack) -> bool:
    """Let programs and commands find the store without being told its folder. Return whether they do."""
    default = default_data_dir()
    try:
        if default.resolve() == store.folder:
            return True
        other = find_local_store(default)  # the note of a killed process with the same folder leads here
        if has_data(default) or (other is not None and other.folder != str(store.folder)):
            return False
        if other is None or not _is_running(other.pid):  # else another `timetier dev` has the same folder open
            stack.enter_context(noted_in(default, store.folder, Path(store.greeting.stub.path)))
    except OSError:  # such as a home folder that can't be written
        return False
    return True


def _is_running(pid: int) -> bool:
    with contextlib.suppress(OSError):
        os.kill(pid, 0)
        return pid != os.getpid()
    return False


def _text(store: AsyncLocalStore, url: str, token: str, *, is_default: bool) -> str:
    setting = "" if is_default else f", with {DATA_DIR_VARIABLE}={one_line(shlex.quote(str(store.folder)))}"
    return "\n".join(
        [
            f"gateway:  {url}",
            f"token:    {token}",
            f"data:     {one_line(str(store.folder))}{' (removed at the end)' if store.greeting.temporary else ''}",
            f"Python:   timetier.connect(){setting}",
            "Ctrl-C ends it.",
        ]
    )
