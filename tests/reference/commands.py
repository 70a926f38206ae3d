"""The page of commands, from their declarations. Click's own help is not used: its layout changes between versions."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator

import click
from timetier.jobs.command_line import _SECTIONS, commands
from timetier.jobs.commands.common import WithSubcommands

from .markup import FOLDER, document, either, escaped, paragraph, span, table

PAGE = FOLDER / "commands.md"

_COMMON = [one for one in commands.commands["up"].params if one.name in ("data_dir", "address", "namespace", "as_json")]
_INTRODUCTION = """\
# Commands

<!-- Written from the help texts by `python -m tests.reference`. Edit those, not this page. -->

This page lists every command of `timetier` with its options. `timetier COMMAND --help` prints the same descriptions,
and `timetier --version` prints the release. The [tutorial](../tutorial.md) shows the main commands at work."""
_RULES = """\
## Output and exit status

Results go to stdout. Progress, warnings and errors go to stderr. An error is one line, unless you set
`TIMETIER_DEBUG=1` to get a traceback.

The exit status is 0 after success, 1 after a failure, 2 after a usage error, and 130 after Ctrl-C.

Files and pipes get stored text as it is. On a terminal and in JSON, control characters are escaped. Values that are not
UTF-8 are printed as base64, except by `get --raw`.

## Times

A time is an integer in the table's unit, or an ISO 8601 date such as `2024-01-15` or `2024-01-15T09:30+01:00`. A date
without a time zone means UTC.

`delete` and `sink` ask for confirmation if a bound such as `--before` looks like a timestamp in another unit. In a
script, pass `--yes`. Without an answer these commands change nothing, and fail.

## Common options

A command uses the local cluster of the data folder, unless `--address` or `RAY_ADDRESS` names a Ray cluster. Write
options after the name of the command, as in `timetier status --json`."""


def page() -> str:
    """Return the text of the page."""
    overview = [
        (f"[`{name}`](#timetier-{name.replace(' ', '-')})", escaped(_help(command)[0]))
        for listed in _SECTIONS.values()
        for name, command in _with_subcommands(*listed)
    ]
    parts = [_INTRODUCTION, table(["command", "purpose"], overview), _RULES, _options(_COMMON)]
    for title, listed in _SECTIONS.items():
        parts.append(f"## {title}")
        for name, command in _with_subcommands(*listed):
            parts += _command(name, command)
    return document(parts)


def _with_subcommands(*listed: click.Command, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    for command in listed:
        yield f"{prefix}{command.name}", command
        if isinstance(command, click.Group | WithSubcommands):
            yield from _with_subcommands(*command.commands.values(), prefix=f"{prefix}{command.name} ")


def _help(command: click.Command) -> list[str]:
    return inspect.cleandoc(command.help or "").split("\n\n")


def _command(name: str, command: click.Command) -> Iterator[str]:
    yield f"### timetier {name}"
    yield f"```text\n{' '.join(['timetier', name, *_usage(command)])}\n```"
    for text in _help(command):
        is_verbatim = text.startswith("\b\n")
        yield f"```text\n{textwrap.dedent(text[2:])}\n```" if is_verbatim else paragraph(escaped(text))
    common = [one for one in command.params if _is_common(one)]
    yield _options([one for one in command.params if one not in common])
    if common:
        yield f"[Common options](#common-options): {', '.join(f'`{one.opts[0]}`' for one in common)}."


def _is_common(parameter: click.Parameter) -> bool:
    return isinstance(parameter, click.Option) and any(
        isinstance(one, click.Option) and (one.opts, one.help) == (parameter.opts, parameter.help) for one in _COMMON
    )


def _usage(command: click.Command) -> Iterator[str]:
    if command.params:
        yield "[OPTIONS]"
    for one in command.params:
        if isinstance(one, click.Argument):
            name = str(one.name).upper()
            yield one.metavar or (name if one.required else f"[{name}]") + "..." * (one.nargs != 1)
    if isinstance(command, click.Group):
        yield "[COMMAND]" if command.invoke_without_command else "COMMAND"


def _options(parameters: list[click.Parameter]) -> str:
    shown = [one for one in parameters if isinstance(one, click.Option) and not one.hidden]
    return table(["option", "meaning"], [(_spelling(one), " ".join(_meaning(one))) for one in shown])


def _spelling(option: click.Option) -> str:
    value = "" if option.is_flag else f" {_placeholder(option)}"
    return ", ".join(f"`{flag}{value}`" for flag in option.opts + option.secondary_opts)


def _placeholder(option: click.Option) -> str:
    return option.metavar or option.type.name.split()[0].upper().replace("FLOAT", "NUMBER")


def _meaning(option: click.Option) -> Iterator[str]:
    yield escaped(re.sub(r"\[default: (.*)\]$", r"Default: \1.", option.help or ""))
    if isinstance(option.type, click.Choice):
        yield f"One of {either(f'`{choice}`' for choice in option.type.choices)}."
    if isinstance(option.type, click.IntRange | click.FloatRange):
        yield f"Range: {span(option.type.min, option.type.max, above=option.type.min_open)}."
    if option.show_default:
        yield f"Default: `{str(option.default).removesuffix('.0')}`."
    if option.required:
        yield "Required."
    if option.envvar and str(option.envvar) not in (option.help or ""):
        yield f"Also set by `${option.envvar}`."
