"""The work of `timetier load`: files become items of a table. Read `load.py` first; data flows in this order:

1. `places.py` finds the files, but not those of `table_formats.py`; `unpacking.py` and `encodings.py` decompress and
   decode them.
2. `sources.py` reads chunks of rows, through `columnar_files.py`, `csv_files.py` with `csv_escapes.py`,
   `json_files.py` with `json_values.py` and `messenger_texts.py`, and `chat_files.py`.
3. `rows.py` makes items of rows, with `column_names.py`, `item_fields.py`, `times.py`, `clock_texts.py`,
   `date_order.py` and `repeated_hour.py`; invalid rows go to `rejects.py`.
4. With `--id`, `key_memory.py` detects repeated keys, and `comparison.py` finds the items that the table lacks. Without
   it, `row_ids.py` and `stored_rows.py` do both, and `guarded_writes.py` sees to it that nothing is replaced.
   `shared_rows.py` compares the files, and `refused_times.py` finds the rows that the store would refuse.
5. `writes.py` sorts and writes the items, through `store_table.py`, and `report.py` holds the result.
"""
