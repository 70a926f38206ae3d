"""The question of the commands that take a configuration; see `cluster/operations/router/expiry_guard.py`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from ...cluster.errors import ConfigError
from .common import note

if TYPE_CHECKING:
    from ...cluster.operations.router.expiry_guard import SoonerExpiry

expiry_option = click.option("--yes", is_flag=True, help="Don't ask if a table with data would expire sooner.")


class NotConfirmed(ConfigError):
    """The user has declined, or can't be asked."""


def ask(found: Sequence[SoonerExpiry], *, as_json: bool) -> None:
    """Show what would expire, and return if the user agrees. Raises NotConfirmed."""
    note("\n".join(one.text() for one in found))
    if as_json or not sys.stdin.isatty() or not click.confirm("apply these policies?", err=True):
        commands = " and ".join(f"`{one.command()}`" for one in found)
        raise NotConfirmed(f"the former policies stay: mend the file, or confirm by --yes or by {commands}")
