"""`explain` names other owners that look the same."""

from __future__ import annotations

import asyncio
import unicodedata
from pathlib import Path

import pytest
from clusters.three_tiers import NOW_US, ThreeTiers
from support import virtual_time
from timetier.cluster.api.client.lookalikes import escaped_owner, lookalikes
from timetier.cluster.errors import InvalidRequest
from timetier.jobs.commands.explain import explanation_text

NFC, NFD = unicodedata.normalize("NFC", "café").encode(), unicodedata.normalize("NFD", "café").encode()


def test_what_looks_the_same_is_found_from_either_side() -> None:
    same = [
        NFC,
        NFD,
        NFC + b" ",
        NFC + b"\n",
        NFD + b"\r\n",
        b" " + NFC,
        b"\xef\xbb\xbf" + NFC,
        "café".encode("latin-1"),
    ]
    for owner in same:
        found = lookalikes(owner)
        assert set(same) - {owner} <= set(found)
        assert owner not in found
        assert len(found) < 60
    assert b"cafe" not in lookalikes(NFC)
    assert lookalikes(b"\xff" * 255) == []
    assert [escaped_owner(owner) for owner in (NFC, NFD, b"\xff")] == [r"'caf\xe9'", r"'cafe\u0301'", r"b'\xff'"]


def test_explain_names_them(tmp_path: Path) -> None:
    async def body() -> None:
        async with ThreeTiers(tmp_path) as tiers:
            await tiers.table.put(NFD, NOW_US, b"x")
            with pytest.raises(InvalidRequest, match=r"'cafe\\u0301' has items, and looks the same as 'caf\\xe9'"):
                await tiers.table.explain(NFC)
            assert (await tiers.table.explain(NFD)).lookalikes == []
            await tiers.table.put(NFC + b" ", NOW_US, b"x")
            found = await tiers.table.explain(NFD)
            assert found.lookalikes == [r"'caf\xe9 '"]
            assert r"this one is 'cafe\u0301', the other 'caf\xe9 '" in explanation_text(found)

    virtual_time.run(asyncio.wait_for(body(), 300))
