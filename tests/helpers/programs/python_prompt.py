"""Another Python process, which runs each line that a test sends it."""

from __future__ import annotations

import ast
import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

_LOOP = """
import os, sys, timetier
for line in sys.stdin:
    try:
        code = compile(line, "line", "eval")
    except SyntaxError:
        code = compile(line, "line", "exec")
    try:
        result = eval(code)
    except timetier.TimeTierError as error:
        result = error
    print(repr(f"{type(result).__name__}: {result}" if isinstance(result, Exception) else result), flush=True)
"""


class Prompt:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def __call__(self, line: str) -> Any:
        """Return the plain value of a line, or the text of its TimeTierError."""
        assert self.process.stdout
        print(line, file=self.process.stdin, flush=True)
        return ast.literal_eval(self.process.stdout.readline())

    def run(self, line: str) -> None:
        assert (result := self(line)) is None, result

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def python_prompt(**variables: object) -> Iterator[Prompt]:
    env = os.environ | {name: str(value) for name, value in variables.items()}
    command = [sys.executable, "-P", "-W", "ignore:This process", "-c", _LOOP]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env) as process:
        try:
            yield Prompt(process)
        except BaseException:
            process.kill()
            raise
