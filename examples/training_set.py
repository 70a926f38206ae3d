"""From chat histories to a training set: Ray Data reads the table that the application writes, in all of its tiers.

    python examples/training_set.py    # needs: pip install 'ray[data]'

A conversation is a timeline of messages. Each answer that its user has liked becomes one line of JSON, together with
the messages that led to it.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import timetier
from timetier.actors.temporary import temporary_cluster

CONVERSATIONS = 100
TURNS = 3  # of each


def histories() -> Iterator[timetier.Put]:
    """Yield made-up conversations. In every other one, the second answer is liked."""
    start = datetime.now(UTC) - timedelta(hours=1)
    for chat in range(CONVERSATIONS):
        for turn in range(TURNS):
            question = {"role": "user", "content": f"what is {chat} + {turn}?"}
            answer = {"role": "assistant", "content": str(chat + turn), "liked": chat % 2 == 0 and turn == 1}
            for second, message in enumerate((question, answer)):
                when = start + timedelta(minutes=turn, seconds=second)
                yield timetier.Put(f"chat-{chat}", when, json.dumps(message).encode())


def samples(conversation: pa.Table) -> pa.Table:
    """Return the samples of one conversation, whose rows come in no order."""
    messages: list[dict[str, str]] = []
    found: list[dict[str, Any]] = []
    for row in conversation.sort_by([("timestamp", "ascending"), ("id", "ascending")]).to_pylist():
        message = json.loads(row["value"])
        messages.append({"role": message["role"], "content": message["content"]})
        if message.get("liked"):
            found.append({"conversation": row["owner"], "messages": list(messages)})
    turn = pa.struct({"role": pa.string(), "content": pa.string()})
    return pa.Table.from_pylist(found, pa.schema({"conversation": pa.string(), "messages": pa.list_(turn)}))


def main(store: timetier.Store, folder: Path) -> None:
    """Write histories, and make files of JSON lines of them in `folder`, which all of Ray's machines must see."""
    chats = store.table("chats")
    print(f"wrote {chats.write(histories())} messages")
    store.erase_owner("chat-0", tables=["chats"])  # its user has asked for that, so it is in no later training set

    conversations = chats.ray_dataset(text=True, parallelism=2).groupby("owner", num_partitions=1)
    conversations.map_groups(samples, batch_format="pyarrow").write_json(str(folder))

    lines = sorted(line for path in folder.iterdir() for line in path.read_text().splitlines() if line)
    print(f"the training set has {len(lines)} samples, such as\n{lines[0]}")


if __name__ == "__main__":
    print("starting a temporary cluster, which takes some 20 seconds\n", flush=True)
    with temporary_cluster() as opened, tempfile.TemporaryDirectory() as output:
        main(opened, Path(output))
