"""The innermost loops of reads in a client, in C, where `pip install` found a compiler.

`_native.c` decodes the usual responses to reads, and makes columns for `client/columns.py`. All else is left to Python.
"""

from __future__ import annotations

from collections.abc import Callable

from ..support.native_code import is_wanted, load_native_module
from ..timelines.packed_items import Item
from .base import Message
from .clients import FoundItems, Pages

module = load_native_module(__package__)
IN_USE = module is not None and is_wanted()

decode_answer: Callable[[bytes | memoryview], Message | None] | None = None
"""Decodes a `FoundItems` or `Pages`; returns None for any other frame, and for one that is malformed."""

if module is not None and IN_USE:
    decode_answer = module.Answers(Item, FoundItems, Pages).decode
