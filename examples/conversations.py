"""Each user's conversations, newest first: a second table, which a consumer keeps up to date.

    python examples/conversations.py

A conversation is a timeline of "messages", named after its members. In "inboxes" a user has one item for each of them,
at the time of its last message. The worker looks at how a conversation is now, so it may repeat any work, and it needs
no case for each kind of change.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

import timetier


def refresh(messages: timetier.Table[str], inboxes: timetier.Table[str], conversation: str) -> None:
    """Move a conversation to the time of its last message in the inbox of each member; remove it if it is empty."""
    while True:
        members = conversation.split("+")
        pages = inboxes.timelines(members, limit=1)  # their versions first, so that no older state is written
        newest = messages.timeline(conversation, limit=1).items
        with suppress(timetier.VersionConflict):  # another worker has moved another conversation
            for member, page in zip(members, pages, strict=True):
                batch = timetier.Batch[str]()
                for item in inboxes.iterate(member):
                    if item.id == conversation.encode():
                        batch.delete(item.timestamp, id=item.id)
                deletions = timetier.Batch[str](list(batch.operations))
                for message in newest:
                    batch.put(message.timestamp, message.value, id=conversation)
                try:
                    inboxes.apply(member, batch, if_version=page.version)
                except timetier.Expired:  # the last message is older than the retention of inboxes
                    inboxes.apply(member, deletions, if_version=page.version)
            return


def keep_inboxes(store: timetier.Store) -> Iterator[str]:
    """Be one of any number of workers, forever. Yield each conversation that is refreshed."""
    messages, inboxes = store.table("messages", values="text"), store.table("inboxes", values="text")
    for work in messages.consume("inboxes"):
        refresh(messages, inboxes, str(work.owner))
        work.done()
        yield str(work.owner)


def inbox(store: timetier.Store, user: str) -> list[tuple[str, str]]:
    """Return a user's latest conversations, each with its last message. It takes one read."""
    page = store.table("inboxes", values="text").timeline(user, limit=20)
    return [(item.id.decode(), item.value) for item in page.items]


def main(store: timetier.Store) -> None:
    """Talk, and show an inbox before and after."""
    messages = store.table("messages", values="text")
    for conversation, text in [("ann+bob", "lunch?"), ("ann+cy", "the report"), ("ann+bob+cy", "hello all")]:
        messages.append(conversation, text)
    print("refreshed", sorted(islice(keep_inboxes(store), 3)))
    print("ann:", inbox(store, "ann"))

    messages.append("ann+bob", "at noon")  # while no worker runs
    messages.delete_timeline("ann+cy")
    print("refreshed", sorted(islice(keep_inboxes(store), 2)))
    print("ann:", inbox(store, "ann"))


if __name__ == "__main__":
    with timetier.local() as opened:
        main(opened)
