"""A client whose token comes from a function."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
import timetier
from servers.gateway import serve_gateway
from support.waiting import TIMEOUT_S, until
from timetier.cluster.api.http.client.gateway import GatewayClient, _ResponseLost
from timetier.cluster.api.http.gateway.rights import VERBS


class BackEnd:
    """Issues tokens for the `rooms` of one user, and counts them."""

    def __init__(self, url: str, store: timetier.Store) -> None:
        self.url, self.store, self.rooms, self.issued = url, store, ["first"], 0

    def token(self) -> str:
        self.issued += 1
        return self.store.issue_token("ann", verbs=["read", "append"], tables=["t"], owners=self.rooms).token


@pytest.fixture
def back_end(tmp_path: Path) -> Iterator[BackEnd]:
    with (
        serve_gateway(tmp_path) as gateway,
        timetier.connect(gateway.url, token=gateway.new_token(verbs=(*VERBS, "issue"))) as store,
    ):
        yield BackEnd(gateway.url, store)


def test_a_new_room_works_at_once_and_a_foreign_one_costs_one_token(back_end: BackEnd) -> None:
    with timetier.connect(back_end.url, token=back_end.token) as store:
        chat = store.table("t")
        chat.append("first", b"hi")
        back_end.rooms.append("second")
        assert (chat.append("second", b"hi").version, back_end.issued) == (1, 2)
        with pytest.raises(timetier.Forbidden):
            chat.append("third", b"hi")
        assert back_end.issued == 3


def test_calls_share_a_renewal_by_an_async_function(back_end: BackEnd) -> None:
    async def token() -> str:
        return await asyncio.to_thread(back_end.token)

    async def run() -> None:
        async with await timetier.connect_async(back_end.url, token=token) as store:
            back_end.rooms.append("second")
            assert await asyncio.gather(*(store.table("t").count("second") for _ in range(10))) == [0] * 10

    asyncio.run(run())
    assert back_end.issued == 2


@pytest.mark.long
def test_a_watch_goes_on_when_its_token_ends(back_end: BackEnd) -> None:
    tokens = []

    def token() -> str:
        tokens.append(back_end.token())
        return tokens[-1]

    def is_refused() -> bool:
        try:
            timetier.connect(back_end.url, token=tokens[0]).close()
        except timetier.Unauthorized:
            return True
        return False

    with (
        timetier.connect(back_end.url, token=token) as store,
        store.table("t").watch("first", timeout_s=TIMEOUT_S) as watch,
    ):
        back_end.store.revoke_subject("ann")
        until(is_refused)
        back_end.store.table("t").append("first", b"later")
        assert next(watch).value == b"later"
    assert len(tokens) == 2


def test_a_function_that_fails_never_hides_a_write(back_end: BackEnd, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = [back_end.token()]
    with pytest.raises(timetier.InvalidRequest, match="returned a NoneType"):
        timetier.connect(back_end.url, token=lambda: None)  # type: ignore[arg-type, return-value]
    with timetier.connect(back_end.url, token=tokens.pop) as store:
        send = GatewayClient._send

        async def lose_answer(client, method, path, result, headers, *rest):
            await send(client, method, path, result, headers, *rest)
            client._tokens.discard(headers["Authorization"].split()[1])
            raise _ResponseLost("lost", retry_after_s=0.0)

        monkeypatch.setattr(GatewayClient, "_send", lose_answer)
        with pytest.raises(timetier.OutcomeUnknown):
            store.table("t").append("first", b"hi")
        monkeypatch.undo()
        with pytest.raises(IndexError):
            store.table("t").append("first", b"hi")
    assert back_end.store.table("t").count("first") == 1
