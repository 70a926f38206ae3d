"""The client of object stores: against a real S3 server, and against mocks for errors and for the other clouds."""

from __future__ import annotations

import asyncio
import os
import socket
import traceback
from collections.abc import Awaitable, Iterator
from pathlib import Path

import pytest
from servers.cloud_stores import (
    BUCKET,
    MODIFIED_S,
    Cloud,
    cloud_store,
    error_xml,
    use_dummy_credentials,
    use_machine_role,
)
from servers.faulty_proxy import Proxy
from servers.minio_server import SECRET, S3Server
from timetier.cluster.errors import ConfigError, Unavailable
from timetier.cluster.infra.object_stores import cloud as cloud_module
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.infra.object_stores.markers import answer_markers
from timetier.cluster.infra.object_stores.probe import probe
from timetier.cluster.infra.object_stores.store import STORE_REASON, NoSuchKey, ObjectStore
from timetier.cluster.model.messages import AskMarkers, Markers

URL = f"s3://{BUCKET}/p"


@pytest.fixture(autouse=True)
def _only_dummy_credentials(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_dummy_credentials(monkeypatch, tmp_path)


@pytest.fixture
def cloud(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cloud]:
    with cloud_store() as found:
        use_machine_role(monkeypatch, found.endpoint)  # for the tests without keys
        yield found


def failure(request: Awaitable[object]) -> Unavailable:
    """Return the error of a request, after checking that neither it nor its causes show the secret."""

    async def run() -> None:
        await request

    with pytest.raises(Unavailable) as caught:
        asyncio.run(run())
    error = caught.value
    assert SECRET not in "".join(traceback.format_exception(error)) + repr(error.fields)
    assert error.__context__ is None and error.fields["reason"] == STORE_REASON
    return error


async def keeps_the_protocol(store: ObjectStore) -> None:
    for key, data in {"g/a": b"0123456789", "g/b": b"", "g/c": b"c", "g1/d": b"d"}.items():
        await store.put(key, memoryview(data))
    assert await store.get("g/a") == (b"0123456789", 10)
    assert await store.get("g/a", 2, 3) == (b"234", 10)
    assert await store.get("g/a", 8, 5) == await store.get("g/a", 8) == (b"89", 10)
    assert await store.get("g/a", 10, 1) == (b"", 10)
    assert await store.get("g/b", 0, 1) == (b"", 0)
    assert [one[:2] for one in await store.list("g")] == [("a", 10), ("b", 0), ("c", 1)]
    assert [one.name for one in await store.list("g", "a", 1)] == ["b"]
    assert [one.name for one in await store.list("", "g/b")] == ["g/c", "g1/d"]
    assert await store.list("g", "c") == await store.list("nothing") == []
    await store.remove("g/a")
    await store.remove("g/a")
    with pytest.raises(NoSuchKey):
        await store.get("g/a", 0, 1)


def test_a_real_server_keeps_the_protocol(s3_server: S3Server) -> None:
    url = s3_server.new_url()
    asyncio.run(keeps_the_protocol(open_store(url, s3_server.endpoint, s3_server.region)))
    assert set(s3_server.objects(url)) == {"g/b", "g/c", "g1/d"}


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_each_cloud_keeps_the_protocol_and_passes_the_probe(scheme: str) -> None:
    with cloud_store(azure=scheme == "az") as cloud:
        url = f"{scheme}://{BUCKET}/p"
        store = open_store(url, cloud.endpoint, "test-1")
        asyncio.run(probe(store, url))
        asyncio.run(keeps_the_protocol(store))
        assert set(cloud.objects) == {"p/g/b", "p/g/c", "p/g1/d"}

        async def modified_s() -> float:
            return (await store.list("g"))[0].modified_s

        assert asyncio.run(modified_s()) == MODIFIED_S


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_a_missing_bucket_is_not_a_missing_key(scheme: str) -> None:
    with cloud_store(azure=scheme == "az") as cloud:
        store = open_store(f"{scheme}://other/p", cloud.endpoint, "test-1")
        for request in (store.get("a"), store.put("a", b"a"), store.list("g"), store.remove("a")):
            assert failure(request).fields["trouble"] == "no bucket"


@pytest.mark.parametrize(
    ("status", "body", "trouble", "words"),
    [
        (404, f"<html>{SECRET}</html>", "failed", "failed to read (HTTP 404)"),
        (403, error_xml("AccessDenied", SECRET), "denied", "denies the right to read (HTTP 403 AccessDenied)"),
        (403, error_xml("SignatureDoesNotMatch", SECRET), "credentials", "does not accept the credentials"),
        (400, error_xml("ExpiredToken", SECRET), "credentials", "(HTTP 400 ExpiredToken)"),
        (503, error_xml("SlowDown", SECRET), "throttled", "is throttling requests"),
        (429, "", "throttled", "is throttling requests (HTTP 429)"),
        (500, error_xml(SECRET), "away", "failed to read (HTTP 500)"),
        (301, "", "no bucket", "in another region: set cold.region"),
    ],
)
def test_an_error_has_its_reason_no_secret_and_costs_one_request(
    cloud: Cloud, status: int, body: str, trouble: str, words: str
) -> None:
    cloud.refusal = status, body
    error = failure(open_store(URL, cloud.endpoint, "test-1").get("a", 0, 1))
    assert (error.fields["trouble"], len(cloud.seen)) == (trouble, 1)
    assert error.message.startswith(f"the object store {URL} ") and words in error.message


@pytest.mark.parametrize(
    ("body", "words"),
    [
        (error_xml("AccessDenied", f"{SECRET} may not perform: kms:GenerateDataKey"), "the right kms:GenerateDataKey"),
        (error_xml("RequestTimeTooSkewed", SECRET), "the clock of this machine"),
        (error_xml("AuthenticationFailed", "Request date header too old"), "the clock of this machine"),
        (error_xml("AccessDenied", "with an explicit deny in a service control policy"), "a service control policy"),
        (error_xml("AccountProblem", SECRET), "HTTP 403 AccountProblem"),
        (f"<html>{SECRET}</html>", "gives no reason"),
    ],
)
def test_a_refusal_for_another_cause_asks_for_no_right_on_the_bucket(cloud: Cloud, body: str, words: str) -> None:
    cloud.refusal = 403, body
    with pytest.raises(ConfigError, match=words) as caught:
        asyncio.run(probe(open_store(URL, cloud.endpoint, "test-1"), URL))
    assert "grant" not in caught.value.message and SECRET not in caught.value.message


def test_folders_that_a_console_has_made_are_no_objects(s3_server: S3Server) -> None:
    url = s3_server.new_url()
    store = open_store(url, s3_server.endpoint, s3_server.region)

    async def check() -> None:
        for folder in ("", "g/"):
            s3_server.put(f"{url}/{folder}", b"")
            await probe(store, url)
            assert await answer_markers(store, AskMarkers()) == Markers([], is_vacant=True)
        for name in "abc":
            await store.put(f"g/{name}", b"data")
        assert [one.name for one in await store.list("g", limit=2)] == ["a", "b"]
        assert await answer_markers(store, AskMarkers()) == Markers([])

    asyncio.run(check())


def test_a_closed_port_and_a_silent_one(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        store = open_store(URL, f"http://127.0.0.1:{server.getsockname()[1]}", "test-1")
        assert "can't be reached: the connection was refused" in failure(store.get("a")).message
        server.listen()
        monkeypatch.setattr(cloud_module, "TIMEOUT_S", 0.02)
        assert failure(store.get("a")).fields["trouble"] == "slow"


def test_a_real_server_tells_a_wrong_key_and_a_missing_bucket(
    s3_server: S3Server, s3_proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store("s3://no-such-bucket/p", s3_server.endpoint, s3_server.region)
    assert "has no such bucket" in failure(store.get("a", 0, 1)).message
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{SECRET}-wrong")
    store = open_store(s3_server.new_url(), s3_proxy.endpoint, s3_server.region)
    for request in (store.get("a"), store.put("a", b"a"), store.list("g"), store.remove("a")):
        assert "does not accept the credentials" in failure(request).message
    assert len(s3_proxy.asked) == 4


def test_keys_and_region_come_from_the_profile_unless_variables_have_them(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def signature() -> str:
        asyncio.run(open_store(URL, cloud.endpoint).put("a", b"a"))
        return cloud.seen[-1][1]

    (tmp_path / ".aws").mkdir()
    keys = "[{0}]\naws_access_key_id = key-{0}\naws_secret_access_key = 100%\n"
    (tmp_path / ".aws" / "credentials").write_text(keys.format("default") + keys.format("other"))
    (tmp_path / ".aws" / "config").write_text("[default]\nregion = test-2\n[profile other]\nregion = test-3\n")
    assert f"Credential={os.environ['AWS_ACCESS_KEY_ID']}/" in signature()
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    assert "Credential=key-default/" in signature() and "/test-2/" in signature()
    monkeypatch.setenv("AWS_PROFILE", "other")
    assert "Credential=key-other/" in signature() and "/test-3/" in signature()
    monkeypatch.setenv("AWS_REGION", "test-4")
    assert "/test-4/" in signature()


@pytest.mark.parametrize("variables", [{}, {"AWS_PROFILE": "none"}, {"AWS_EC2_METADATA_DISABLED": "true"}])
@pytest.mark.parametrize("malformed", ["", SECRET])
def test_without_keys_the_error_says_so(
    cloud: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, variables: dict[str, str], malformed: str
) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    (tmp_path / "broken").write_text(malformed)
    for name, value in {**variables, "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "broken")}.items():
        monkeypatch.setenv(name, value)
    assert "needs credentials" in failure(open_store(URL, cloud.endpoint, "test-1").get("a")).message
    assert [path for path, _ in cloud.seen[:1]] == ([] if variables or malformed else ["/latest/api/token"])


def test_the_proxy_of_the_environment_is_used(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.upper().endswith("_PROXY")]:
        monkeypatch.delenv(name)
    with cloud_store() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.endpoint)
        asyncio.run(open_store(URL, cloud.endpoint, "test-1").put("a", b"a"))
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        asyncio.run(open_store(URL, cloud.endpoint, "test-1").put("b", b"b"))
    assert (set(proxy.objects), set(cloud.objects)) == ({"p/a"}, {"p/b"})


def test_unusable_settings_get_one_clear_error(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", f'"{SECRET}"')
    with pytest.raises(ConfigError, match="GOOGLE_SERVICE_ACCOUNT_KEY") as caught:
        open_store("gs://history/p", cloud.endpoint)
    assert SECRET not in caught.value.message and caught.value.__context__ is None
