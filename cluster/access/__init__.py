"""Reading and writing through the nodes, as scripts that applications and jobs share. Read `requests/` first.

On its reads and writes stand `catalog/` (whole tables), `large/` (values in parts), `consumers/` (groups that follow a
table), `datasets/` (scans into Arrow) and `explain/`. `chunks/` converts the large values of early releases.
"""
