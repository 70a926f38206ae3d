"""The ports of a local Ray stay free until it binds them."""

from __future__ import annotations

import random
import socket

import pytest
from timetier.actors.runtime import ports
from timetier.cluster.errors import Unavailable


@pytest.mark.medium
def test_neither_the_kernel_nor_ray_gives_them_to_another_socket() -> None:
    for _ in range(200):
        found = ports.free_ports(7)
        assert len(set(found)) == 7
        assert min(found) > 19_999 and max(found) < 32_768


def test_programs_with_one_seed_draw_different_ones() -> None:
    state, drawn = random.getstate(), set()
    for _ in range(10):
        random.setstate(random.Random(1).getstate())
        drawn.add(ports.free_ports(1)[0])
    random.setstate(state)
    assert len(drawn) > 1


def test_a_taken_one_is_passed_over_and_a_lack_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    first, taken = ports.free_ports(2)
    with socket.create_server(("127.0.0.1", taken)):
        monkeypatch.setattr(ports, "_PORTS", range(first, first + 800))
        assert all(taken not in ports.free_ports(2) for _ in range(1_000))
        monkeypatch.setattr(ports, "_PORTS", range(first, first + 8))
        with pytest.raises(Unavailable, match=f"2 free ports in a row from {first} to {first + 7}: .* in use"):
            ports.free_ports(2)
