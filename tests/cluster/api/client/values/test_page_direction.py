"""The token of a page that was read oldest first leads only to newer items."""

from __future__ import annotations

import base64

import pytest
import timetier
from servers.gateway import ServedGateway
from timetier.cluster.model.keys import decode_token, encode_token, forward_token, is_forward_token, item_key

# The bytes that end a key, 00 01, are in these timestamps and ids too.
IDS = [b"", b"\x00", b"\x00\x01", b"\x01", b"\x00\x01\x00\x01", b"\x00" * 255]
KEYS = sorted(item_key(timestamp, item_id) for timestamp in (0, 1, 0x10001) for item_id in IDS)


def test_it_is_refused_as_before(store: timetier.Store, gateway: ServedGateway, owner: str) -> None:
    table = store.table("t")
    table.put_many([(owner, at, b"x") for at in range(4)])
    token = table.timeline(owner, limit=2, oldest_first=True).next
    for call in (table.timeline, table.count, table.delete_range):
        with pytest.raises(timetier.InvalidRequest, match="pass it as `after`"):
            call(owner, before=token)
    assert gateway.request("GET", f"/v1/tables/t/owners/-/items?owner=any&before={token}").status == 400
    assert [item.timestamp for item in table.timeline(owner, after=token, oldest_first=True).items] == [2, 3]
    assert table.count(owner, before=encode_token(item_key(1))) == 1, "a token without a direction passes"


def test_the_mark_is_unambiguous_and_moves_no_bound() -> None:
    for key, following in zip(KEYS, [*KEYS[1:], b"\xff"], strict=True):
        token = forward_token(encode_token(key))
        assert (decode_token(token), forward_token(token)) == (key, token)
        assert is_forward_token(token) and not is_forward_token(encode_token(key))
        assert key < base64.urlsafe_b64decode(token + "==") + b"\x00" < following, "as release 0.9 reads it"
