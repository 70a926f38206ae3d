"""The docs stay true to the tree: links, files and commands that they name, and the lists of pages."""

from __future__ import annotations

import functools
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from timetier.jobs.command_line import commands

ROOT = Path(__file__).parent.parent
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", ROOT / "benchmarks" / "README.md"]
PAGES += sorted((ROOT / "docs").rglob("*.md"))
each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def prose(page: Path) -> str:
    """Return a page without its blocks of code."""
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub makes of a page's headings."""
    headings = re.findall(r"^#+ (.*)", prose(page), flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@functools.cache
def sources() -> list[str]:
    """Return all files and folders of code, as `/cluster/model/keys.py` and `/cluster/`."""
    names = ("actors", "benchmarks", "cluster", "configs", "examples", "integrations", "jobs", "local_store", "tests")
    folders = [ROOT / name for name in names]
    paths = [*ROOT.glob("*.py"), *folders, *(path for folder in folders for path in folder.rglob("*"))]
    return [f"/{path.relative_to(ROOT)}{'/' * path.is_dir()}" for path in paths]


def unknown_in_commands(text: str) -> list[str]:
    """Return the commands and options of `timetier` that a page's shell blocks use, but that don't exist."""
    blocks = re.findall(r"^ *```(\w*)\n(.*?)^ *```", text, flags=re.DOTALL | re.MULTILINE)
    code = "".join(code for language, code in blocks if language in ("", "sh", "bash", "shell", "console"))
    start = r"(?:^ *(?:\$ )?|[(|;&] *| -- |bin/|sudo (?:-\w+ \S+ )?|\w=\S+ )"
    arguments = r"""(?:"[^"\n]*"|'[^'\n]*'|[^"'\n#|;&<>()])*"""
    calls = re.findall(rf"{start}timetier ({arguments})", code.replace("\\\n", " "), flags=re.MULTILINE)
    return [unknown for call in calls for unknown in unknown_words(commands, "timetier", iter(shlex.split(call)))]


def unknown_words(command: click.Command, name: str, words: Iterator[str]) -> Iterator[str]:
    """Click's own parser would also demand that the files in an example exist."""
    options = [one for one in command.params if isinstance(one, click.Option)]
    takes_value = {flag: not one.is_flag for one in options for flag in one.opts + one.secondary_opts}
    for word in words:
        if word in ("--", "--help", "-h"):
            return
        if word.startswith("-") and word != "-":
            flag, has_value, _ = word.partition("=")
            if flag not in takes_value:
                yield f"{name} {flag}"
            elif takes_value[flag] and not has_value:
                next(words, None)
        elif isinstance(command, click.Group):
            if word in command.commands:
                yield from unknown_words(command.commands[word], f"{name} {word}", words)
            else:
                yield f"{name} {word}"
            return


@each_page
def test_links_lead_somewhere(page: Path) -> None:
    broken = []
    for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", prose(page)):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


@each_page
def test_the_files_that_a_page_names_exist(page: Path) -> None:
    """A page may leave out the beginning of a path."""
    named = re.findall(r"`([a-z_][a-z_0-9/]*(?:\.py|\.c|/))`", prose(page))
    if page.parent.name in ("guide", "reference"):
        named = [name for name in named if not name.endswith("/")]  # there these are folders of data
    assert [name for name in named if not any(path.endswith(f"/{name}") for path in sources())] == []


def test_the_index_and_the_navigation_list_every_page() -> None:
    docs = ROOT / "docs"
    pages = {str(page.relative_to(docs)) for page in docs.rglob("*.md")}
    assert pages - set(re.findall(r"\]\((\S+\.md)\)", (docs / "index.md").read_text())) == {"index.md"}
    assert pages - set(re.findall(r" (\S+\.md)\n", (ROOT / "mkdocs.yml").read_text())) == set()


def test_the_manual_is_short() -> None:
    """Words as `wc -w` counts them. To make room, move a subject on which no user acts to the internals."""
    docs = ROOT / "docs"
    pages = [ROOT / "README.md", *(page for page in docs.rglob("*.md") if not page.is_relative_to(docs / "internals"))]
    assert sum(len(page.read_text().split()) for page in pages) <= 70_000


@each_page
def test_the_commands_and_options_in_blocks_of_code_exist(page: Path) -> None:
    assert unknown_in_commands(page.read_text()) == []


@pytest.mark.parametrize(
    ("line", "unknown"),
    [
        ("timetier upp", ["timetier upp"]),
        ("timetier tables --json sett posts", ["timetier tables sett"]),
        ("timetier tables set posts \\\n  --retain=30d", ["timetier tables set --retain"]),
        ("T=$(timetier token create web --reed)", ["timetier token create --reed"]),
        ("timetier down && /opt/new/bin/timetier up -x", ["timetier up -x"]),
        ("sudo -u timetier timetier status --all", ["timetier status --all"]),
        ("kubectl exec head -- timetier upgrade --end", ["timetier upgrade --end"]),
        ("timetier logs -n 5 | grep -v sink  # it's --fine", []),
        ("timetier put --table posts -- alice -5 hello", []),
        ("journalctl -u timetier --since today", []),
    ],
)
def test_a_wrong_command_or_option_is_found(line: str, unknown: list[str]) -> None:
    assert unknown_in_commands(f"```sh\n{line}\n```\n") == unknown


def test_the_map_of_the_code_names_functions_that_exist() -> None:
    steps = re.findall(r"\[`([\w.]+)`\]\(([\w/]+\.py)\)", (ROOT / "CONTRIBUTING.md").read_text())
    names = [(part, file) for name, file in steps if not name.endswith(".py") for part in name.split(".")]
    assert len(names) > 30
    defined = r"^\s*(class |def |async def )?{}\b"
    assert [
        (name, file)
        for name, file in names
        if not re.search(defined.format(name), (ROOT / file).read_text(), flags=re.MULTILINE)
    ] == []
