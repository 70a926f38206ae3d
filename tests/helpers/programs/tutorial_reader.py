"""Follows the tutorial as a reader does: `python -m programs.tutorial_reader PAGE`.

This process is the reader's Python session, and runs each `python` block as a doctest. Each `sh` block runs in a
shell, whose exported variables carry over. A `text` block right after it is the expected output. What runs is
printed, with its output.
"""

from __future__ import annotations

import doctest
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from support.waiting import TIMEOUT_S, until

_BLOCK = re.compile(r"(<!-- not run by the test -->\n\n)?```(\w+)\n(.*?)```\n(?:\n```text\n(.*?)```\n)?", re.DOTALL)
_REPEATED = ("timetier status", "timetier explain")  # the page tells the reader to repeat these
_PRINT_ENVIRONMENT = "import json, os; print(chr(0), json.dumps(dict(os.environ)))"


def follow(page: Path) -> None:
    names: dict[str, object] = {}
    for is_left_out, language, code, expected in _BLOCK.findall(page.read_text()):
        if is_left_out:
            continue
        print(code, flush=True)
        if language == "python":
            _run_python(code, names)
        else:
            assert language == "sh", "this output follows no command"
            _run_shell(code, expected or "...")


def _run_python(code: str, names: dict[str, object]) -> None:
    test = doctest.DocTestParser().get_doctest(code, names, "tutorial", None, 0)
    failed, attempted = doctest.DocTestRunner(verbose=False).run(test, clear_globs=False)
    assert attempted and not failed
    names.update(test.globs)


def _run_shell(code: str, expected: str) -> None:
    def succeeds() -> bool:
        script = code + shlex.join([sys.executable, "-c", _PRINT_ENVIRONMENT])
        done = subprocess.run(["sh", "-ec", script], stdout=subprocess.PIPE, text=True, timeout=2 * TIMEOUT_S)
        output, _, environment = done.stdout.partition("\0")
        print(output, flush=True)
        if done.returncode != 0:
            return False
        os.environ.update(json.loads(environment))
        return doctest.OutputChecker().check_output(expected, output, doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE)

    if code.startswith(_REPEATED):
        until(succeeds, f"the output\n{expected}")
    else:
        assert succeeds(), f"the page shows\n{expected}"


if __name__ == "__main__":
    follow(Path(sys.argv[1]))
