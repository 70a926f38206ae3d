"""The data and formats that all parts share. Read `keys.py` first, for how timelines and items are named.

`timelines/` has the rules of items, `placement/` which nodes serve them, `blocks/` their form in the cold tier,
`messages/` what nodes and clients say, and `config/` the settings. `gates.py` holds new formats back in an upgrade.

A replica that has lost its data returns as a new *incarnation*, and readers must not count the votes of the old one
(`incarnations.py`). `boot_ids.py` names each start of a replica.
"""
