"""What `ray.get` raises is as good as the error itself."""

from __future__ import annotations

import importlib
import pickle
from collections.abc import Iterator

import pytest
import ray
from timetier.cluster.errors import TimeTierError, Unavailable, VersionConflict, WriteManyError

FIELDS = {
    "retry_after_s": 1.5,
    "version": 7,
    "limit": 8,
    "results": [3, VersionConflict("second", version=9), Unavailable("third")],
    "file": "sink.arrow",
    "offset": 4_096,
    "sent": False,
}


def kinds(base: type[TimeTierError] = TimeTierError) -> Iterator[type[TimeTierError]]:
    yield base
    for kind in base.__subclasses__():
        if kind.__module__.partition(".")[0] == "timetier":
            yield from kinds(kind)


def test_every_error_of_a_ray_task_keeps_its_class_and_fields(ray_session: None) -> None:
    # These define errors outside errors.py.
    for module in ("infra.transports.base", "infra.folders.folder_identity", "nodes.storage.rocksdb.engine"):
        importlib.import_module(f"timetier.cluster.{module}")

    @ray.remote(num_cpus=0, max_retries=0)
    def fail(kind: type[TimeTierError], fields: dict[str, object]) -> None:
        raise kind("what went wrong", **fields)

    found = list(kinds())
    assert len(found) > 12
    for fields in ({}, FIELDS):
        failing = [fail.remote(kind, fields) for kind in found]
        for kind, reference in zip(found, failing, strict=True):
            with pytest.raises(kind) as caught:
                ray.get(reference)
            expected = vars(kind("what went wrong", **fields))
            for name, value in expected.items():
                assert repr(getattr(caught.value, name)) == repr(value), f"{kind.__name__}.{name}"
            assert pickle.loads(pickle.dumps(caught.value.cause)).fields.keys() == fields.keys()  # type: ignore[attr-defined]
            if kind is WriteManyError and fields:
                assert (caught.value.written, caught.value.rejected) == (1, 1)  # type: ignore[attr-defined]
