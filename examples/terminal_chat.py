"""A chat for the terminal: the last messages of a room, and then the new ones as they are written.

    timetier dev
    python examples/terminal_chat.py ann    # in a second terminal
    python examples/terminal_chat.py bob    # in a third

A room is a timeline. The watch starts at the version at which the history was read, so a message that arrives between
the two calls is neither lost nor shown twice.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable
from dataclasses import dataclass

import timetier

ROOM = "lobby"


@dataclass
class Message:
    """The value of an item."""

    author: str
    text: str


def show(message: Message | timetier.BadValue) -> None:
    """Print a message."""
    if isinstance(message, timetier.BadValue):  # another program has stored something else
        print("(unreadable message)", flush=True)
    else:
        print(f"{message.author}: {message.text}", flush=True)


def follow(changes: Iterable[timetier.Change[Message | timetier.BadValue]]) -> None:
    """Print each change, until the watch is closed."""
    for change in changes:
        if change.kind == "put":
            show(change.value)
        elif change.kind == "restart":
            print("(you may have missed some messages)", flush=True)
        else:
            print("(messages were deleted)", flush=True)


def main(store: timetier.Store, name: str) -> None:
    """Show the room, and send each line that is typed."""
    chat = store.table("chat", values=Message, bad_values="return")
    history = chat.timeline(ROOM, limit=20)
    for item in reversed(history.items):
        show(item.value)

    with chat.watch(ROOM, after=chat.mark(history.version), restart_limit=0) as changes:
        threading.Thread(target=follow, args=(changes,)).start()
        for line in sys.stdin:
            chat.append(ROOM, Message(name, line.strip()))


if __name__ == "__main__":
    with timetier.connect() as opened:
        main(opened, sys.argv[1])
