"""The probe names what is missing, and leaves nothing behind."""

from __future__ import annotations

import asyncio

import pytest
from fakes.memory_objects import MemoryObjects
from servers.minio_server import RIGHTS, Minio
from support.virtual_time import run
from timetier.cluster.errors import ConfigError, Unavailable
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.infra.object_stores.probe import probe
from timetier.cluster.infra.object_stores.store import store_error


@pytest.mark.parametrize("right", RIGHTS)
def test_a_real_server_without_one_right(minio: Minio, monkeypatch: pytest.MonkeyPatch, right: str) -> None:
    for name, value in minio.keys_with([other for other in RIGHTS if other != right]).items():
        monkeypatch.setenv(name, value)
    url = minio.new_url()
    with pytest.raises(ConfigError, match=f"is missing: grant {right} for {url}"):
        asyncio.run(probe(open_store(url, minio.endpoint, minio.region), url))
    assert len(minio.objects(url)) == (right == "s3:DeleteObject")


def test_a_store_that_hides_missing_keys_lacks_the_right_to_list() -> None:
    store = MemoryObjects()

    async def hide(kind: str, key: str) -> None:
        if kind == "get" and key not in store.objects:
            raise store_error("denied", "denied")
        if kind == "remove" and store.count("remove") == 1:
            raise store_error("away", "the connection was closed after the refusal")

    store.before = hide
    with pytest.raises(ConfigError, match="grant s3:ListBucket"):
        run(probe(store, "s3://b/p"))
    assert not store.objects


def test_only_what_may_pass_is_tried_again() -> None:
    store = MemoryObjects()
    store.trouble = "throttled"
    with pytest.raises(Unavailable, match="throttled"):
        run(probe(store, "gs://b/p"))
    assert len(store.asked) == 3
    store.trouble = "credentials"
    with pytest.raises(ConfigError, match="credentials"):
        run(probe(store, "gs://b/p"))
    assert len(store.asked) == 4
