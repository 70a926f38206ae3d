"""The Ray transport: sends frames as calls of Ray actors.

It is used by clients that connect through `ray://`, for control, and where ports are closed. It needs a connection to
Ray in this process, and actors with the method `async call(frame: bytes) -> bytes` (see `answer_frame`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Mapping
from typing import Any

from ...cluster.base.node_names import in_tiers
from ...cluster.base.support.counters import Counters
from ...cluster.base.support.error_reasons import classes_of_ray
from ...cluster.errors import ProtocolError
from ...cluster.infra.transports.base import CallError, Then, begin_task, decode_answer
from ...cluster.model.messages import Message, encode
from ...cluster.model.placement.address import Address
from ...cluster.model.placement.topology import Topology
from ..runtime.blocking_calls import in_thread, ray_future
from ..runtime.ray_session import get_actor, is_ray_client

MAX_OUTSTANDING_CALLS = 1024  # to one node
MAX_WAITING_SENDS = 256  # to one node; further one-way messages are dropped
SEND_TIMEOUT_S = 5.0  # for one one-way message; the next one waits until it has completed
LOOK_UP_TIMEOUT_S = 10.0
_TRIED_NODES = 3  # of a tier, until one has an actor


class RayTransport:
    """Implements `Transport` with the actors of one Ray namespace.

    The name of a node's actor is in its address (`actor`), or else the node's name. Handles are looked up once, and
    again after the actor fails. Ray does not retry calls: the sender knows which ones can be retried.

    Counters: calls, timeouts, failed_calls, dropped_frames.
    """

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.counters = Counters()
        self._actor_names: dict[str, str] = {}
        self._nodes: dict[str, _Node] = {}
        self._closed = False

    async def call(self, node: str, message: Message, timeout_s: float) -> Message:
        """Send a request to `node` and return the response. Raises CallError on failure or time-out."""
        frame = encode(message)
        if self._closed:
            raise CallError("the transport is closed", sent=False)
        self.counters.add("calls")
        return await self._node(node).call(frame, timeout_s)

    def begin(self, node: str, message: Message, timeout_s: float, then: Then) -> None:
        """Start a `call`; `then` is called once with its outcome."""
        begin_task(self.call(node, message, timeout_s), then)

    def send(self, node: str, message: Message) -> bool:
        """Send a one-way message, in order per node. Return False if too many are queued."""
        frame = encode(message)
        if not self._closed and self._node(node).send(frame):
            return True
        self.counters.add("dropped_frames")
        return False

    def update(self, addresses: Mapping[str, Address]) -> None:
        """Update the actors' names; drop the handles of nodes whose actor has changed."""
        self._actor_names = {name: address.actor for name, address in addresses.items() if address.actor}
        for name, node in list(self._nodes.items()):
            if self._actor_names.get(name, name) != node.actor_name:
                del self._nodes[name]  # calls in flight are still completed

    async def close(self) -> None:
        """Fail calls in flight with CallError, and drop queued one-way messages."""
        self._closed = True
        nodes = list(self._nodes.values())
        self._nodes.clear()
        await asyncio.gather(*(node.close() for node in nodes))

    def _node(self, name: str) -> _Node:
        node = self._nodes.get(name)
        if node is None:
            actor_name = self._actor_names.get(name, name)
            node = self._nodes[name] = _Node(name, actor_name, self.namespace, self.counters)
        return node


class _Node:
    """One actor: its handle, the calls in flight, and the queued one-way frames."""

    def __init__(self, name: str, actor_name: str, namespace: str, counters: Counters) -> None:
        self.actor_name = actor_name
        self._name = name
        self._namespace = namespace
        self._counters = counters
        self._method: Any = None  # bound `call` of the actor's handle, once looked up
        self._look_up: asyncio.Task[str] | None = None
        self._calls: set[asyncio.Future[bytes]] = set()
        self._waiting: deque[bytes] = deque()  # one-way frames; the first is being sent
        self._sender: asyncio.Task[None] | None = None
        self._closed = False

    async def call(self, frame: bytes, timeout_s: float) -> Message:
        """Send a frame and return the response. Raises CallError."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        await self._find(timeout_s)
        left_s = deadline_s - loop.time()
        if left_s <= 0:
            raise CallError(f"timed out before the request to {self._name} was sent", sent=False)
        if len(self._calls) >= MAX_OUTSTANDING_CALLS:
            raise CallError(f"{len(self._calls)} calls of {self._name} are already in flight", sent=False)
        answer = self._submit(frame)
        self._calls.add(answer)
        try:
            done, _ = await asyncio.wait({answer}, timeout=left_s)
            if not done:
                self._counters.add("timeouts")
                raise CallError(f"no response from {self._name} within {timeout_s:.3f} s", sent=True)
            return decode_answer(answer.result())
        except asyncio.CancelledError:
            if self._closed and answer.cancelled():
                raise CallError("the transport is closed", sent=True) from None
            raise
        except ProtocolError as error:
            raise CallError(f"{self._name}: {error}", sent=True) from None
        except Exception as error:
            raise self._failed(error) from error
        finally:
            self._calls.discard(answer)
            answer.cancel()  # stops only the waiting, not the call; no effect if it is done

    def send(self, frame: bytes) -> bool:
        """Queue a one-way frame. Return False if the queue is full."""
        if len(self._waiting) >= MAX_WAITING_SENDS:
            return False
        self._waiting.append(frame)
        if self._sender is None:
            self._sender = asyncio.get_running_loop().create_task(self._send_waiting())
        return True

    async def close(self) -> None:
        """Cancel all calls and sends."""
        self._closed = True
        self._waiting.clear()
        pending = [future for future in (*self._calls, self._sender, self._look_up) if future is not None]
        for future in pending:
            future.cancel()
        await asyncio.gather(*pending, return_exceptions=True)

    # ------------------------------------------------------------ handle

    async def _find(self, timeout_s: float) -> None:
        """Make sure that the handle is known; all callers share one look-up. Raises CallError(sent=False)."""
        if self._method is not None:
            return
        look_up = self._look_up = self._look_up or asyncio.create_task(self._do_look_up())
        done, _ = await asyncio.wait({look_up}, timeout=max(timeout_s, 0.0))
        if self._method is None:
            reason = "the look-up of its actor timed out"
            if done:
                reason = "the transport is closed" if look_up.cancelled() else look_up.result()
            raise CallError(f"{self._name} can't be reached: {reason}", sent=False)

    async def _do_look_up(self) -> str:
        """Look up the actor. Return "" on success, else the reason."""
        try:
            # Ray queries its control store synchronously, which must not block the event loop.
            async with asyncio.timeout(LOOK_UP_TIMEOUT_S):
                self._method = await in_thread(_find_method, self.actor_name, self._namespace)
            return ""
        except TimeoutError:
            return f"Ray did not find its actor within {LOOK_UP_TIMEOUT_S} s"
        except Exception as error:  # Ray raises errors of many unrelated classes here
            return f"{type(error).__name__}: {error}"
        finally:
            self._look_up = None

    # ------------------------------------------------------------ calls

    def _submit(self, frame: bytes) -> asyncio.Future[bytes]:
        """Pass a frame to Ray; if Ray rejects it, the future fails."""
        method = self._method
        return ray_future(lambda: method.remote(frame), blocks=is_ray_client())

    async def _send_waiting(self) -> None:
        """Send the queued frames one after the other: Ray's async actors may reorder concurrent calls."""
        try:
            while self._waiting:
                try:
                    await self.call(self._waiting[0], SEND_TIMEOUT_S)
                    self._waiting.popleft()
                except CallError as error:
                    # If it was not even sent, the actor is unreachable, and the others would fail too.
                    lost = 1 if error.sent else len(self._waiting)
                    self._counters.add("dropped_frames", lost)
                    for _ in range(lost):
                        self._waiting.popleft()
        finally:
            self._sender = None

    def _failed(self, error: Exception) -> CallError:
        """Convert an error of Ray to a CallError; drop the handle if the actor or the client has failed."""
        if isinstance(error, CallError):
            return error
        self._counters.add("failed_calls")
        if "RayActorError" in classes_of_ray(error) or "RayError" not in classes_of_ray(error):
            self._method = None
        first_line = (str(error) or "no message").splitlines()[0]
        return CallError(f"{self._name}: {type(error).__name__}: {first_line}", sent=True)


async def load_node_classes(topology: Topology, timeout_s: float) -> None:
    """Look up one storage node and one cache node, waiting up to `timeout_s`. A failure is left to the calls.

    At the first look-up Ray imports the actor's module, here or in its server for this `ray://` session. On a busy
    machine that takes longer than a call may, and nothing else of the session is served meanwhile.
    """

    def look_up() -> None:
        for tier in ("storage", "cache"):
            for name in in_tiers(topology.addresses, tier)[:_TRIED_NODES]:
                with contextlib.suppress(Exception):  # Ray raises errors of many unrelated classes here
                    get_actor(topology.addresses[name].actor or name, topology.namespace)
                    break

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await in_thread(look_up)


def _find_method(actor_name: str, namespace: str) -> Any:
    """Return the method `call` of a named actor. Raises ValueError if there is no such actor."""
    return get_actor(actor_name, namespace).call.options(max_task_retries=0)
