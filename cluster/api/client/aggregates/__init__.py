"""`Table.aggregate`: counts, sums and extremes by owner and period.

Nodes send the items of long spans as columns, and know nothing of periods or JSON. The store that talks to them does
the rest, a step at a time and in a thread: an application's own, or a gateway's.

Read `query.py` and `results.py` first, then `steps.py`. Only `summaries.py` and `json_numbers.py` import Arrow.
"""
