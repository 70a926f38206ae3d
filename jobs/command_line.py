"""The command line: `timetier COMMAND`. The rules for all commands are in `commands/common.py`."""

from __future__ import annotations

import gc
import itertools
import signal
import sys
from types import FrameType

import click

from .. import __version__
from ..cluster.infra.transports.reserved_places import use_reserved_places
from .commands.adopt import adopt
from .commands.aggregate import aggregate
from .commands.backup import backup, restore
from .commands.bench import bench
from .commands.changes import config, restart
from .commands.clocks import clocks
from .commands.cluster import down, map_command, up
from .commands.common import run_command
from .commands.consumers import consumers
from .commands.dashboard import dashboard
from .commands.data import delete, get, put, timeline
from .commands.dev import dev
from .commands.disk import disk
from .commands.erase import erase
from .commands.explain import explain
from .commands.export import export
from .commands.files import files
from .commands.load import load
from .commands.logs import logs
from .commands.owners import owners
from .commands.scale import scale
from .commands.scrub import scrub
from .commands.sink import sink
from .commands.status import status
from .commands.table_changes import changes
from .commands.tables import tables
from .commands.tiers import tiers
from .commands.tokens import token
from .commands.upgrade import upgrade
from .commands.verify import repair, verify
from .demo import demo

_SECTIONS: dict[str, tuple[click.Command, ...]] = {
    "Try it": (dev, demo, bench),
    "Run a cluster": (up, down, status, logs, dashboard, config, restart, upgrade, scale, token),
    "Write and read": (load, export, put, get, timeline, aggregate, delete, erase),
    "Inspect data and set policies": (tables, owners, changes, consumers, explain, tiers, files, map_command),
    "Maintain data": (sink, backup, restore, verify, repair, scrub, disk, clocks, adopt),
}


class _Sections(click.Group):
    """A group whose help lists the commands by topic."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))
        for title, listed in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(f"{one.name:{width}}", one.get_short_help_str(sys.maxsize)) for one in listed])


@click.group(cls=_Sections, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__, prog_name="timetier")
def commands() -> None:
    """A strongly consistent, tiered store for timelines that runs in a Ray cluster.

    Start with `timetier dev`, `timetier demo` or `timetier up`. Commands use what runs in the data folder, unless
    --address or RAY_ADDRESS names a Ray cluster. `timetier COMMAND --help` explains a command.
    """


for command in itertools.chain(*_SECTIONS.values()):
    commands.add_command(command)


def main(arguments: list[str] | None = None) -> None:
    """Entry point: run one command and exit with its status."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, _end)  # the default action would leave running what a command has started
    use_reserved_places()
    status = run_command(commands, arguments)
    gc.freeze()  # else Python's exit scans all objects of Ray and Arrow: an eighth of a short command's CPU time
    sys.exit(status)


def _end(number: int, frame: FrameType | None) -> None:
    """Exit after running all clean-up code, as on Ctrl-C."""
    sys.exit(128 + number)


if __name__ == "__main__":
    main()
