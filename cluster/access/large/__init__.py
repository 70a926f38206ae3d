"""Large values: each is a head in its item (`timelines/heads.py`), and parts in a timeline beside the item's own.

Start with `upload.py`, which says why no head is ever left without its parts. `manifests.py` is the record that it
shares with `collector.py`, which deletes parts. `reading.py` reads them. These four are scripts, which
`api/client/whole_values.py` runs for the calls of a store. `explanation.py` adds the parts to `explain`. `repair.py` is
for accepted losses.
"""
