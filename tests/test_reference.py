"""The generated pages are up to date, and explain every public call, argument and configuration key."""

from __future__ import annotations

import re
from types import ModuleType

import click
import pytest
import timetier
import yaml
from reference import api, commands, configuration, openapi_file, routes, tuning
from reference.api import CLASSES, FUNCTIONS, arguments_of, description_of, members_of, methods_of, page
from timetier.cluster.model.config.changes import _FIXED, changed_keys
from timetier.cluster.model.config.model import Config, load_config
from timetier.jobs import command_line

USED_BY_TABLES = {"view", "transport", "ray_dataset", "read_all_items", "read_all_pages", "read_item", "read_page"}
USED_BY_TABLES |= {
    "policies",
    "write_all",
    "write_one",
    "pop_once",
    "agree_on_batch",
    "check_deletions",
    "put_if_absent_once",
    "read_with_version",
    "list_changes",
    "await_changes",
    "group_calls",
    "is_closed",
}
USED_BY_TABLES |= {"read_all_spans", "read_periods"}
USED_BY_TABLES |= {"read_span", "count_span", "read_feed", "list_owners", "open_watch", "require_direct", "cluster_id"}


@pytest.mark.parametrize(
    "module", [api, commands, configuration, openapi_file, routes, tuning], ids=lambda module: module.PAGE.name
)
def test_the_page_is_up_to_date(module: ModuleType) -> None:
    assert module.PAGE.read_text(encoding="utf-8") == module.page(), "run `python -m tests.reference`"


def test_the_page_names_the_keys_that_a_rolling_restart_refuses() -> None:
    refused = {key for when in ("scale", "down and up", "never") for key in configuration.APPLIES[when].split()}
    assert refused == _FIXED.keys()


def test_the_defaults_on_the_page_are_those_of_the_built_in_configuration() -> None:
    shown: dict[str, dict[str, object]] = {}
    for section in configuration.page().split("\n## ")[2:] + tuning.page().split("\n## ")[1:]:
        rows = re.findall(r"\n\| `(\w+)` \|[^|]*\| `(.*?)`", section)
        shown.setdefault(section.partition("\n")[0], {}).update((key, yaml.safe_load(default)) for key, default in rows)
    built_in = load_config(None)
    shown["backup"] |= {key: shown["sink"][key] for key in configuration.SCHEDULE}
    top = shown.pop("Top-level keys")
    values = top | shown | {"default_table": shown["tables"], "tables": built_in.tables, "zones": None}
    config = Config.model_validate(values)
    assert changed_keys(config, built_in) == []
    assert config.model_dump(exclude_unset=True) == config.model_dump(), "the page lacks a key"


def test_the_page_has_every_public_name() -> None:
    text = page()
    names = set(timetier.__all__) - {"__version__", "AsyncStore", "AsyncLocalStore", "AsyncTable"}
    names -= {"AsyncConsumer", "AsyncWork"}
    assert [name for name in names if f"# {name}\n" not in text and f"\n**`{name}(" not in text] == []


def test_every_option_is_named_under_its_command_or_as_common() -> None:
    introduction, *rest = commands.page().split("\n### timetier ")
    sections = dict(section.split("\n", 1) for section in rest)
    common = re.findall(r"\n\| `(--[\w-]+)", introduction)
    assert [
        f"{name} {one.opts[0]}"
        for name, command in commands._with_subcommands(*command_line.commands.commands.values())
        for one in command.params
        if isinstance(one, click.Option) and not one.hidden
        if one.opts[0] not in [*common, *re.findall(r"`(--[\w-]+)", sections[name])]
    ] == []


def test_the_asynchronous_classes_have_no_call_that_the_page_lacks() -> None:
    assert members_of(timetier.AsyncTable).keys() - members_of(timetier.Table).keys() == set()
    assert members_of(timetier.AsyncStore).keys() - members_of(timetier.Store).keys() == USED_BY_TABLES
    local_only = members_of(timetier.AsyncLocalStore).keys() - members_of(timetier.AsyncStore).keys()
    assert local_only - members_of(timetier.LocalStore).keys() <= {"open"}


def test_every_public_class_and_call_has_a_docstring() -> None:
    things = [getattr(timetier, name) for name in timetier.__all__ if name != "__version__"]
    things += [*FUNCTIONS, *CLASSES, *(member for kind in CLASSES for member in members_of(kind).values())]
    # A named tuple or dataclass without a docstring gets its signature as one.
    assert [
        one for one in things if not one.__doc__ or one.__doc__.startswith(f"{getattr(one, '__name__', '')}(")
    ] == []


def test_every_argument_is_explained_by_its_call_or_class() -> None:
    calls = [(function, "") for function in FUNCTIONS]
    calls += [(method, description_of(kind)) for kind in CLASSES for method in methods_of(kind)]
    unexplained = [
        f"{call.__qualname__}({argument.name})"
        for call, of_class in calls
        for argument in arguments_of(call)
        if f"`{argument.name}`" not in f"{call.__doc__}{of_class}"
    ]
    assert unexplained == []
