"""The page of commands, from their declarations. Click's own help is not used: its layout changes between versions."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import click
from timetier.jobs.command_line import _SECTIONS, commands
from timetier.jobs.commands.common import WithSubcommands

from .markup import FOLDER, document, either, escaped, paragraph, table

PAGE = FOLDER / "commands.md"

_COMMON = [
    one
    for one in commands.commands["up"].params
    if isinstance(one, click.Option) and one.name in ("data_dir", "address", "namespace", "as_json")
]
_INTRODUCTION = """\
# Commands

<!-- Written from the help texts by `python -m tests.reference`. Edit those, not this page. -->

`timetier COMMAND --help` prints these descriptions with the range of each number, and `timetier --version` the
release. The [tutorial](../tutorial.md) shows the main commands at work."""
_RULES = """\
## Conventions

Results go to stdout. Progress, warnings and errors go to stderr. An error is one line, unless you set
`TIMETIER_DEBUG=1` to get a traceback.

The exit status is 0 after success, 1 after a failure, 2 after a usage error, and 130 after Ctrl-C.

Files and pipes get stored text as it is. On a terminal and in JSON, control characters are escaped. Values that are not
UTF-8 are printed as base64, except by `get --raw`.

Times are written as for [`put`](#timetier-put). A number [in another unit](clients.md#numbers-in-another-unit) is
refused.

## Common options

A command uses the local cluster of the data folder, unless `--address` or `RAY_ADDRESS` names a Ray cluster. It refuses
settings that name two stores:

| the folder comes from | beside an address, the command refuses if |
|---|---|
| `--data-dir`, or `data_dir` in the file of `up` or `restart` | it is not the folder of the cluster there |
| `TIMETIER_DATA` | it has a local store, or another cluster of that namespace |

`--data-dir` replaces a file's `data_dir`. So does `TIMETIER_DATA`, unless both folders have a store.

Write options after the name of the command, as in `timetier status --json`. Every command takes these, unless it
says otherwise:"""


def page() -> str:
    """Return the text of the page."""
    overview = [
        f"- **{title}:** {', '.join(_link(str(one.name)) for one in listed)}" for title, listed in _SECTIONS.items()
    ]
    parts = [_INTRODUCTION, "\n".join(overview), _RULES, _options(_COMMON)]
    outputs = _outputs()
    first_uses: dict[tuple[str, str], str] = {}
    for title, listed in _SECTIONS.items():
        parts.append(f"## {title}")
        for name, command in _with_subcommands(*listed):
            parts += [*_command(name, command, first_uses), outputs.pop(name, "")]
    assert not outputs, f"no such commands: {list(outputs)}"
    return document(parts)


def _outputs() -> dict[str, str]:
    """Return, by command, the explanations that are too long for its help."""
    sections = Path(__file__).with_name("command_output.md").read_text(encoding="utf-8").split("\n## ")[1:]
    return dict(section.strip().split("\n\n", 1) for section in sections)


def _link(name: str) -> str:
    return f"[`{name}`](#timetier-{name.replace(' ', '-')})"


def _with_subcommands(*listed: click.Command, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    for command in listed:
        yield f"{prefix}{command.name}", command
        if isinstance(command, click.Group | WithSubcommands):
            yield from _with_subcommands(*command.commands.values(), prefix=f"{prefix}{command.name} ")


def _help(command: click.Command) -> list[str]:
    return inspect.cleandoc(command.help or "").split("\n\n")


def _command(name: str, command: click.Command, first_uses: dict[tuple[str, str], str]) -> Iterator[str]:
    """`first_uses`: for each option so far, the command that explains it. This command's new options are added."""
    yield f"### timetier {name}"
    if arguments := " ".join(_arguments(command)):
        yield f"`timetier {name} {arguments}`"
    for text in _help(command):
        is_verbatim = text.startswith("\b\n")
        yield f"```text\n{textwrap.dedent(text[2:])}\n```" if is_verbatim else paragraph(escaped(text))
    options = [one for one in command.params if isinstance(one, click.Option) and not one.hidden]
    common = [one for one in options if _row(one) in map(_row, _COMMON)]
    by_command: dict[str, list[click.Option]] = {}
    for one in options:
        if one not in common:
            by_command.setdefault(first_uses.setdefault(_row(one), name), []).append(one)
    yield _options(by_command.pop(name, []))
    notes = [f"As for {_link(first)}: {_flags(same)}." for first, same in by_command.items()]
    if options and len(common) < len(_COMMON):
        notes.append(f"Common options: only {_flags(common)}." if common else "No common options.")
    yield "\n".join(notes)


def _arguments(command: click.Command) -> Iterator[str]:
    for one in command.params:
        if isinstance(one, click.Argument):
            name = str(one.name).upper()
            yield one.metavar or (name if one.required else f"[{name}]") + "..." * (one.nargs != 1)


def _flags(options: list[click.Option]) -> str:
    return ", ".join(f"`{one.opts[0]}`" + " (required)" * one.required for one in options)


def _options(options: list[click.Option]) -> str:
    if len(options) == 1:
        return paragraph(": ".join(_row(options[0])))
    return table(["option", "meaning"], map(_row, options))


def _row(option: click.Option) -> tuple[str, str]:
    return _spelling(option), " ".join(_meaning(option))


def _spelling(option: click.Option) -> str:
    value = "" if option.is_flag else f" {_placeholder(option)}"
    return ", ".join(f"`{flag}{value}`" for flag in option.opts + option.secondary_opts)


def _placeholder(option: click.Option) -> str:
    return option.metavar or option.type.name.split()[0].upper().replace("FLOAT", "NUMBER")


def _meaning(option: click.Option) -> Iterator[str]:
    yield escaped(re.sub(r"\[default: (.*)\]$", r"Default: \1.", option.help or ""))
    if isinstance(option.type, click.Choice):
        yield f"One of {either(f'`{choice}`' for choice in option.type.choices)}."
    if option.show_default:
        yield f"Default: `{str(option.default).removesuffix('.0')}`."
    if option.required:
        yield "Required."
    if option.envvar and str(option.envvar) not in (option.help or ""):
        yield f"Also set by `${option.envvar}`."
