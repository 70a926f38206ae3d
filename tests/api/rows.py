"""`Table.write`: rows of one owner and time, times without a zone, and bad rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from hashlib import blake2b
from random import Random
from typing import Any

import pytest
from timetier import Put
from timetier.cluster.errors import Expired, InvalidRequest, Rejected

from .model import Key, Owner, raw
from .units import is_mistaken
from .writes import Writes, key_of


def some_rows(random: Random, owners: list[Owner], times: list[int]) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments of a step `write`. Few places and values make for repeats."""
    rows: list[Any] = []
    for _ in range(random.choice([1, 3, 8])):
        row = random.choice(owners), random.choice(times), random.choice([b"tea", b"tea", b"cake"])
        odd = [(*row, "i"), (*row, b""), ("", *row[1:]), (row[0], datetime(2024, 3, 18, 9), row[2])]
        rows.append(random.choice([row] * 12 + odd))
    return rows, {"repeats": random.choice([None, "all", "last"]), "sets_aside": random.choice([None, True])}


class Rows(Writes):
    def write(self, table: str, rows: Sequence[Any], repeats: str | None = None, sets_aside: bool = False) -> None:
        """Write rows that fit into one batch."""
        good, bad, refused_at = self._read_rows(table, rows, repeats, sets_aside)
        expired = {number for number, (_, key, _) in good.items() if self._is_too_old(table, [key])}
        errors: list[Rejected] = []
        given = [Put(*row) if len(row) == 4 else row for row in rows]
        options = {"repeats": repeats, "rejects": errors.append if sets_aside else None}
        if refused_at is not None:
            with pytest.raises(InvalidRequest, match=r"repeats='all'|no time zone") as refusal:
                self._call(table, "write", given, **options)
            assert (refusal.value.row, vars(refusal.value)["written"]) == (refused_at, 0)
            return
        end = len(rows) if sets_aside else min(bad | expired, default=len(rows))
        if end < len(rows):
            with pytest.raises(Expired if end in expired else InvalidRequest, match=f"^row {end}: ") as failure:
                self._call(table, "write", given, **options)
            assert failure.value.row == vars(failure.value)["written"] == end
        else:
            assert self._call(table, "write", given, **options) == len(good) - len(expired)
            assert sorted(error.row or 0 for error in errors) == sorted(bad | expired)
        spoiled = {good[number][0] for number in expired}
        puts: dict[bytes, dict[Key, bytes]] = defaultdict(dict)
        for number, (owner, key, value) in good.items():
            if number not in expired and (number < end or owner not in spoiled):
                puts[owner][key] = value
        for owner, its in puts.items():
            self.model.write(table, owner, its)

    def _read_rows(
        self, table: str, rows: Sequence[Any], repeats: str | None, sets_aside: bool
    ) -> tuple[dict[int, tuple[bytes, Key, bytes]], set[int], int | None]:
        """Return the rows that a client can send, the numbers of the others, and which row refuses the whole call."""
        good: dict[int, tuple[bytes, Key, bytes]] = {}
        bad, values = set[int](), dict[tuple[bytes, int], bytes]()
        for number, row in enumerate(rows):
            owner, time, value, *rest = row
            lacks_zone = isinstance(time, datetime) and time.tzinfo is None
            if lacks_zone and not sets_aside:
                return good, bad, number
            if lacks_zone or owner == "" or is_mistaken(table, "write", ([row],), {}):
                bad.add(number)
                if sets_aside:
                    continue
                break
            key = key_of(table, time, *rest)
            if not rest and repeats == "all":
                key = key[0], blake2b(value, digest_size=12).hexdigest().encode()
            if not rest and repeats is None and values.setdefault((raw(owner), key[0]), value) != value:
                return good, bad, number
            good[number] = raw(owner), key, value
        return good, bad, None
