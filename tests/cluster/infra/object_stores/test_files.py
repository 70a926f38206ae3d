"""Addresses, and objects as files."""

from __future__ import annotations

import gzip
import random
import re
import threading
from collections.abc import Iterator
from pathlib import Path

import pyarrow.fs
import pytest
from servers.cloud_stores import BUCKET, cloud_store, error_xml, use_dummy_credentials
from servers.faulty_proxy import Fault, Proxy
from servers.minio_server import Minio, S3Server
from timetier.cluster.errors import InvalidRequest, Unavailable
from timetier.cluster.infra.object_stores import files
from timetier.cluster.infra.object_stores.address import StoreAddress, parse_address
from timetier.cluster.infra.object_stores.upload import PART_BYTES
from timetier.cluster.model.config.cold_tier import ColdConfig
from timetier.cluster.model.placement.cold_placement import ObjectPrefix, prefix_at
from timetier.cluster.operations.backup.archive.target import Target
from timetier.jobs.export import ExportFile
from timetier.jobs.loading.places import find_places


@pytest.fixture(autouse=True)
def _only_dummy_credentials(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_dummy_credentials(monkeypatch, tmp_path)


@pytest.mark.parametrize(
    "server", ["endpoint=http://h:9/", "endpoint_override=h:9&scheme=http", "endpoint_override=http%3A%2F%2Fh%3A9"]
)
def test_one_address_serves_files_and_the_cold_tier(server: str) -> None:
    uri = f"s3://b/p/?{server}&region=r"
    assert parse_address(uri) == StoreAddress("s3", "b", "p", "http://h:9", "r")
    assert prefix_at(uri) == ColdConfig(url=uri).prefix == ObjectPrefix("s3://b/p", "http://h:9", "r")
    with pytest.raises(ValueError, match="not in both places"):
        ColdConfig(url=uri, region="other")


@pytest.mark.parametrize(
    ("uri", "expected"),
    [
        ("s3://K:a%2Fb+c@b/x%20y", StoreAddress("s3", "b", "x y", keys=("K", "a/b+c"))),
        ("s3://b?endpoint_override=h", StoreAddress("s3", "b", endpoint="https://h")),
        ("gcs://anonymous@b/p", StoreAddress("gs", "b", "p", is_anonymous=True)),
    ],
)
def test_addresses_of_pyarrow(uri: str, expected: StoreAddress) -> None:
    assert parse_address(uri) == expected


@pytest.mark.parametrize(
    "uri", ["s3://", "s3://b/a//c", "az://K:hush@b", "az://b?sig=hush", "az://b?endpoint=http://127.0.0.1?sig=hush"]
)
def test_a_bad_address_is_refused_without_its_secret(uri: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        Target.of(uri)
    assert "hush" not in refused.value.message


def test_pyarrow_keeps_what_only_it_can_reach(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    class Pyarrows:
        from_uri = staticmethod(lambda uri: ("pyarrow", uri))

    monkeypatch.setattr(pyarrow.fs, "FileSystem", Pyarrows)
    for uri in ("hdfs://host/a", "abfs://account@box/a", "gs://b/a?endpoint_override=127.0.0.1:9"):
        assert files.open_files(uri) == ("pyarrow", uri)
    (tmp_path / "federated").write_text('{"type": "external_account"}')
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "federated"))
    assert files.open_files("gs://b/a")[0] == "pyarrow"


def holds_files(uri: str) -> None:
    target, odd = Target.of(uri), "a/ü %3A+#[1]"
    assert target.entries() == ([], {})
    stored = target.write(odd, [b"012", b"", b"3456"])
    assert target.read(target.write("empty", [])) == b""
    assert target.read(stored) == b"0123456" and target.read_at(target.open(odd), odd, 5, 9) == b"56"
    assert [target.size(name) for name in (odd, "empty", "a", "none")] == [7, 0, None, None]
    assert target.entries() == (["a"], {"empty": 0}) and target.tree()["a"][odd[2:]].size == 7
    target.remove(odd)
    assert target.find() == {"empty": ("empty", 0)}
    ExportFile(uri.replace("?", "/day=1/x.csv?"), overwrite=False).write([b"a,b\n"])
    (place,) = find_places([uri.replace("?", "/*/*.csv?")])
    assert (place.open().read(), place.constants) == (b"a,b\n", {"day": "1"})


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_each_cloud_holds_files(scheme: str) -> None:
    with cloud_store(azure=scheme == "az") as cloud:
        cloud.objects["p/"] = b""
        holds_files(f"{scheme}://{BUCKET}/p?endpoint={cloud.endpoint}&region=test-1")


def test_a_real_server_holds_files(s3_server: S3Server) -> None:
    url = s3_server.new_url()
    s3_server.put(f"{url}/", b"")
    holds_files(s3_server.address(url))


def test_a_large_file_is_whole_or_leaves_no_parts(s3_server: S3Server) -> None:
    url, piece = s3_server.new_url(), random.Random(0).randbytes(PART_BYTES // 2 + 1)
    target = Target.of(s3_server.address(url))

    def pieces(*, is_interrupted: bool) -> Iterator[bytes]:
        yield from (piece, piece, b"a", b"b")
        assert target.size("large") is None and s3_server.open_uploads(f"{url}/large") == 1
        if is_interrupted:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        target.write("large", pieces(is_interrupted=True))
    assert (s3_server.objects(url), s3_server.open_uploads(f"{url}/large")) == ({}, 0)
    assert target.read(target.write("large", pieces(is_interrupted=False))) == piece * 2 + b"ab"


def test_a_refusal_has_its_cause_and_ends_an_upload() -> None:
    with cloud_store() as cloud:
        target = Target.of(f"s3://{BUCKET}/p?endpoint={cloud.endpoint}&region=test-1")
        target.entries()
        cloud.refusal = 403, error_xml("RequestTimeTooSkewed")
        with pytest.raises(Unavailable, match="the clock of this machine"):
            target.size("a")
        with pytest.raises(Unavailable, match="the clock of this machine"):
            target.write("a", iter(lambda: bytes(1 << 20), None))


def test_the_address_comes_before_the_cold_tier_and_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with cloud_store() as own, cloud_store() as cold, cloud_store() as usual:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", usual.endpoint)
        monkeypatch.setenv("AWS_REGION", "test-1")
        known = [ObjectPrefix(f"s3://{BUCKET}/new", cold.endpoint, "test-2")]
        Target.of(f"s3://MINE:hush@{BUCKET}?endpoint={own.endpoint}", known).write("own", [])
        Target.of(f"s3://{BUCKET}", known).write("cold", [])
        Target.of(f"s3://{BUCKET}", [ObjectPrefix("s3://other", cold.endpoint)]).write("usual", [])
        assert [list(one.objects) for one in (own, cold, usual)] == [["own"], ["cold"], ["usual"]]
        assert "Credential=MINE/" in own.seen[0][1] and "/test-2/" in cold.seen[0][1]


def test_the_region_of_a_bucket_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_REGION", "test-1")
    with cloud_store() as cloud:
        cloud.region, cloud.objects["a"] = "test-2", b"a"
        assert Target.of(f"s3://{BUCKET}?endpoint={cloud.endpoint}").size("a") == 1
        with pytest.raises(Unavailable, match=re.escape("?region=")):
            Target.of(f"s3://{BUCKET}?endpoint={cloud.endpoint}&region=test-3").size("a")


def test_without_credentials_a_public_bucket_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    with cloud_store() as cloud:
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        uri, cloud.objects["a.csv"] = f"s3://{BUCKET}/a.csv?endpoint={cloud.endpoint}&region=test-1", b"a"
        assert find_places([uri])[0].open().read() == b"a"
        cloud.refusal = 403, error_xml("AccessDenied")
        with pytest.raises(InvalidRequest, match="needs credentials"):
            find_places([uri])


@pytest.mark.parametrize("fault", ["throttle", "away"])
def test_a_hiccup_of_the_store_ends_no_job(minio: Minio, minio_proxy: Proxy, fault: Fault) -> None:
    target = Target.of(f"{minio.new_url()}?endpoint={minio_proxy.endpoint}&region={minio.region}")
    target.entries()
    minio_proxy.fail(fault, times=7)  # more than one round of obstore's retries
    stored = target.write("small", [b"a"])
    minio_proxy.fail(fault, "GET", times=7)
    assert target.read(stored) == b"a"
    minio_proxy.fail(fault, "PUT", times=6)
    assert target.size(target.write("large", [bytes(PART_BYTES + 1)]).name) == PART_BYTES + 1


def test_only_a_store_that_is_there_is_waited_for_and_not_for_ever(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(files, "_RETRIES", 0)
    with cloud_store() as cloud:
        uri, cloud.refusal = f"s3://{BUCKET}?endpoint={cloud.endpoint}&region=test-1", (503, error_xml("SlowDown"))
        threading.Timer(0.5, setattr, (cloud, "refusal", None)).start()
        Target.of(uri).write("a", [b"a"])
        cloud.refusal = 503, error_xml("SlowDown")
        monkeypatch.setattr(files, "MAX_WAIT_S", 0.2)
        with pytest.raises(Unavailable, match="is throttling requests"):
            Target.of(uri).write("a", [b"b"])
    assert "trying again" in caplog.text
    caplog.clear()
    with pytest.raises(Unavailable, match="the connection was refused"):
        Target.of(uri).size("a")
    assert "trying again" not in caplog.text


def test_a_replaced_object_is_no_mix_of_both(s3_server: S3Server) -> None:
    url = f"{s3_server.new_url()}/a.csv"
    s3_server.put(url, b"a" * (1 << 20))
    (place,) = find_places([s3_server.address(url)])
    opened = place.open()
    assert opened.read(1) == b"a"
    s3_server.put(url, b"b" * (2 << 20))
    with pytest.raises(OSError, match="replaced while it was read"):
        opened.read_at(1, 900_000)
    with pytest.raises(OSError, match="replaced while it was read"):
        place.open()


def test_an_object_that_google_would_unpack_is_read_as_it_is_stored() -> None:
    with cloud_store() as cloud:
        cloud.objects["a.csv"], cloud.gzip_encoded = gzip.compress(b"a,b\n"), {"a.csv"}
        (place,) = find_places([f"gs://{BUCKET}/a.csv?endpoint={cloud.endpoint}"])
        assert place.open().read() == cloud.objects["a.csv"]
