"""The cold format: blocks of rows in Arrow IPC files, and the links by which they are found.

Read `link.py` first (what the storage tier knows of a block), then `block.py` (the files). The sink writes the format;
storage, cache and cold nodes read it. `erasure_rounds.py` records how far deleted values are erased from the files.
"""
