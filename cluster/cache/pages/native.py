"""The innermost loops of a cache node: in C, where `pip install` found a compiler, else in Python.

The files `_native*.c` only repeat functions of `page_columns.py` and `labels.py`, which specify them, and replace them.
"""

from __future__ import annotations

from ...keys import MIN_ITEM_KEY_BYTES
from ...support.native_code import is_wanted, load_native_module
from . import labels, page_columns
from .page import CachedPage
from .page_columns import MAX_KEY_BYTES, NO_PAGE

_module = load_native_module(__package__)
loops = None if _module is None else _module.Loops(CachedPage, NO_PAGE, MIN_ITEM_KEY_BYTES, MAX_KEY_BYTES)
IN_USE = loops is not None and is_wanted()

find_items = page_columns.find_items
find_newest = page_columns.find_newest
item_columns = page_columns.item_columns
newest_columns = page_columns.newest_columns
newest_of_all = page_columns.newest_of_all
plain_columns = page_columns.plain_columns
questions = labels.questions
unproven = labels.unproven

if loops is not None and IN_USE:
    find_items = loops.find_items
    find_newest = loops.find_newest
    item_columns = loops.item_columns
    newest_columns = loops.newest_columns
    newest_of_all = loops.newest_of_all
    plain_columns = loops.plain_columns
    questions = loops.questions
    unproven = loops.unproven
