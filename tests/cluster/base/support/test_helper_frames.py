"""The frames on the channels of helper processes."""

from __future__ import annotations

import asyncio
import io
import pickle

import pytest
from timetier.cluster.base.support.helper_frames import Receive, frame, read_frame, read_frame_blocking

CONTENTS = [("call", b"\n" * 300), None, "\udcff"]


def in_pieces(data: bytes, piece_bytes: int) -> Receive:
    channel = io.BytesIO(data)

    async def receive(most: int) -> bytes:
        return channel.read(min(most, piece_bytes))

    return receive


@pytest.mark.parametrize("piece_bytes", [1, 7, 1 << 20])
def test_frames_arrive_whole_and_in_order_however_the_channel_cuts_them(piece_bytes):
    data = b"".join(map(frame, CONTENTS))
    receive = in_pieces(data, piece_bytes)
    assert [asyncio.run(read_frame(receive)) for _ in CONTENTS] == CONTENTS
    channel = io.BytesIO(data)
    assert [read_frame_blocking(channel) for _ in CONTENTS] == CONTENTS


@pytest.mark.parametrize("length", [0, 3, 8, 20, -1])
def test_a_frame_whose_sender_dies_is_an_error(length):
    data = frame(CONTENTS)[:length]
    with pytest.raises(EOFError):
        asyncio.run(read_frame(in_pieces(data, 100)))
    with pytest.raises((EOFError, pickle.UnpicklingError)):
        read_frame_blocking(io.BytesIO(data))


def test_what_is_no_frame_is_refused_without_waiting_for_more():
    with pytest.raises(ValueError, match="exceeds the limit"):
        asyncio.run(read_frame(in_pieces(b'{"folder":', 100), limit_bytes=64 << 20))
