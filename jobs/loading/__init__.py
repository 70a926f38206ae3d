"""The work of `timetier load`: files become items of a table. Read `load.py` first; data flows in this order:

1. `places.py` finds the files, but not those of `table_formats.py`; `unpacking.py`, `encodings.py` and `code_pages.py`
   decompress and decode them.
2. `sources.py` reads chunks of rows, text formats through `csv_files.py`, `json_files.py` and `chat_files.py`.
3. `rows.py` makes items of rows, with `column_names.py`, `item_fields.py`, `times.py`, `clock_texts.py`,
   `date_order.py` and `repeated_hour.py`; invalid rows go to `rejects.py`.
4. `key_memory.py` detects repeated keys, which `repeated_rows.py` can keep apart. `comparison.py` finds the items that
   the table lacks, `writes.py` sorts and writes them, and `report.py` holds the result.
"""
