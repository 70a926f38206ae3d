"""The direct transport over real sockets, TCP and Unix: calls, and connections that end."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import ssl
import stat
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from fakes.direct_node import NODE, SECRET, Node, connect, figure, is_closed, raw, run, serve
from servers.tls_files import NAMED_PEM, TLS_PEM
from support.waiting import wait_for
from timetier.cluster.errors import InvalidRequest, VersionConflict
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.infra.transports.direct import DirectServer, DirectTransport, NodeTls, host_id
from timetier.cluster.infra.transports.tls import client_tls, server_tls
from timetier.cluster.model.config.model import NetworkConfig
from timetier.cluster.model.messages import (
    BlockBytes,
    FileList,
    FileRemove,
    Files,
    Ping,
    Pong,
    raise_failure,
)
from timetier.cluster.model.placement.address import Address

pytestmark = pytest.mark.usefixtures("each_loop")

# ---------------------------------------------------------------- calls


def test_calls_are_answered_and_failures_travel_back_over_one_connection(listen: dict[str, Any]) -> None:
    async def body() -> None:
        async with serve(Node(), listen) as server, connect(server.address) as transport:
            assert await transport.call(NODE, Ping(), 60) == Pong()
            answers = await asyncio.gather(*(transport.call(NODE, BlockBytes(b"%d" % i), 5) for i in range(10, 500)))
            assert answers == [BlockBytes((b"%d" % i)[::-1]) for i in range(10, 500)]
            with pytest.raises(VersionConflict) as conflict:
                raise_failure(await transport.call(NODE, FileList("conflict"), 5))
            assert conflict.value.version == 7
            assert await transport.call(NODE, FileRemove(["x"]), 60) == Pong()  # answered by None
            assert figure(server, "connections") == figure(transport, "connections") == 1

    run(body())


def test_callers_who_come_at_once_share_one_attempt_to_connect(listen: dict[str, Any]) -> None:
    async def body() -> None:
        async with serve(Node(), listen) as server, connect(server.address) as transport:
            answers = await asyncio.gather(*(transport.call(NODE, Ping(), 5) for _ in range(50)))
            assert answers == [Pong()] * 50
            assert figure(server, "connections") == 1

    run(body())


@pytest.mark.medium
def test_large_frames_pass_in_both_directions(listen: dict[str, Any]) -> None:
    async def body() -> None:
        data = random.Random(1).randbytes(9_000_000)
        async with serve(Node(), listen) as server, connect(server.address) as transport:
            answers = await asyncio.gather(
                *(transport.call(NODE, BlockBytes(data[:n]), 20) for n in (9_000_000, 5, 70_000))
            )
            assert answers == [BlockBytes(data[:n][::-1]) for n in (9_000_000, 5, 70_000)]

    run(body())


def test_replies_come_in_any_order(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server, connect(server.address) as transport:
            slow = [asyncio.create_task(transport.call(NODE, FileList(gate), 10)) for gate in "abc"]
            await wait_for(lambda: node.waiting == 3)
            assert await transport.call(NODE, Ping(), 60) == Pong()
            for gate in "cab":
                node.gates[gate].set()
                assert await slow["abc".index(gate)] == Files([gate], b"", b"", False)

    run(body())


def test_one_way_messages_arrive_in_order_from_the_first_one_on(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server, connect(server.address) as transport:
            assert all(transport.send(NODE, FileRemove([str(i)])) for i in range(100))  # not connected yet
            await transport.call(NODE, Ping(), 5)
            assert all(transport.send(NODE, FileRemove([str(i)])) for i in range(100, 3000))
            await transport.call(NODE, Ping(), 5)
            assert node.names == [str(i) for i in range(3000)]

    run(body())


def test_a_deadline_ends_a_call_and_a_late_reply_is_ignored(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server, connect(server.address) as transport:
            assert await transport.call(NODE, Ping(), 60) == Pong()  # else its time may be over before it is sent
            with pytest.raises(CallError) as late:
                await transport.call(NODE, FileList("a"), 0.05)
            assert late.value.sent
            await wait_for(lambda: node.waiting == 1)
            node.gates["a"].set()
            await wait_for(lambda: figure(transport, "late_replies") == 1)
            assert await transport.call(NODE, Ping(), 60) == Pong()
            assert figure(server, "connections") == 1

            given_up = asyncio.create_task(transport.call(NODE, FileList("b"), 10))
            await wait_for(lambda: node.waiting == 1)
            given_up.cancel()
            await asyncio.wait({given_up})
            node.gates["b"].set()
            await wait_for(lambda: figure(transport, "late_replies") == 2)

    run(body())


# ---------------------------------------------------------------- connections that end


def test_calls_in_flight_fail_at_once_when_the_server_ends(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server, connect(server.address) as transport:
            calls = [asyncio.create_task(transport.call(NODE, FileList("a"), 60)) for _ in range(20)]
            await wait_for(lambda: node.waiting == 20)
            await server.stop()
            async with asyncio.timeout(50):  # sooner than the calls' own deadline
                errors = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(error, CallError) and error.sent for error in errors)
            with pytest.raises(CallError) as refused:
                await transport.call(NODE, Ping(), 5)
            assert not refused.value.sent

    run(body())


def test_a_server_that_is_back_at_its_address_is_found_again(listen: dict[str, Any]) -> None:
    async def body() -> None:
        first = Node()
        async with serve(first, listen) as server:
            address = server.address
            transport = DirectTransport(SECRET, host_id=host_id())
            transport.update({NODE: address})
            assert await transport.call(NODE, Ping(), 60) == Pong()
        with pytest.raises(CallError):  # it may have been sent before this side learnt of the end
            await transport.call(NODE, Ping(), 5)
        for _ in range(3):
            with pytest.raises(CallError) as refused:
                await transport.call(NODE, Ping(), 5)
            assert not refused.value.sent
        async with serve(Node(), listen, tcp_port=address.tcp_port) as server:
            async with asyncio.timeout(300):
                while True:
                    try:
                        assert await transport.call(NODE, Ping(), 60) == Pong()
                        break
                    except CallError:  # it is left alone for a moment after a failure
                        await asyncio.sleep(0.01)
            assert figure(server, "calls") == 1
        await transport.close()

    run(body())


def test_a_successor_takes_over_the_unix_path_and_its_predecessor_leaves_it_alone(tmp_path: Path) -> None:
    async def body() -> None:
        with tempfile.TemporaryDirectory(prefix="tt") as folder:
            path = Path(folder) / "s"
            async with serve(Node(), {"unix_path": str(path)}) as first:
                assert stat.S_IMODE(path.stat().st_mode) == 0o600
                async with serve(Node(), {"unix_path": str(path)}) as second, connect(second.address) as transport:
                    await first.stop()
                    assert await transport.call(NODE, Ping(), 60) == Pong()
                    assert figure(second, "calls") == 1
                left = os.listdir(folder)  # noqa: PTH208
                assert left == []
        with pytest.raises(InvalidRequest, match="too long"):
            await DirectServer(Node().handle, SECRET, unix_path=str(tmp_path / ("x" * 100))).start()

    run(body())


def test_the_system_knows_a_unix_socket_by_the_path_where_it_is_found() -> None:
    """Else systemd-tmpfiles takes its file for that of a dead one, and removes it after some days."""

    def bound() -> list[str]:
        return [line.split()[-1] for line in Path("/proc/net/unix").read_text().splitlines() if folder in line]

    async def body() -> None:
        listen = {"unix_path": f"{folder}/s"}
        async with serve(Node(), listen) as first:
            assert bound() == [f"{folder}/s"]
            async with serve(Node(), listen) as second, connect(second.address) as transport:
                await first.stop()
                assert await transport.call(NODE, Ping(), 60) == Pong()
                assert set(bound()) == {f"{folder}/s"}
        assert bound() == []

    with tempfile.TemporaryDirectory(prefix="tt") as folder:
        run(body())


def test_the_unix_path_is_used_on_its_own_machine_only_and_tcp_where_it_does_not_work() -> None:
    async def body() -> None:
        with tempfile.TemporaryDirectory(prefix="tt") as folder:
            async with serve(Node(), {"unix_path": f"{folder}/s", "tcp_host": "127.0.0.1"}) as server:
                here = server.address
                for address, family in (
                    (here, "unix"),
                    (Address(NODE, "elsewhere", here.unix_path, here.tcp_host, here.tcp_port), "tcp"),
                    (Address(NODE, "", here.unix_path, here.tcp_host, here.tcp_port), "tcp"),
                    (Address(NODE, host_id(), f"{folder}/gone", here.tcp_host, here.tcp_port), "tcp"),
                ):
                    async with connect(address) as transport:
                        assert await transport.call(NODE, Ping(), 60) == Pong()
                        (member,) = server.members
                        assert (member.describe_peer() == "a local process") == (family == "unix")
                    await wait_for(lambda: not server.members)
                async with connect(Address(NODE, "elsewhere", here.unix_path)) as transport:
                    with pytest.raises(CallError, match="neither") as refused:
                        await transport.call(NODE, Ping(), 5)
                    assert not refused.value.sent

    run(body())


def test_update_keeps_unchanged_connections_and_drops_the_others(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server, connect(server.address) as transport:
            call = asyncio.create_task(transport.call(NODE, FileList("a"), 10))
            await wait_for(lambda: node.waiting == 1)
            transport.update({NODE: server.address, "cold-0-0": Address("cold-0-0")})
            node.gates["a"].set()
            await call
            assert figure(server, "connections") == 1

            call = asyncio.create_task(transport.call(NODE, FileList("b"), 10))
            await wait_for(lambda: node.waiting == 1)
            transport.update({})
            with pytest.raises(CallError) as moved:
                await call
            assert moved.value.sent
            with pytest.raises(CallError) as unknown:
                await transport.call(NODE, Ping(), 5)
            assert not unknown.value.sent
            assert not transport.send(NODE, Ping())
            await wait_for(lambda: not server.members)

    run(body())


def test_closing_a_transport_ends_its_calls_and_delivers_what_was_sent(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server, connect(server.address) as transport:
            call = asyncio.create_task(transport.call(NODE, FileList("a"), 10))
            await wait_for(lambda: node.waiting == 1)
            transport.send(NODE, FileRemove(["last"]))
            await transport.close()
            with pytest.raises(CallError) as closed:
                await call
            assert closed.value.sent
            await wait_for(lambda: node.names == ["last"])
            with pytest.raises(CallError) as refused:
                await transport.call(NODE, Ping(), 5)
            assert not refused.value.sent

    run(body())


def test_a_handler_runs_to_its_end_though_its_caller_is_gone(listen: dict[str, Any]) -> None:
    async def body() -> None:
        node = Node()
        async with serve(node, listen) as server:
            async with connect(server.address) as transport:
                call = asyncio.create_task(transport.call(NODE, FileList("a"), 10))
                await wait_for(lambda: node.waiting == 1)
            with pytest.raises(CallError):
                await call
            await wait_for(lambda: not server.members)
            assert node.waiting == 1
            node.gates["a"].set()
            await wait_for(lambda: not server.tasks)
            assert node.waiting == 0
            assert figure(server, "dropped_frames") == 1

    run(body())


@pytest.mark.long
def test_tcp_connections_are_encrypted_when_the_configuration_says_so(tmp_path: Path) -> None:
    pem = tmp_path / "tls.pem"
    pem.write_text(TLS_PEM)
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(pem)
    trusting = ssl.create_default_context(cafile=str(pem))

    async def body() -> None:
        data = random.Random(2).randbytes(2_000_000)
        async with (
            serve(Node(), {"tcp_host": "127.0.0.1"}, tls=serving, handshake_timeout_s=0.3) as server,
            connect(server.address, tls=NodeTls(trusting)) as transport,
        ):
            assert await transport.call(NODE, BlockBytes(data), 20) == BlockBytes(data[::-1])
            for tls in (None, NodeTls(ssl.create_default_context())):  # no TLS, and one that does not know the signer
                async with connect(server.address, tls=tls, connect_timeout_s=1.0) as other:
                    with pytest.raises(CallError) as refused:
                        await other.call(NODE, Ping(), 5)
                    assert not refused.value.sent
            reader, writer = await raw(server.address)  # says nothing at all
            assert await is_closed(reader)
            writer.close()
            assert await transport.call(NODE, Ping(), 60) == Pong()
            assert len(server.members) == 1

    run(body())


@pytest.mark.parametrize(
    ("pem", "name", "refusal"),
    [
        (TLS_PEM, None, None),  # it holds the address
        (TLS_PEM, "timetier.test", "Hostname mismatch"),
        (NAMED_PEM, "timetier.test", None),
        (NAMED_PEM, None, "IP address mismatch"),
        (NAMED_PEM, "another.test", "Hostname mismatch"),
    ],
)
def test_a_certificate_has_to_hold_the_name_of_the_configuration_or_the_address(
    tmp_path: Path, pem: str, name: str | None, refusal: str | None
) -> None:
    file = tmp_path / "tls.pem"
    file.write_text(pem)
    network = NetworkConfig(tls_cert=file, tls_key=file, tls_ca=file, tls_name=name)

    async def body() -> None:
        async with (
            serve(Node(), {"tcp_host": "127.0.0.1"}, tls=server_tls(network)) as server,
            connect(server.address, tls=client_tls(network)) as transport,
        ):
            if refusal is None:
                assert await transport.call(NODE, Ping(), 60) == Pong()
            else:
                with pytest.raises(CallError, match=refusal) as refused:
                    await transport.call(NODE, Ping(), 5)
                assert not refused.value.sent

    run(body())


def test_a_socket_that_gets_the_number_of_an_ended_connection_keeps_its_data(listen: dict[str, Any]) -> None:
    async def body() -> None:
        loop = asyncio.get_running_loop()
        async with serve(Node(), listen) as server, connect(server.address) as transport:
            assert await transport.call(NODE, Ping(), 60) == Pong()
        with ExitStack() as opened:
            for one, other in [[opened.enter_context(end) for end in socket.socketpair()] for _ in range(4)]:
                for reader, writer in ((one, other), (other, one)):
                    reader.setblocking(False)
                    loop.call_soon(writer.send, b"mine")
                    assert await loop.sock_recv(reader, 10) == b"mine"

    run(body(), 60.0)
