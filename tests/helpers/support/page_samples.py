"""Compares the sample output in the manual with real output. Figures, times and generated names may differ."""

from __future__ import annotations

import functools
import re
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
_VARIABLE = (
    r"(?<= )/[^\s:]+",  # a path
    r"\b\d{8}(T\d{6}Z|-\d{6})[-\w]+",  # the name of a backup, a run or a file
    r"\b[0-9a-f]{8,}\b",  # an id or a digest
    r"~?\d+([.,]\d+)*(e-\d+)?( ([kMGT]?B|m?s|(second|minute|hour|day|year)s?)\b)?",
)


@functools.cache
def samples() -> list[str]:
    """Return the blocks of text and JSON of the guide and the reference."""
    pages = [page.read_text() for part in ("guide", "reference") for page in sorted((DOCS / part).glob("*.md"))]
    return [block for page in pages for block in re.findall(r"```(?:text|json)\n(.*?) *```", page, re.DOTALL)]


def assert_sample(words: str, output: str) -> None:
    """Check that `output` has the lines of each sample that contains `words`, in their order. `...` is any text."""
    found = [sample for sample in samples() if words in sample]
    assert found, f"no sample of the manual has {words!r}"
    for sample in found:
        real = map(_form, output.splitlines())
        for line in sample.splitlines():
            pattern = ".*".join(map(re.escape, _form(line).split("...")))
            assert any(re.fullmatch(pattern, one) for one in real), f"the manual has\n{line}\nbut not\n{output}"


def _form(line: str) -> str:
    line = re.sub("|".join(_VARIABLE), "#", line)
    line = re.sub(r"#( #)+", "#", line)  # "3 years 40 days"; the columns of a table are further apart
    return " ".join(line.split())
