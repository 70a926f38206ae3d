"""Keeps what Python compiles anew in each process: regular expressions, and the methods of dataclasses and tuples.

It also finds the bytecode of a module by its source. Python goes by the path, and the tests make dozens of copies of
the package. All of it lies in `PYTHONPYCACHEPREFIX`, and goes with that folder.
"""

import _imp
import _sre  # type: ignore[import-not-found]
import collections
import dataclasses
import functools
import marshal
import os
import re
import sys
import typing
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from re import _compiler, _parser  # type: ignore[attr-defined]
from types import CodeType
from typing import Any

_FOLDER = f"{sys.pycache_prefix}/by-source/{sys.hexversion:x}"
_FILES = SourceFileLoader("", "")  # it writes atomically, and ignores failures
_compile_pattern = _compiler.compile


def install() -> None:
    SourceFileLoader.source_to_code = _module_code  # type: ignore[method-assign,assignment]
    _compiler.compile = _pattern
    vars(dataclasses)["exec"] = lambda source, *scopes: exec(_generated_code(source, "exec"), *scopes)
    vars(collections)["eval"] = lambda source, *scopes: eval(_generated_code(source, "eval"), *scopes)
    vars(typing)["compile"] = functools.lru_cache(4096)(compile)


def _kept(kind: str, source: bytes, make: Callable[[], Any]) -> Any:
    path = f"{_FOLDER}/{_imp.source_hash(0, source).hex()}.{kind}"
    try:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123
            return marshal.loads(file.read())
    except OSError:
        pass
    made = make()
    _FILES.set_data(path, marshal.dumps(made))
    return made


def _module_code(loader: SourceFileLoader, source: bytes, path: str, *_: object, _optimize: int = -1) -> CodeType:
    level = sys.flags.optimize if _optimize < 0 else _optimize
    code: CodeType = _kept(
        f"module{level}", os.fsencode(source), lambda: compile(source, path, "exec", dont_inherit=True, optimize=level)
    )
    _imp._fix_co_filename(code, os.fspath(path))  # type: ignore[attr-defined]
    return code


def _generated_code(source: str, mode: str) -> CodeType:
    code: CodeType = _kept(mode, source.encode(), lambda: compile(source, "<string>", mode, dont_inherit=True))
    return code


def _pattern(pattern: Any, flags: int = 0) -> Any:
    if type(pattern) not in (str, bytes) or flags & re.DEBUG.value:
        return _compile_pattern(pattern, flags)

    def make() -> tuple[Any, ...]:
        parsed = _parser.parse(pattern, flags)
        state, code = parsed.state, list(map(int, _compiler._code(parsed, flags)))
        names = {number: name for name, number in state.groupdict.items()}
        by_number = tuple(map(names.get, range(state.groups)))
        return int(flags | state.flags), code, state.groups - 1, state.groupdict, by_number

    return _sre.compile(pattern, *_kept(f"pattern{flags:d}", ascii(pattern).encode(), make))
