"""The command that mends a data folder in which another store has overwritten files."""

from __future__ import annotations

from pathlib import Path

import click

from ...cluster.errors import Unavailable
from .common import json_option, one_line, show


@click.command()
@click.argument("folder", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path))
@click.option("--was-voting", is_flag=True, help="Confirm that replicas which once lost their data had copied it all.")
@click.option(
    "--config",
    "config_file",
    type=click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path),
    help="Configuration (YAML) of a local store, in case its own was overwritten.  [default: the built-in one]",
)
@json_option
def mend(folder: Path, was_voting: bool, config_file: Path | None, as_json: bool) -> None:
    """Mend a data folder that another store wrote into.

    A running store of release 0.5 or earlier overwrites files in any FOLDER that takes the place of its own, which then
    "belongs to another cluster". End both stores first. The command reads from the databases whose folder it is, and
    replaces the files that name another cluster. It keeps each of them as NAME.foreign.
    """
    from ...cluster.router.state.file import state_path
    from ..mend import mend_folder

    try:
        changed = mend_folder(folder, was_voting=was_voting, config_file=config_file)
    except OSError as error:
        raise Unavailable(f"can't mend {error.filename or folder}: {error.strerror}") from None
    lines = [f"{'rewritten' if path.exists() else 'set aside'}: {one_line(str(path))}" for path in changed]
    has_lost_policies = state_path(folder) in changed and state_path(folder).exists()
    if has_lost_policies:
        lines.append("The store's settings were overwritten: set the policies of its tables again.")
    text = "\n".join(lines) or "nothing was changed: the files name the same cluster as the data"
    show({"changed": list(map(str, changed)), "has_lost_policies": has_lost_policies}, text, as_json=as_json)
