"""The help of all commands, and the units of their rates."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner
from timetier.jobs.command_line import commands


def help_of(*path: str) -> str:
    result = CliRunner().invoke(commands, [*path, "--help"], terminal_width=78)  # as on a terminal of 80 columns
    assert result.exit_code == 0, result.output
    return result.output


def option_of(command: str, flag: str) -> click.Parameter:
    return next(option for option in commands.commands[command].params if flag in option.opts)


@pytest.mark.parametrize("path", [(), ("disk",), ("tables",), ("token",)])
def test_each_command_is_listed_with_a_whole_sentence_on_one_line(path: tuple[str, ...]) -> None:
    group = commands.commands[path[0]] if path else commands
    assert isinstance(group, click.Group)
    lines = [" ".join(line.split()) for line in help_of(*path).splitlines()]
    for name, command in group.commands.items():
        sentence = (command.help or "").strip().splitlines()[0]
        assert sentence.endswith(".")
        assert f"{name} {sentence}" in lines


@pytest.mark.parametrize(
    ("command", "flag", "unit"),
    [
        ("backup", "--rate", "MB/s"),
        ("restore", "--rate", "MB/s"),
        ("scrub", "--mb-per-s", "MB/s"),
        ("scale", "--rate", "MiB/s"),
    ],
)
def test_a_rate_states_its_unit_and_accepts_the_other(command: str, flag: str, unit: str) -> None:
    assert f"{flag} {unit}" in help_of(command)
    option = option_of(command, flag)
    unit_bytes = {"MB/s": 1_000_000, "MiB/s": 1_048_576}
    assert option.type.convert("10", option, None) == 10
    for written, nbytes in unit_bytes.items():
        assert option.type.convert(f"10{written}", option, None) * unit_bytes[unit] == pytest.approx(10 * nbytes)
    for wrong in ("fast", "10GB/s", "MB/s", "-1", "-1MB/s"):
        with pytest.raises(click.BadParameter):
            option.type.convert(wrong, option, None)


@pytest.mark.parametrize("command", ["verify", "repair"])
def test_the_rate_of_a_comparison_counts_timelines(command: str) -> None:
    assert "--rate TIMELINES/s" in help_of(command)
