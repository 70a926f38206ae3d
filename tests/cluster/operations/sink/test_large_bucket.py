"""A bucket with more links than fit into an answer, and links that are larger than an item may be."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from clusters.scripted_cluster import ScriptedCluster
from support import virtual_time
from timetier.cluster.access.datasets.overlays import OverlaySettings, read_group_overlays
from timetier.cluster.infra.scripting.drive import drive
from timetier.cluster.model.blocks.link import Link, encode_link
from timetier.cluster.model.keys import MAX_VALUE_BYTES, bucket_of, item_key, system_timeline
from timetier.cluster.model.messages import Message, Overlay, Scanned
from timetier.cluster.nodes.replica.state import link_index
from timetier.cluster.operations.sink.settings import SinkSettings
from timetier.cluster.operations.sink.storage_calls import strong_links

WINDOWS = 6


def neighbours(cluster: ScriptedCluster, count: int) -> list[bytes]:
    keys = (cluster.key("t", b"owner-%d" % number) for number in range(2_000))
    return [key for key in keys if bucket_of(key) == 0][:count]


async def links_of(cluster: ScriptedCluster) -> list[Link]:
    found = await drive(read_group_overlays(cluster.view, b"t", 0, [0], OverlaySettings()), cluster.client)
    return found[0].links


def record_answers(cluster: ScriptedCluster, monkeypatch: pytest.MonkeyPatch) -> list[Message]:
    answers: list[Message] = []
    call = cluster.client.call

    async def recording(*arguments: Any) -> Message:
        answers.append(answer := await call(*arguments))
        return answer

    monkeypatch.setattr(cluster.client, "call", recording)
    return answers


@pytest.mark.parametrize("fit", [True, False])
@pytest.mark.medium
def test_links_are_sent_once_and_never_more_than_fit_into_an_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fit: bool
) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path) as cluster:
            window, keys = cluster.topology.tables["t"].window, neighbours(cluster, 4)
            for key in keys:
                await cluster.put(key, {item_key(at * window): b"old" for at in range(WINDOWS)})
            report = await cluster.sink("t", WINDOWS * window, "first")
            await cluster.quiesce()
            assert cluster.evicted() >= report.rows
            for key in keys:
                await cluster.put(key, {item_key(0): None, item_key(1): bytes(300_000)})
            expected = await cluster.pages(keys)
            if not fit:
                monkeypatch.setattr(link_index, "ANSWER_LINK_BYTES", 2_500)
            answers = record_answers(cluster, monkeypatch)

            (hidden,) = await drive(read_group_overlays(cluster.view, b"t", 0, [0], OverlaySettings()), cluster.client)
            assert [link.window_start for link in hidden.links] == [at * window for at in range(WINDOWS)]
            assert sum(key == item_key(0) for _, key in hidden.items) == len(keys)
            parts = [part for answer in answers if isinstance(answer, Overlay) for part in answer.parts]
            assert max(len(part.links) for part in parts) == (WINDOWS if fit else 2)

            await cluster.sink("t", WINDOWS * window, "second")
            pages = [answer for answer in answers if isinstance(answer, Scanned) and answer.keys]
            assert len(pages) >= len(keys)
            assert sum(len(page.links) for page in pages) == (WINDOWS if fit else 0)
            assert [link.generation for link in await links_of(cluster)] == [2] + [1] * (WINDOWS - 1)
            assert await cluster.pages(keys) == expected

    virtual_time.run(body())


@pytest.mark.medium
def test_a_window_of_a_hundred_thousand_owners_sinks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body() -> None:
        async with ScriptedCluster(tmp_path) as cluster:
            (key,) = neighbours(cluster, 1)
            await cluster.put(key, {item_key(0): b"first"})
            await cluster.sink("t", 10, "first")
            await cluster.quiesce()
            assert cluster.evicted()
            (link,) = await links_of(cluster)
            owners = np.union1d(link.owner_hashes(), np.arange(100_000, dtype="<u8"))
            link = msgspec.structs.replace(link, owners=owners.tobytes(), versions=np.ones_like(owners).tobytes())
            await cluster.put(system_timeline(0), {link.key: encode_link(link)})
            await cluster.put(key, {item_key(1): b"second"})
            assert (await cluster.sink("t", 10, "second")).rows == 1
            monkeypatch.delattr(Link, "owner_hashes")  # no step of a storage node may go through all owners
            (link,) = await links_of(cluster)
            assert (link.rows, len(encode_link(link)) > MAX_VALUE_BYTES) == (2, True)
            (told,) = (await drive(strong_links(cluster.view, [0], SinkSettings(), owners=False), cluster.client))[0]
            assert (told.blocks, told.owners) == (link.blocks, b"")

    virtual_time.run(body())
