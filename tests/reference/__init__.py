"""Generates five pages of the manual from the code: `python -m tests.reference`.

Each page has a module with its path, `PAGE`, and a function `page` that returns its text. `tests/test_reference.py`
compares the two, so the text must not depend on the machine or on the versions of libraries.
"""
