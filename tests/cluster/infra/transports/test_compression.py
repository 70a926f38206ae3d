"""Compressed frames: their format, their bounds, and which connections use them."""

from __future__ import annotations

import asyncio
import random
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lz4.block
import msgspec
import pytest
from fakes.direct_node import NODE, SECRET, Node, connect, figure, greeted, is_closed, raw, run, serve
from servers.tls_files import TLS_PEM
from support.waiting import wait_for
from timetier.cluster.base.support.counters import Counters
from timetier.cluster.infra.transports.compression import (
    COMPRESSED,
    MAX_RATIO,
    MAX_SKIPPED,
    PIECE_BYTES,
    PIECE_SIZE,
    Compressor,
    DecompressingParser,
)
from timetier.cluster.infra.transports.connection import WRITE_BYTES
from timetier.cluster.infra.transports.direct import DirectServer
from timetier.cluster.infra.transports.framing import HEADER, ONE_WAY, REPLY, REQUEST, FrameError
from timetier.cluster.infra.transports.handshake import ClientHandshake, ServerHandshake, new_nonce
from timetier.cluster.infra.transports.tls import client_tls, server_tls
from timetier.cluster.model.config.model import NetworkConfig
from timetier.cluster.model.messages import (
    MAX_FRAME_BYTES,
    BlockBytes,
    FileList,
    FileRemove,
    Ping,
    Pong,
    decode,
    encode,
)
from timetier.cluster.model.placement.address import Address

TCP = {"tcp_host": "127.0.0.1"}
_WORDS = b" ".join(b"word%d" % (number * number % 997) for number in range(2_000))


def text(size: int) -> bytes:
    return (_WORDS * (size // len(_WORDS) + 1))[:size]


def any_data(rng: random.Random, size: int) -> bytes:
    kinds: list[Callable[[int], bytes]] = [text, bytes, rng.randbytes]
    return rng.choice(kinds)(size)


def encoded(compressor: Compressor, call_id: int, payload: bytes) -> bytes:
    if pieces := compressor.split(payload):
        return HEADER.pack(len(payload), call_id, REPLY | COMPRESSED) + b"".join(map(compressor.encode, pieces))
    return HEADER.pack(len(payload), call_id, REPLY) + payload


def elsewhere(server: DirectServer) -> Address:
    """Return the address of a server as if it were on another machine."""
    return msgspec.structs.replace(server.address, host="another machine")


# ---------------------------------------------------------------- the format


@pytest.mark.parametrize("seed", range(10))
def test_plain_and_compressed_frames_come_out_of_any_parts_of_the_stream(seed: int) -> None:
    rng = random.Random(seed)
    sizes = [0, 1, 1_024, 5_000, 65_536, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 600_000]
    payloads = [any_data(rng, rng.choice(sizes)) for _ in range(20)]
    payloads.append(text(PIECE_BYTES) + rng.randbytes(PIECE_BYTES) + bytes(2_000))
    compressor, parser = Compressor(Counters()), DecompressingParser(MAX_FRAME_BYTES)
    stream = b"".join(encoded(compressor, number, payload) for number, payload in enumerate(payloads, 1))
    found = []
    at = 0
    while at < len(stream):
        end = at + rng.choice([1, 3, 13, 100, 4_096, 262_144])
        parser.feed(stream[at:end])
        at = end
        while (frame := parser.next()) is not None:
            found.append(frame)
    assert [(number, kind, bytes(payload)) for number, kind, payload in found] == [
        (number, REPLY, payload) for number, payload in enumerate(payloads, 1)
    ]
    assert parser.held_bytes == 0


def test_a_part_of_a_compressed_frame_that_looks_like_a_frame_is_none() -> None:
    parser = DecompressingParser(MAX_FRAME_BYTES)
    parser.feed(HEADER.pack(2_000, 1, REPLY | COMPRESSED))
    assert parser.next() is None
    assert parser.sole(HEADER.pack(1, 2, REPLY) + b"x") is None


def piece_of(plain: bytes) -> bytes:
    block: bytes = lz4.block.compress(plain, store_size=False)
    return PIECE_SIZE.pack(len(block)) + block + bytes(200)


@pytest.mark.parametrize(
    ("header", "rest", "counter", "reason"),
    [
        ((MAX_FRAME_BYTES + 1, 1, REPLY), b"", "oversized_frames", "exceeds"),
        ((2_000, 1, 3), b"", "malformed_frames", "kind 3"),
        ((2_000, 1, ONE_WAY), b"", "malformed_frames", "call id 1"),
        ((0, 1, REPLY), b"", "malformed_frames", "0 bytes"),
        ((2_000, 1, REPLY), PIECE_SIZE.pack(0), "malformed_frames", "said to take 0"),
        ((2_000, 1, REPLY), PIECE_SIZE.pack(2_001), "malformed_frames", "said to take 2001"),
        ((2_000, 1, REPLY), PIECE_SIZE.pack(100) + b"\xff" * 100, "malformed_frames", "no LZ4 block"),
        ((2_000, 1, REPLY), piece_of(bytes(2_001)), "malformed_frames", "no LZ4 block"),
        ((2_000, 1, REPLY), piece_of(bytes(1_999)), "malformed_frames", "1999 bytes instead of 2000"),
    ],
    ids=range(9),
)
def test_a_damaged_frame_is_one_error(header: tuple[int, int, int], rest: bytes, counter: str, reason: str) -> None:
    parser = DecompressingParser(MAX_FRAME_BYTES)
    length, call_id, kind = header
    parser.feed(HEADER.pack(length, call_id, kind | COMPRESSED) + rest)
    with pytest.raises(FrameError, match=reason) as error:
        parser.next()
    assert error.value.counter == counter


def test_no_changed_byte_gives_another_kind_of_error() -> None:
    rng, good = random.Random(1), encoded(Compressor(Counters()), 1, text(3_000))
    refused = 0
    for at in range(len(good)):
        parser = DecompressingParser(10_000)
        parser.feed(good[:at] + rng.randbytes(1) + good[at + 1 :])
        try:
            frame = parser.next()
        except FrameError:
            refused += 1
        else:
            assert frame is None or len(frame[2]) <= 10_000
    assert refused


def test_memory_is_taken_only_for_what_has_arrived() -> None:
    piece = Compressor(Counters()).encode(memoryview(bytes(PIECE_BYTES)))
    assert len(piece) == PIECE_SIZE.size + PIECE_BYTES // MAX_RATIO
    parser = DecompressingParser(MAX_FRAME_BYTES)
    parser.feed(HEADER.pack(MAX_FRAME_BYTES, 1, REPLY | COMPRESSED) + piece)
    tracemalloc.start()
    try:
        assert parser.next() is None
        assert tracemalloc.get_traced_memory()[1] < 4 * PIECE_BYTES
    finally:
        tracemalloc.stop()


def test_data_that_does_not_shrink_is_tried_rarely_and_data_that_does_is_noticed() -> None:
    counters, noise = Counters(), random.Random(1).randbytes(2_000)
    compressor = Compressor(counters)
    tried = sum(len(encoded(compressor, 1, noise)) > HEADER.size + len(noise) for _ in range(1_000))
    assert 1_000 // (MAX_SKIPPED + 1) <= tried <= 1_000 // MAX_SKIPPED + 5
    assert counters.read() == {"uncompressed_bytes": 2_000_000, "compressed_bytes": 2_000_000 + 4 * tried}
    shrunk = [len(encoded(compressor, 1, bytes(2_000))) < 100 for _ in range(100)]
    assert all(shrunk[MAX_SKIPPED:])
    for _ in range(10):
        encoded(compressor, 1, noise)
        assert len(encoded(compressor, 1, bytes(2_000))) < 100, "a single failure causes no pause"


# ---------------------------------------------------------------- connections


@pytest.mark.parametrize("client_offers", [False, True])
@pytest.mark.parametrize("server_offers", [False, True])
def test_both_sides_have_to_offer_it(server_offers: bool, client_offers: bool) -> None:
    server = ServerHandshake(SECRET, NODE, new_nonce(offers_compression=server_offers))
    client = ClientHandshake(SECRET, NODE, new_nonce(offers_compression=client_offers))
    client.receive(server.receive(client.receive(server.greeting)))
    assert client.done and server.done
    assert client.compresses == server.compresses == (server_offers and client_offers)


@pytest.mark.usefixtures("each_loop")
@pytest.mark.parametrize("without", ["", "server", "client", "distance", "size"])
def test_large_frames_between_machines_are_compressed(without: str) -> None:
    data = text(900 if without == "size" else 600_000)

    async def body() -> None:
        async with serve(Node(), TCP, compress=without != "server") as server:
            address = server.address if without == "distance" else elsewhere(server)
            async with connect(address, compress=without != "client") as transport:
                assert await transport.call(NODE, BlockBytes(data), 30) == BlockBytes(data[::-1])
                for side in (server, transport):
                    before, after = figure(side, "uncompressed_bytes"), figure(side, "compressed_bytes")
                    assert before == (0 if without else len(encode(BlockBytes(data))))
                    assert after <= before / 2

    run(body())


def test_nothing_is_compressed_within_a_machine(listen: dict[str, Any]) -> None:
    async def body() -> None:
        async with serve(Node(), listen, compress=True) as server, connect(server.address, compress=True) as transport:
            assert await transport.call(NODE, FileList("large"), 30) == BlockBytes(bytes(500_000))
            assert figure(server, "uncompressed_bytes") == 0

    run(body())


def test_a_peer_that_knows_no_compression_gets_plain_frames_and_may_send_no_others() -> None:
    async def body() -> None:
        async with serve(Node(), TCP, compress=True) as server:
            reader, writer = await greeted(server.address)
            request = encode(FileList("large"))
            writer.write(HEADER.pack(len(request), 1, REQUEST) + request)
            length, _, kind = HEADER.unpack(await reader.readexactly(HEADER.size))
            assert (kind, decode(await reader.readexactly(length))) == (REPLY, BlockBytes(bytes(500_000)))
            writer.write(HEADER.pack(2_000, 2, REQUEST | COMPRESSED))
            assert await is_closed(reader)
            assert figure(server, "malformed_frames") == 1
            writer.close()

    run(body())


def test_a_damaged_frame_ends_only_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    async def body() -> None:
        async with serve(Node(), TCP, compress=True) as server, connect(elsewhere(server), compress=True) as transport:
            assert await transport.call(NODE, Ping(), 30) == Pong()
            reader, writer = await raw(server.address)
            handshake = ClientHandshake(SECRET, NODE, new_nonce(offers_compression=True))
            writer.write(handshake.receive(await reader.readexactly(37)))
            handshake.receive(await reader.readexactly(32))
            writer.write(HEADER.pack(2_000, 1, REQUEST | COMPRESSED) + piece_of(bytes(3_000)))
            assert await is_closed(reader)
            writer.close()
            assert figure(server, "malformed_frames") == 1
            assert await transport.call(NODE, Ping(), 30) == Pong()
            assert figure(transport, "connections") == 1

    run(body())
    assert "damaged compressed frame" in caplog.text


@pytest.mark.long
@pytest.mark.usefixtures("each_loop")
@pytest.mark.parametrize("tls", [False, True])
def test_frames_of_all_kinds_arrive_whole_and_in_order(tmp_path: Path, tls: bool) -> None:
    rng, file = random.Random(1), tmp_path / "tls.pem"
    file.write_text(TLS_PEM)
    network = NetworkConfig(tls_cert=file, tls_key=file, tls_ca=file) if tls else NetworkConfig()
    sizes = [10, 2_000, 100_000, 2_500_000]
    values = [any_data(rng, rng.choice(sizes)) for _ in range(40)]
    names = [f"{number} " * rng.choice([1, 1_000, 500_000]) for number in range(len(values))]

    async def body() -> None:
        node = Node()
        async with (
            serve(node, TCP, compress=True, tls=server_tls(network)) as server,
            connect(elsewhere(server), compress=True, tls=client_tls(network)) as transport,
        ):
            await transport.call(NODE, Ping(), 60)
            calls = []
            for name, value in zip(names, values, strict=True):
                assert transport.send(NODE, FileRemove([name]))
                calls.append(asyncio.create_task(transport.call(NODE, BlockBytes(value), 60)))
                await asyncio.sleep(0)
            assert await asyncio.gather(*calls) == [BlockBytes(value[::-1]) for value in values]
            assert node.names == names
            assert server.reply_bytes() == 0
            assert figure(server, "compressed_bytes") < figure(server, "uncompressed_bytes")

    run(body())


@pytest.mark.long
@pytest.mark.usefixtures("each_loop")
def test_a_huge_frame_is_compressed_over_many_turns_of_the_loop() -> None:
    data = bytes(16 << 20)

    async def body() -> None:
        async with serve(Node(), TCP, compress=True) as server, connect(elsewhere(server), compress=True) as transport:
            call = asyncio.create_task(transport.call(NODE, BlockBytes(data), 60))
            done = 0.0
            while not call.done():
                await asyncio.sleep(0)
                before, done = done, figure(transport, "uncompressed_bytes") + figure(server, "uncompressed_bytes")
                assert done - before <= 2 * (WRITE_BYTES + PIECE_BYTES)
            assert call.result() == BlockBytes(data)
            assert done > 2 * len(data)
            assert await transport.call(NODE, Ping(), 60) == Pong(), "the server reads again"

    run(body())


def test_a_connection_that_closes_sends_what_it_has_not_compressed_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("timetier.cluster.infra.transports.connection.CLOSE_TIMEOUT_S", 60.0)

    async def body() -> None:
        node, name = Node(), "x" * (3 * WRITE_BYTES)
        async with serve(node, TCP, compress=True) as server:
            async with connect(elsewhere(server), compress=True) as transport:
                await transport.call(NODE, Ping(), 30)
                assert transport.send(NODE, FileRemove([name]))
            await wait_for(lambda: node.names == [name])

    run(body())


@pytest.mark.parametrize(("compress", "plain", "with_tls"), [(None, True, False), (True, True, True), (False,) * 3])
def test_with_tls_it_has_to_be_asked_for(compress: bool | None, plain: bool, with_tls: bool) -> None:
    file = Path("/tls.pem")
    assert NetworkConfig(compress=compress).compresses is plain
    assert NetworkConfig(compress=compress, tls_cert=file, tls_key=file, tls_ca=file).compresses is with_tls
