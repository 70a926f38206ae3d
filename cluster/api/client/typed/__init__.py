"""The values of typed tables: text, JSON and objects.

`encodings.py` (with `pydantic_models.py` and `unordered.py`) turns one value into bytes and back. `codec.py` does so
for the arguments and results of a table's calls.
"""
