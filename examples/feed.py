"""A follower feed: the newest posts of everybody whom a user follows, merged by time, a page in one call.

    python examples/feed.py

Each author has a timeline of posts, and each user one of the authors that they follow. Nothing is copied when somebody
posts, so an author with a million followers costs one write, and a new post is in every feed at once.
"""

from __future__ import annotations

import random
import time

import timetier

AUTHORS = 200
POSTS = 5_000
SECOND_US = 1_000_000


class Network:
    """Who follows whom, and what they have posted."""

    def __init__(self, store: timetier.Store) -> None:
        self.posts = store.table("posts")
        self.follows = store.table("follows")

    def post(self, author: str, text: str) -> None:
        """Append a post to the author's timeline. Two posts of one instant both stay."""
        self.posts.append(author, text.encode())

    def follow(self, user: str, authors: list[str]) -> None:
        """Follow some authors. Each is an item whose id is the author, so concurrent calls don't disturb each other."""
        self.follows.put_many([(user, 0, b"", author) for author in authors])

    def unfollow(self, user: str, author: str) -> None:
        """Stop following an author."""
        self.follows.delete(user, 0, id=author)

    def followed_by(self, user: str) -> list[str]:
        """Return the authors whom a user follows."""
        return [item.id.decode() for item in self.follows.iterate(user)]

    def feed(self, user: str, *, limit: int = 10, before: str | None = None) -> timetier.Feed:
        """Return a page of the feed. `before`: the `next` of the page above it."""
        return self.posts.feed(self.followed_by(user), limit=limit, before=before)


def main(store: timetier.Store) -> None:
    """Fill a network, and read the feed of one of its users."""
    network = Network(store)
    authors = [f"author-{number:03}" for number in range(AUTHORS)]
    chosen = random.Random(1).choices(authors, k=POSTS)
    began_us = time.time_ns() // 1_000 - POSTS * SECOND_US  # a post a second until now
    past = [(author, b"post %d" % number, began_us + number * SECOND_US) for number, author in enumerate(chosen)]
    network.posts.append_many(past)
    network.follow("alice", authors)
    print(f"alice follows {len(network.followed_by('alice'))} authors with {POSTS:,} posts")

    network.post("author-007", "this is new")
    began = time.perf_counter()
    page = network.feed("alice")
    print(f"\nher feed, read in {(time.perf_counter() - began) * 1_000:.0f} ms:")
    show(page)
    assert page.items[0].value == b"this is new"

    print("\nolder posts, in one more call:")
    show(network.feed("alice", before=page.next))

    network.unfollow("alice", "author-007")
    assert all(item.owner != "author-007" for item in network.feed("alice", limit=1_000).items)
    print("\nwithout author-007:")
    show(network.feed("alice", limit=3))


def show(page: timetier.Feed) -> None:
    """Print the items of a page."""
    for item in page.items:
        print(f"  {item.owner!s}: {item.value.decode()}")


if __name__ == "__main__":
    with timetier.local() as opened:
        main(opened)
