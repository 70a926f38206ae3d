"""Runs the examples of a page in `docs/`, which are doctests within it."""

from __future__ import annotations

import doctest
import re
from pathlib import Path

from timetier.cluster.api.client.sync_store import Store, Table

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "files.md"
MINUTE_US = 60_000_000


def fill(moments: Table) -> int:
    """Write the items that `files.md` refers to, and return their number."""
    for owner in ("alice", "bob", "carol"):
        moments.put_many([(owner, f"1970-01-01T{at // 60:02}:{at % 60:02}Z", b"%02d" % at) for at in range(100)])
    return 300


def examples(*, ray: bool = False, page: Path = PAGE, heading: str = "") -> str:
    """Return the code of a page, or of its section `heading`: the examples for Ray, or the others."""
    text = _section(page, heading) if heading else page.read_text()
    blocks = re.findall(r"(<!-- with Ray -->\n)?```python\n(.*?)```", text, re.DOTALL)
    found = [code for mark, code in blocks if bool(mark) == ray]
    assert found, "the page has no such examples"
    return "\n".join(found)


def guide_blocks(page: str, heading: str, language: str) -> list[str]:
    """Return the blocks of code in one section of a page of the guide."""
    section = _section(PAGE.parents[1] / "guide" / page, heading)
    found = re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)
    assert found, f"{page} has no {language} under {heading!r}"
    return found


def _section(page: Path, heading: str) -> str:
    return page.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


class _Checker(doctest.OutputChecker):
    """A page may name an error without its module, as a notebook does."""

    def check_output(self, want: str, got: str, optionflags: int) -> bool:
        want, got = (re.sub(r"^timetier[\w.]*\.(?=\w+: )", "", text) for text in (want, got))
        return super().check_output(want, got, optionflags)


def run_examples(code: str, **names: object) -> None:
    """Run the examples; fail with the first line whose output differs from the page.

    A store that they open is closed.
    """
    test = doctest.DocTestParser().get_doctest(code, dict(names), PAGE.name, str(PAGE), 0)
    assert test.examples
    words: list[str] = []
    runner = doctest.DocTestRunner(verbose=False, checker=_Checker(), optionflags=doctest.ELLIPSIS)
    runner.run(test, out=words.append, clear_globs=False)
    for name, value in test.globs.items():
        if isinstance(value, Store) and name not in names:
            value.close()
    assert runner.summarize(verbose=False).failed == 0, "".join(words)
