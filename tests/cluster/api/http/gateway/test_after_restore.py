"""After a restore, an ETag matches the state that it was given for, or nothing."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import timetier
from servers.gateway import ServedGateway, serve_gateway
from timetier.cluster.model.timelines.version_bases import LEAST_BASE

pytestmark = pytest.mark.medium

PAGE = "/v1/tables/t/owners/reader/items"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    """The timeline was at version 2 in the backup. Version 3 of the lost cluster has replaced its first item."""

    async def restore() -> None:
        served.tiers.tiers.storage.change_topology(version_bases={"": LEAST_BASE})
        served.store.view.update(served.tiers.tiers.storage.topology)

    with serve_gateway(tmp_path_factory.mktemp("restored")) as served:
        for timestamp in (1, 2):
            served.request("PUT", f"{PAGE}/{timestamp}", b"as in the backup")
        served.run(restore())
        yield served


def test_a_lost_version_matches_no_item_although_that_is_older(gateway: ServedGateway) -> None:
    def statuses(version: int) -> list[int]:
        etag = f'"{version}"'
        conditions = [{"If-None-Match": etag}, {"Range": "bytes=4-", "If-Range": etag}, {"If-Match": etag}]
        return [gateway.request("GET", f"{PAGE}/1", headers=sent).status for sent in conditions]

    same, other = [304, 206, 200], [200, 200, 412]
    assert [statuses(version) for version in (1, 2, 3)] == [same, same, other]
    written = gateway.request("PUT", f"{PAGE}/3", b"new", headers={"If-Match": '"2"', "Versions-Of": "lost"})
    assert written.json["version"] == LEAST_BASE + 1
    gateway.request("PUT", f"{PAGE}/4", b"new")
    assert [statuses(version) for version in (1, 3, LEAST_BASE + 1, LEAST_BASE + 2)] == [same, other, same, same]
    assert gateway.request("GET", PAGE, headers={"If-None-Match": '"3"'}).status == 200
    assert gateway.request("DELETE", f"{PAGE}/1", headers={"If-Match": '"3"'}).status == 412
    assert gateway.request("DELETE", f"{PAGE}/1?unchanged_since=3").status >= 400
    assert gateway.request("GET", f"{PAGE}/1").status == 200
    assert gateway.request("DELETE", f"{PAGE}/1?unchanged_since=2").status == 200


def test_marks_are_conditions_over_http(gateway: ServedGateway) -> None:
    with timetier.connect(gateway.url, token=gateway.token) as store:
        table = store.table("t")
        version = table.put("marks", 1, b"first", if_version=0)
        with pytest.raises(timetier.VersionConflict) as conflict:
            table.put("marks", 1, b"second", if_version="1@lost")
        assert conflict.value.version == version
        assert table.put("marks", 1, b"second", if_version=table.mark(version)) == version + 1
