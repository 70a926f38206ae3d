"""MkDocs hooks that keep links to files outside `docs/` working.

Pages link to examples, configuration files and source code by relative paths, which work in a checkout. The site has
no checkout beside it, so it gets a page below `repository/` for each linked file or folder. Links to missing files are
left alone, and fail the strict build.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent

_COPIES = "repository/"
_CODE_OR_LINK = re.compile(r"^(`{3,}).*?^\1|(?<=\]\()(?P<path>[\w./-]+)(?=[#)])", re.DOTALL | re.MULTILINE)
_IMAGES = (".png", ".svg")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the dashboard's icon, and all files outside `docs/` that can be reached by links."""
    files.append(
        File.generated(config, "icon.svg", abs_src_path=str(ROOT / "cluster/operations/dashboard/static/icon.svg"))
    )
    unread = [DOCS / file.src_uri for file in files.documentation_pages()]
    while unread:
        source = unread.pop()
        for found in _CODE_OR_LINK.finditer(source.read_text(encoding="utf-8")):
            target = _target(source, found)
            if target is not None and _uri(target) not in files.src_uris:
                content = _content(target)
                files.append(File.generated(config, _uri(target), content=content, inclusion=InclusionLevel.NOT_IN_NAV))
                if target.suffix == ".md":
                    unread.append(target)
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point each link at the place of its target in the site."""
    uri = page.file.src_uri
    source = ROOT / uri.removeprefix(_COPIES) if uri.startswith(_COPIES) else DOCS / uri

    def redirect(found: re.Match[str]) -> str:
        target = _target(source, found)
        return found[0] if target is None else os.path.relpath(_uri(target), Path(uri).parent)

    return _CODE_OR_LINK.sub(redirect, markdown)


def _target(source: Path, found: re.Match[str]) -> Path | None:
    if found["path"] is None:
        return None
    target = (source.parent / found["path"]).resolve()
    return target if target.exists() and target.is_relative_to(ROOT) else None


def _uri(path: Path) -> str:
    is_shown_as_it_is = path.suffix in (".md", *_IMAGES)
    if is_shown_as_it_is and path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    return f"{_COPIES}{path.relative_to(ROOT)}{'' if is_shown_as_it_is else '.md'}"


def _content(path: Path) -> str | bytes:
    if path.suffix in (".md", *_IMAGES):
        return path.read_bytes()
    if path.is_dir():
        text = "\n".join(sorted(one.name for one in path.iterdir() if one.is_file()))
    else:
        text = path.read_text(encoding="utf-8")
    heading = f"---\nsearch: {{exclude: true}}\n---\n\n# `{path.relative_to(ROOT)}`"
    return f"{heading}\n\n`````{path.suffix[1:] or 'text'}\n{text}\n`````\n"
