"""Gives a public class its public name, such as `timetier.Page`, in pickles and tracebacks. *Pure*.

A pickle names the module of its class, and Ray carries pickles between releases. Every release has the public name,
wherever it keeps the class.
"""

from __future__ import annotations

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
        kind.__annotations__[name] = reference = ForwardRef(text, module=home, is_class=True)
        if field := getattr(kind, "__dataclass_fields__", {}).get(name):
            field.type = reference
    return kind
