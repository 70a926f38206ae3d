"""The page of the Python API, from its signatures and docstrings."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

import timetier
from timetier.actors.temporary import temporary_cluster
from timetier.cluster.api.client.consumers.consumer import BaseWork
from timetier.cluster.api.client.sync_store import Watch

from .markup import FOLDER, document

PAGE = FOLDER / "api.md"

FUNCTIONS: list[Callable[..., Any]] = [timetier.connect, timetier.connect_async, timetier.local, timetier.local_async]
FUNCTIONS += [timetier.to_json, timetier.TableSink, temporary_cluster]
CLASSES: list[type] = [timetier.Store, timetier.LocalStore, timetier.Table, timetier.Batch, Watch]
CLASSES += [timetier.Consumer, timetier.Work]
"""Each stands for its asynchronous twin, too."""

INTERNAL = {"Store.open", "Store.sharing", "WriteManyError.of"}
"""Only TimeTier's own modules call these, although their names have no underscore."""

_FOR_DIAGNOSIS = {timetier.Explanation}
"""Programs don't use these types, so the page leaves their fields to `help`."""

_INTRODUCTION = """\
# API reference

<!-- Written from the docstrings by `python -m tests.reference`. Edit those, not this page. -->

[Functions](#functions) · [Store](#store) · [LocalStore](#localstore) · [Table](#table) · [Batch](#batch) ·
[Watch](#watch) · [Consumer](#consumer) · [Work](#work) · [Data types](#data-types) · [Errors](#errors).
[Applications](../guide/applications.md) is the introduction. [Guarantees](guarantees.md), [Clients](clients.md) and
[Files](files.md) have further rules.

Each call is shown once, in its synchronous form. `AsyncStore` and `AsyncTable`, which `connect_async` gives you, have
the same calls with the same arguments. Await them, except for `table`, `watch`, `consume`, `mark` and `iterate`.
`run`, `begin` and `asynchronous` exist in the synchronous form only. A `Store` serves any number of threads, an
`AsyncStore` one event loop. Of an `AsyncWork`, await only `done`."""


def page() -> str:
    """Return the text of the page."""
    classes = [thing for name in timetier.__all__ if inspect.isclass(thing := getattr(timetier, name))]
    errors = sorted((one for one in classes if issubclass(one, Exception)), key=_ancestry)
    shown = {*errors, *CLASSES, timetier.AsyncStore, timetier.AsyncLocalStore, timetier.AsyncTable}
    shown |= {timetier.AsyncConsumer, timetier.AsyncWork}
    parts = [_INTRODUCTION, "## Functions"]
    for function in FUNCTIONS:
        module = "timetier" if function.__name__ in timetier.__all__ else function.__module__
        parts += _call(module, function)
    for kind in CLASSES:
        variable = "local_store" if kind is timetier.LocalStore else kind.__name__.lower()
        parts += [f"## {kind.__name__}", _markdown(description_of(kind)), *_properties(kind, f"{variable}.")]
        if kind in (timetier.Store, timetier.LocalStore, timetier.Table):
            parts += [part for method in methods_of(kind) for part in _call(variable, method)]
        else:
            parts += [_entry(_signature(variable, method), method) for method in methods_of(kind)]
    parts.append("## Data types")
    for kind in classes:
        if kind in _FOR_DIAGNOSIS:
            name, summary = kind.__name__, description_of(kind).partition("\n")[0]
            parts.append(f"**`{name}(...)`**:\n{summary} `help(timetier.{name})` describes the fields.")
        elif kind not in shown:
            parts.append(_entry(_fields(kind), kind))
            if kind is timetier.Periods:
                parts += [_entry(_signature("periods", method), method) for method in methods_of(kind)]
            parts += _properties(kind, "key.") if kind is timetier.OnceKey else []
    parts += ["## Errors", "The base class of each is in parentheses."]
    for kind in errors:
        parts += [_entry(f"{kind.__name__}({kind.__mro__[1].__name__})", kind), *_properties(kind, "")]
    return document(parts)


def description_of(thing: Any) -> str:
    """Return a docstring. That of `Table` refers to `AsyncTable` for the rules, so it gets these instead."""
    return inspect.getdoc(timetier.AsyncTable if thing is timetier.Table else thing) or ""


def members_of(kind: type) -> dict[str, Any]:
    """Return the public members that a class defines, in the order of the source."""
    defined = [*vars(BaseWork), *vars(kind)] if kind is timetier.Work else vars(kind)
    names = [name for name in defined if not name.startswith("_")]
    return {name: getattr(kind, name) for name in names if f"{kind.__name__}.{name}" not in INTERNAL}


def methods_of(kind: type) -> list[Callable[..., Any]]:
    """Return the public methods that a class defines."""
    return [member for member in members_of(kind).values() if callable(member)]


def arguments_of(function: Callable[..., Any]) -> list[inspect.Parameter]:
    """Return the parameters of a function, without `self`."""
    return [one for one in inspect.signature(function).parameters.values() if one.name != "self"]


def _signature(prefix: str, function: Callable[..., Any]) -> str:
    bare = inspect.Signature([one.replace(annotation=one.empty) for one in arguments_of(function)])
    returns = inspect.signature(function).return_annotation.replace("ds.", "pyarrow.dataset.")
    if function in FUNCTIONS and hasattr(function, "__wrapped__"):  # by `contextmanager`
        returns = returns.replace("Iterator", "ContextManager")
    waits = "await " if inspect.iscoroutinefunction(function) else ""
    return f"{waits}{prefix}.{function.__name__}{bare} -> {returns}".removesuffix(" -> None")


def _call(prefix: str, function: Callable[..., Any]) -> list[str]:
    heading = function.__name__ if function in FUNCTIONS else f"{prefix}.{function.__name__}"
    return [f"### {heading}", _code(_signature(prefix, function)), _markdown(description_of(function))]


def _entry(signature: str, thing: Any) -> str:
    """Describe something that is too small for a heading of its own."""
    return f"**`{signature}`**:\n{_markdown(description_of(thing))}"


def _properties(kind: type, prefix: str) -> list[str]:
    found = [
        (name, member) for name, member in members_of(kind).items() if isinstance(member, property | cached_property)
    ]
    lines = [f"`{prefix}{name}`: {inspect.getdoc(member)}" for name, member in found]
    bullets = [
        textwrap.fill(" ".join(line.split()), 120, initial_indent="- ", subsequent_indent="  ") for line in lines
    ]
    return ["\n".join(bullets)] if bullets else []


def _fields(kind: type) -> str:
    if kind is timetier.OnceKey:
        return "OnceKey(key)"
    if kind is timetier.Periods:
        return "Periods(list)"
    if kind is timetier.Erasure:
        return "Erasure(erased, kept)"
    defaults = getattr(kind, "_field_defaults", {})
    fields = ", ".join(f"{name}={defaults[name]!r}" if name in defaults else name for name in kind.__annotations__)
    return f"{kind.__name__}({fields})"


def _ancestry(kind: type) -> list[str]:
    return [base.__name__ for base in reversed(kind.__mro__)]


def _markdown(docstring: str) -> str:
    return "\n\n".join(_paragraphs(docstring))


def _paragraphs(docstring: str) -> Iterator[str]:
    for text in docstring.split("\n\n"):
        yield _code(textwrap.dedent(text)) if text.startswith(("    ", ">>>")) else text


def _code(text: str) -> str:
    return f"```python\n{text}\n```"
