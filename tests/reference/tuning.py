"""The page of configuration keys that are rarely needed. It is among the internals."""

from __future__ import annotations

from .configuration import advanced_keys, key_table, sections
from .markup import FOLDER, document

PAGE = FOLDER.parent / "internals" / "tuning.md"

_INTRODUCTION = """\
# Rarely needed keys

<!-- Written from cluster/model/config/ by `python -m tests.reference`. Edit the models, not this page. -->

Most clusters never set these keys. [Configuration](../reference/configuration.md) has the others, and says for each
section when a change applies."""


def page() -> str:
    """Return the text of the page."""
    parts = [_INTRODUCTION]
    for section, model in sections().items():
        if names := advanced_keys(section):
            parts += [f"## {section}", key_table({name: model.model_fields[name] for name in names})]
    return document(parts)
