"""A restored cluster gives versions again. Those that a client has kept of the lost one don't pass for its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import timetier
from servers.gateway import ServedGateway, serve_gateway
from timetier.cluster.client.watches.restore_record import distrust_versions_request, trust_versions_request

pytestmark = pytest.mark.medium

LOST = {"Versions-Of": "lost"}


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedGateway]:
    with serve_gateway(tmp_path_factory.mktemp("restored")) as served:
        served.run(served.store.write_one(distrust_versions_request(served.store.buckets, "restore")))
        yield served


def test_a_kept_etag_gets_the_whole_response_until_versions_are_trusted(gateway: ServedGateway) -> None:
    page = "/v1/tables/t/owners/reader/items"
    gateway.request("PUT", f"{page}/1", b"not what the lost cluster had")

    def statuses(headers: dict[str, str]) -> list[int]:
        cached, resumed = {"If-None-Match": '"1"', **headers}, {"Range": "bytes=4-", "If-Range": '"1"', **headers}
        requests = [(page, cached), (f"{page}/1", cached), (f"{page}/1", resumed)]
        return [gateway.request("GET", path, headers=sent).status for path, sent in requests]

    assert statuses({}) == statuses(LOST) == [200, 200, 200]
    assert statuses({"Versions-Of": gateway.store.cluster_id}) == [304, 304, 206]
    assert gateway.request("GET", f"{page}/1", headers={"Range": "bytes=4-"}).status == 206
    gateway.run(gateway.store.write_one(trust_versions_request(gateway.store.buckets)))
    assert (statuses({}), statuses(LOST)) == ([304, 304, 206], [200, 200, 200])


def test_a_condition_of_another_cluster_is_refused(gateway: ServedGateway) -> None:
    item = "/v1/tables/t/owners/writer/items/1"
    assert gateway.request("PUT", item, b"first", headers={"If-Match": '"0"', **LOST}).status == 200
    for method, path, headers in [
        ("PUT", item, {"If-Match": '"1"'}),
        ("GET", item, {"If-Match": '"1"'}),
        ("DELETE", f"{item}?unchanged_since=1", {}),
    ]:
        reply = gateway.request(method, path, headers=headers | LOST)
        assert reply.status == 400 and b"a version of cluster 'lost'" in reply.body
    assert gateway.request("GET", item).body == b"first"


def test_a_connection_that_has_outlived_its_cluster_writes_on_no_condition(
    gateway: ServedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    with timetier.connect(gateway.url, token=gateway.token) as store:
        table = store.table("t")
        version = table.put("old connection", 1, b"first")
        monkeypatch.setattr(type(gateway.store), "cluster_id", "restored")
        with pytest.raises(timetier.InvalidRequest, match="connect again"):
            table.put("old connection", 1, b"second", if_version=version)
        assert table.put("old connection", 2, b"without a condition") == version + 1


def test_marks_are_conditions_over_http(gateway: ServedGateway) -> None:
    with timetier.connect(gateway.url, token=gateway.token) as store:
        table = store.table("t")
        version = table.put("marks", 1, b"first")
        with pytest.raises(timetier.VersionConflict, match="of another cluster") as conflict:
            table.put("marks", 1, b"second", if_version=f"{version}@lost")
        assert conflict.value.version == version
        assert table.put("marks", 1, b"second", if_version=table.mark(version)) == version + 1
