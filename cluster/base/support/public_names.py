"""Gives a public class its public name, such as `timetier.Page`, in pickles and tracebacks. *Pure*.

A pickle names the module of its class, and Ray carries pickles between releases. Every release has the public name,
wherever it keeps the class.
"""

from __future__ import annotations

import sys
from inspect import get_annotations
from typing import ForwardRef, TypeVar

C = TypeVar("C", bound=type)

_PACKAGE = __name__.rpartition(".cluster.")[0]  # or `timetier_client`


def public(kind: C) -> C:
    """Decorate a class that the package's `__all__` lists."""
    home, kind.__module__ = kind.__module__, _PACKAGE
    # `get_type_hints`, and so pydantic, would look for the names of the annotations in the package.
    for name, annotation in get_annotations(kind).items():
        text = annotation.__forward_arg__ if isinstance(annotation, ForwardRef) else annotation
        kind.__annotations__[name] = resolved = _resolved(text, home)
        if field := getattr(kind, "__dataclass_fields__", {}).get(name):
            field.type = resolved
    return kind


def _resolved(annotation: str, module: str) -> object:
    """Return the type itself where it exists yet: on Python 3.14 msgspec does not heed the module of a reference."""
    try:
        return eval(annotation, vars(sys.modules[module]))
    except NameError:
        return ForwardRef(annotation, module=module, is_class=True)
