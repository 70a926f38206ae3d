"""Turns the content of pages into HTML. Everything that comes from users or nodes is escaped."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader

from ...base.support import formatting
from .charts import percent
from .texts import prose, readable

FOLDER = Path(__file__).parent
STATIC = FOLDER / "static"

PAGES = (
    ("./", "Overview"),
    ("tiers", "Tiers"),
    ("memory", "Memory tier"),
    ("activity", "Activity"),
    ("jobs", "Jobs"),
    ("nodes", "Nodes and disks"),
    ("timeline", "Look up a timeline"),
)
"""Relative address and name of each page."""


def _instant(time_us: float) -> str:
    return formatting.instant(int(time_us)).removesuffix(" UTC")


class Renderer:
    """Renders pages from the templates of this package."""

    def __init__(self) -> None:
        self._templates = Environment(
            loader=FileSystemLoader(FOLDER / "templates"),
            autoescape=True,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        self._templates.globals.update(
            number="{:,.0f}".format,
            count=formatting.count,
            money=formatting.money,
            instant=_instant,
            size=formatting.size,
            duration=formatting.duration,
            percent=percent,
            prose=prose,
            pages=PAGES,
        )

    def render(self, template: str, content: Mapping[str, Any]) -> str:
        """Return the page as HTML. Control characters, which HTML can't represent, are shown escaped."""
        return readable(self._templates.get_template(template).render(content), one_line=False)
