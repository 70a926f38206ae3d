"""Replace disks of cold nodes, for tests."""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable

from timetier.cluster.model.messages import DiskReplace, Message, Pong
from timetier.cluster.nodes.cold.disk_markers import MARKER_FILE

from clusters.cold_group import ColdGroup

FILES = 6


def lose_disk(group: ColdGroup, replica: int, disk: int = 1) -> None:
    """Replace a disk of a stopped node by an empty one."""
    shutil.rmtree(group.default(replica, disk))
    group.default(replica, disk).mkdir()


async def fill(group: ColdGroup, files: int = FILES) -> None:
    for number in range(files):
        await group.write(f"f{number}", 1, owners=2 + number)
    await group.write("other", 0)


async def replace_disk(group: ColdGroup, replica: int, *, erase: bool = False) -> None:
    answer = await group.call(replica, DiskReplace(1, erase))
    assert answer == Pong(), answer


async def whole(group: ColdGroup, replica: int) -> None:
    """Wait until the disk serves, and check that it holds what it should, and nothing else."""
    await group.wait_for(lambda: group.disk(replica, 1)["state"] == "serving", "the disk to be filled")
    folder = group.place(replica, 1)
    expected = {name: data for name, data in group.contents.items() if name != "other"}
    found = {path.name: path.read_bytes() for path in folder.iterdir() if path.name != MARKER_FILE}
    assert found == expected


def handle_with(group: ColdGroup, replica: int, act: Callable[[Message], Awaitable[None]]) -> None:
    """Run a hook before a node answers a message."""
    handle = group.nodes[replica].handle

    async def acting(message: Message) -> Message | None:
        await act(message)
        return await handle(message)

    group.network.register(f"cold-0-{replica}", acting)
