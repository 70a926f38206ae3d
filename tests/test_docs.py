"""The docs stay true to the tree: links, files that they name, and the list of pages."""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "benchmarks" / "README.md"]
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
    """Return all files and folders of code, as `/cluster/keys.py` and `/cluster/`."""
    names = ("actors", "benchmarks", "cluster", "configs", "examples", "integrations", "jobs", "tests")
    folders = [ROOT / name for name in names]
    paths = [ROOT / "__init__.py", *folders, *(path for folder in folders for path in folder.rglob("*"))]
    return [f"/{path.relative_to(ROOT)}{'/' * path.is_dir()}" for path in paths]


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


def test_the_readme_lists_every_page() -> None:
    readme = (ROOT / "README.md").read_text()
    assert [page for page in PAGES[1:] if f"]({page.relative_to(ROOT)})" not in readme] == []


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
