"""`OpenedTables`: the names that a program has passed to `store.table`, which an erasure takes for no typos."""

from __future__ import annotations

from collections import OrderedDict

MAX_OPENED = 10_000


class OpenedTables:
    """The latest `MAX_OPENED` names. Any thread may use it: each step is one call of C."""

    def __init__(self) -> None:
        self._names: OrderedDict[object, None] = OrderedDict()

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def add(self, name: str) -> None:
        """Note that a table is opened, for the first time or again."""
        names = self._names
        try:
            names.move_to_end(name)
        except KeyError:
            names[name] = None
            if len(names) > MAX_OPENED:
                names.popitem(last=False)
