"""Three hosts on one machine: a network namespace each, whose only link is a TUN device that a relay serves.

The relay is a process that holds each packet back for the delay, and for the time that it takes at the sender's
bandwidth: many kernels lack netem. It drops nothing, so TCP's windows bound its queue. The namespaces have no names and
no link to the machine's own network: the kernel removes them with their last process, however the run ends.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import heapq
import itertools
import os
import select
import socket
import statistics
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from ..harness.processes import ROOT, StartError, cpu_seconds

ADDRESSES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
MTU = 9_000  # as in data centres; with 1,500 the relay would be slower than the link

_DEVICE = "wire"
_OWN = "/proc/thread-self/ns/net"
_CLONE_NEWNET = 0x4000_0000  # linux/sched.h
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x4004_54CA, 0x0001, 0x1000  # linux/if_tun.h
_DESTINATION = slice(16, 20)  # in the header of IPv4
_START_S = 60.0
_libc = ctypes.CDLL(None, use_errno=True)


class Hosts:
    """The hosts and their relay, within `with`. `mbit`: what each can send in a second."""

    def __init__(self, round_trip_ms: float, mbit: int) -> None:
        self._link = (str(round_trip_ms / 2e3), str(mbit * 1e6 / 8))
        self._namespaces: list[int] = []

    def __enter__(self) -> Hosts:
        """Raises StartError."""
        with contextlib.ExitStack() as stack:
            try:
                devices = [self._make_host(address, stack) for address in ADDRESSES]
            except PermissionError:
                raise StartError("network namespaces need root (in a container, also --privileged)") from None
            except subprocess.CalledProcessError as error:
                raise StartError(f"the hosts can't be set up: {error.stderr.strip()}") from None
            except OSError as error:
                raise StartError(f"the hosts need Linux with TUN devices, and `ip` (iproute2): {error}") from None
            command = [sys.executable, "-m", __name__, *self._link, *map(str, devices)]
            self._relay = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=devices, start_new_session=True, cwd=ROOT)
            )
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def namespace(self, host: int) -> Path:
        """Return the path by which a process enters a host, see `inside`."""
        return Path(f"/proc/{os.getpid()}/fd/{self._namespaces[host]}")

    def sent_bytes(self) -> int:
        """Return what all hosts have sent, by the counters of their interfaces."""
        total = 0
        for host in range(len(ADDRESSES)):
            with inside(self.namespace(host)):
                fields = Path("/proc/thread-self/net/dev").read_text().partition(f"{_DEVICE}:")[2].split()
            total += int(fields[8])
        return total

    def relay_cpu_s(self) -> float:
        return cpu_seconds([self._relay.pid])

    def round_trip_ms(self) -> float:
        """Measure the median time of a small packet from one host to another and back."""
        with contextlib.ExitStack() as stack:
            ends = []
            for host in (0, 1):
                with inside(self.namespace(host)):
                    ends.append(stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)))
                ends[-1].bind((ADDRESSES[host], 0))
                ends[-1].settimeout(_START_S)
            times = []
            for _ in range(21):
                began_s = time.perf_counter()
                for sender, receiver in (ends, ends[::-1]):
                    sender.sendto(b"x", receiver.getsockname())
                    receiver.recv(1)
                times.append(time.perf_counter() - began_s)
        return 1e3 * statistics.median(times)

    def _make_host(self, address: str, stack: contextlib.ExitStack) -> int:
        """Make a namespace, and return the descriptor of its device. Raises OSError, CalledProcessError."""
        with _returning():
            _check(_libc.unshare(_CLONE_NEWNET))
            self._namespaces.append(stack.enter_context(Path(_OWN).open("rb")).fileno())  # noqa: SIM115
            device = stack.enter_context(Path("/dev/net/tun").open("r+b", buffering=0))  # noqa: SIM115
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
            commands = [
                "link set lo up",
                f"address add {address}/24 dev {_DEVICE}",
                f"link set {_DEVICE} mtu {MTU} txqueuelen 10000 up",
            ]
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), check=True, capture_output=True, text=True)
        return device.fileno()


@contextlib.contextmanager
def inside(namespace: Path) -> Iterator[None]:
    """Run this thread in a host. Sockets, threads and processes that it makes meanwhile stay there."""
    with _returning():
        with namespace.open("rb") as host:
            _check(_libc.setns(host.fileno(), _CLONE_NEWNET))
        yield


@contextlib.contextmanager
def _returning() -> Iterator[None]:
    """Bring this thread back to its present namespace afterwards."""
    with Path(_OWN).open("rb") as home:
        try:
            yield
        finally:
            _check(_libc.setns(home.fileno(), _CLONE_NEWNET))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def relay(delay_s: float, bytes_per_s: float, devices: list[int]) -> None:
    """Pass packets between the devices until standard input is closed."""
    routes = {socket.inet_aton(address): device for address, device in zip(ADDRESSES, devices, strict=True)}
    sent_at = dict.fromkeys(devices, 0.0)  # when the last packet will have left its host
    under_way: list[tuple[float, int, int, bytes]] = []
    order = itertools.count()
    while True:
        while under_way and under_way[0][0] <= time.monotonic():
            os.write(*heapq.heappop(under_way)[2:])
        wait_s = max(under_way[0][0] - time.monotonic(), 0.0) if under_way else None
        for device in select.select([sys.stdin.fileno(), *devices], [], [], wait_s)[0]:  # epoll has only milliseconds
            if device not in sent_at:
                return
            packet = os.read(device, MTU)
            if packet[0] >> 4 == 4 and (target := routes.get(packet[_DESTINATION])) is not None:
                sent_at[device] = max(sent_at[device], time.monotonic()) + len(packet) / bytes_per_s
                heapq.heappush(under_way, (sent_at[device] + delay_s, next(order), target, packet))


if __name__ == "__main__":
    relay(float(sys.argv[1]), float(sys.argv[2]), [int(device) for device in sys.argv[3:]])
