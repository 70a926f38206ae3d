"""Where the client's credentials and certificates come from."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import ssl
import subprocess
import traceback
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partialmethod
from pathlib import Path
from unittest.mock import Mock

import obstore
import pytest
from botocore.credentials import AssumeRoleProvider
from servers.cloud_stores import BUCKET, Cloud, cloud_store, use_dummy_credentials, use_machine_role
from servers.minio_server import SECRET
from timetier.cluster.errors import ConfigError, Unavailable
from timetier.cluster.infra.object_stores import aws_credentials, client
from timetier.cluster.infra.object_stores.address import StoreAddress
from timetier.cluster.infra.object_stores.aws_credentials import aws_options
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.operations.backup.archive.target import Target

KEYS = json.dumps({"AccessKeyId": "LENT", "SecretAccessKey": "s", "Token": "t", "Expiration": "2999-01-01T00:00:00Z"})


@pytest.fixture
def keyless(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Cloud]:
    """A store for a client without keys. A second mock stands for the machine's role, which must not be asked."""
    use_dummy_credentials(monkeypatch, tmp_path)
    with cloud_store() as cloud, cloud_store() as metadata:
        use_machine_role(monkeypatch, metadata.endpoint)
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        yield cloud
        assert not metadata.seen


def as_in_a_new_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aws_credentials, "_PROVIDER", aws_credentials._Provider())


def put(cloud: Cloud) -> str:
    """Write an object, and return the signature of the request."""
    asyncio.run(open_store(f"s3://{BUCKET}/p", cloud.endpoint, "test-1").put("a", b"a"))
    return cloud.seen[-1][1]


@pytest.mark.parametrize("token", ["", "TOKEN", "TOKEN_FILE"])
def test_a_container_has_its_own_role(
    keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, token: str
) -> None:
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{keyless.endpoint}/{BUCKET}/keys")
    (tmp_path / "token").write_text("word")
    if token:
        value = "word" if token == "TOKEN" else str(tmp_path / "token")
        monkeypatch.setenv(f"AWS_CONTAINER_AUTHORIZATION_{token}", value)
    keyless.objects["keys"] = KEYS.encode()
    assert "Credential=LENT/" in put(keyless)
    assert keyless.seen[0] == (f"/{BUCKET}/keys", token and "word")


@pytest.mark.parametrize("scheme", ["http", "ftp"])
def test_a_container_without_a_role_is_named(keyless: Cloud, monkeypatch: pytest.MonkeyPatch, scheme: str) -> None:
    monkeypatch.setattr("botocore.utils.ContainerMetadataFetcher.SLEEP_TIME", 0)
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", keyless.endpoint.replace("http", scheme))
    with pytest.raises(Unavailable, match="role has provided none: AWS_CONTAINER_CREDENTIALS_FULL_URI must be https"):
        put(keyless)


def test_a_program_provides_the_keys_of_a_profile(
    keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "config").write_text("[default]\ncredential_process = aws 'of mine'\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    (tmp_path / "aws").touch(0o700)
    (tmp_path / "aws").write_text(f"#!/bin/sh\necho '{json.dumps(json.loads(KEYS) | {'Version': 1})}'\n")
    assert "Credential=LENT/" in put(keyless)
    (tmp_path / "aws").write_text(f"#!/bin/sh\necho {SECRET} >&2\nexit 1\n")
    as_in_a_new_process(monkeypatch)
    with pytest.raises(Unavailable, match="the profile has provided none") as failed:
        put(keyless)
    assert SECRET not in "".join(traceback.format_exception(failed.value))


@pytest.mark.medium
def test_a_profile_may_use_sso(keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    settings = f"sso_start_url = {keyless.endpoint}\nsso_region = test-1\nsso_account_id = 1\nsso_role_name = mine"
    (tmp_path / "config").write_text(f"[default]\n{settings}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setattr("botocore.credentials.SSOProvider._SSO_TOKEN_CACHE_DIR", str(tmp_path))
    with cloud_store() as sso:
        monkeypatch.setenv("AWS_ENDPOINT_URL_SSO", sso.endpoint)
        keys = {"accessKeyId": "LENT", "secretAccessKey": "s", "sessionToken": "t", "expiration": 32e12}
        sso.refusal = 200, json.dumps({"roleCredentials": keys})
        with pytest.raises(Unavailable, match="aws sso login"):
            put(keyless)
        login = tmp_path / f"{hashlib.sha1(keyless.endpoint.encode()).hexdigest()}.json"
        login.write_text(json.dumps({"accessToken": "word", "expiresAt": "2999-01-01T00:00:00Z"}))
        assert "Credential=LENT/" in put(keyless)


@pytest.mark.usefixtures("keyless")
def test_the_keys_of_a_profile_are_read_anew_at_each_refresh(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    monkeypatch.setenv("AWS_PROFILE", "mine")
    provider = aws_options()["credential_provider"]
    for key in ("OLD", "NEW"):
        (tmp_path / "keys").write_text(f"[mine]\naws_access_key_id = {key}\naws_secret_access_key = s\n")
        assert provider()["access_key_id"] == key
        assert provider()["expires_at"] <= datetime.now(UTC) + timedelta(minutes=6), "obstore asks within a minute"


@pytest.mark.parametrize(
    ("variables", "key", "region"),
    [
        ({"AWS_DEFAULT_PROFILE": "work"}, "of-work", "work-1"),
        ({"AWS_DEFAULT_PROFILE": "", "AWS_PROFILE": "work", "AWS_REGION": "test-2"}, "of-work", "test-2"),
        ({"AWS_PROFILE": "", "AWS_ACCESS_KEY_ID": "", "AWS_REGION": ""}, "of-default", "us-east-1"),
        ({"AWS_REGION": "", "AWS_DEFAULT_REGION": "test-3"}, "of-default", "test-3"),
        ({"AWS_REGION": "test-2", "AWS_DEFAULT_REGION": "test-3"}, "of-default", "test-2"),
        ({"AWS_ACCESS_KEY_ID": "own", "AWS_SECRET_ACCESS_KEY": "s", "AWS_SESSION_TOKEN": ""}, "own", "us-east-1"),
    ],
)
def test_variables_choose_keys_and_region_unless_they_are_empty(
    keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, variables: dict[str, str], key: str, region: str
) -> None:
    keys = "[{0}]\naws_access_key_id = of-{0}\naws_secret_access_key = s\naws_session_token =\n"
    (tmp_path / "keys").write_text(keys.format("default") + keys.format("work") + "region = work-1\n")
    for name, value in {**variables, "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "keys")}.items():
        monkeypatch.setenv(name, value)
    asyncio.run(open_store(f"s3://{BUCKET}/p", keyless.endpoint).put("a", b"a"))
    signature = keyless.seen[-1][1]
    assert f"Credential={key}/" in signature and f"/{region}/" in signature and "security-token" not in signature


def test_an_empty_endpoint_counts_as_none(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def url() -> str:  # signing sends no request
        store = client.new_client(StoreAddress("s3", BUCKET, region="test-1"), retries=0)
        return obstore.sign(store, "GET", "a", timedelta(minutes=1)).partition("?")[0]

    use_dummy_credentials(monkeypatch, tmp_path)
    usual = url()
    monkeypatch.setenv("AWS_ENDPOINT_URL", "")
    assert url() == usual


def test_keys_that_end_within_a_minute_are_not_kept_for_one(
    keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "config").write_text(f"[default]\ncredential_process = cat {tmp_path}/keys\nregion = test-1\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    target = Target.of(f"s3://{BUCKET}?endpoint={keyless.endpoint}")
    for key in ("FIRST", "SECOND"):
        ends = (datetime.now(UTC) + timedelta(seconds=50)).isoformat()
        keys = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": "s", "Expiration": ends}
        (tmp_path / "keys").write_text(json.dumps(keys))
        target.write("a", [b"a"])
        assert f"Credential={key}/" in keyless.seen[-1][1]


def test_the_role_of_the_machine_is_the_last_source_and_no_named_profile_gets_it(
    keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    roles = "latest/meta-data/iam/security-credentials/"
    keyless.objects |= {roles: b"mine", f"{roles}mine": KEYS.encode()}
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", f"{keyless.endpoint}/{BUCKET}/")
    assert "Credential=LENT/" in put(keyless)
    (tmp_path / "config").write_text("[profile work]\nregion = test-1\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_DEFAULT_PROFILE", "work")
    keyless.seen.clear()
    with pytest.raises(Unavailable, match="needs credentials"):
        put(keyless)
    assert not keyless.seen


@pytest.mark.parametrize(
    "setting",
    ["endpoint_url = URL", "endpoint_url = http://127.0.0.1:9\nservices = a\n[services a]\ns3 =\n endpoint_url = URL"],
)
def test_the_keys_of_a_profile_go_to_its_endpoint(
    keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, setting: str
) -> None:
    keys = "aws_access_key_id = MINE\naws_secret_access_key = s\nregion = test-1"
    (tmp_path / "config").write_text(f"[default]\n{keys}\n{setting.replace('URL', keyless.endpoint)}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    assert client.endpoint_of(StoreAddress("s3", BUCKET)) == keyless.endpoint  # before anything is sent
    Target.of(f"s3://{BUCKET}").write("a", [b"a"])
    assert "Credential=MINE/" in keyless.seen[-1][1]
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "OTHER")
    assert client.endpoint_of(StoreAddress("s3", BUCKET)) == ""


@pytest.mark.medium
def test_the_role_of_a_profile_is_assumed_with_one_mfa_code(
    keyless: Cloud, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    role = "role_arn = arn:aws:iam::000000000000:role/backups\nsource_profile = base\nregion = test-1"
    role += "\nmfa_serial = arn:aws:iam::000000000000:mfa/device"
    prompt = Mock(return_value="123456")
    monkeypatch.setattr(
        "botocore.credentials.AssumeRoleProvider.__init__",
        partialmethod(AssumeRoleProvider.__init__, prompter=prompt),
    )
    base = "aws_access_key_id = BASE\naws_secret_access_key = s"
    (tmp_path / "config").write_text(f"[default]\n{role}\n[profile base]\n{base}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    keys = "".join(f"<{tag}>{text}</{tag}>" for tag, text in json.loads(KEYS.replace("Token", "SessionToken")).items())
    with cloud_store() as sts:
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", sts.endpoint)
        sts.refusal = (
            200,
            f"<Response><AssumeRoleResult><Credentials>{keys}</Credentials></AssumeRoleResult></Response>",
        )
        assert "Credential=LENT/" in put(keyless)
        assert "Credential=BASE/" in sts.seen[0][1]
        put(keyless)
        Target.of(f"s3://{BUCKET}?endpoint={keyless.endpoint}").write("large", [bytes(300_000)])
        assert (len(sts.seen), prompt.call_count) == (1, 1), "all clients of a process share the role"
        sts.refusal = 403, ""
        as_in_a_new_process(monkeypatch)
        with pytest.raises(Unavailable, match="the profile has provided none"):
            put(keyless)


def private_tls(folder: Path) -> tuple[ssl.SSLContext, Path]:
    """Return the context of a server, and the certificate that it has signed itself."""
    (folder / "trusted").mkdir()
    (folder / "config").write_text("[req]\ndistinguished_name=name\n[name]\n")
    certificate, key = folder / "trusted" / "own.pem", folder / "key"
    new = "openssl req -x509 -config config -newkey rsa:2048 -nodes -subj /CN=s3 -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*new.split(), "-keyout", key, "-out", certificate], cwd=folder, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    return tls, certificate


@pytest.mark.medium
@pytest.mark.usefixtures("keyless")
def test_a_profile_may_have_a_web_identity(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    tls, certificate = private_tls(tmp_path)
    (tmp_path / "token").write_text("word")
    role = "role_arn = arn:aws:iam::000000000000:role/mine\nregion = test-1"
    settings = f"{role}\nweb_identity_token_file = {tmp_path}/token\nca_bundle = {certificate}"
    (tmp_path / "profile").write_text(f"[default]\n{settings}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "profile"))
    keys = "".join(f"<{tag}>{text}</{tag}>" for tag, text in json.loads(KEYS.replace("Token", "SessionToken")).items())
    result = "AssumeRoleWithWebIdentityResult"
    with cloud_store(tls=tls) as cloud, cloud_store(tls=tls) as sts:
        sts.refusal = 200, f"<Response><{result}><Credentials>{keys}</Credentials></{result}></Response>"
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", sts.endpoint)
        assert "Credential=LENT/" in put(cloud)


def test_a_private_authority_is_trusted_once_it_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_dummy_credentials(monkeypatch, tmp_path)
    tls, certificate = private_tls(tmp_path)
    with cloud_store(tls=tls) as cloud:
        with pytest.raises(Unavailable, match=r"is not trusted .*AWS_CA_BUNDLE"):
            put(cloud)
        uri = f"s3://{BUCKET}?endpoint={cloud.endpoint}&region=test-1"
        for option in (f"ca_file_path={certificate}", f"ca_dir_path={certificate.parent}", "verify_certificates=false"):
            assert Target.of(f"{uri}&tls_{option}").find() == {}
        monkeypatch.setenv("AWS_CA_BUNDLE", str(certificate))
        put(cloud)
        assert Target.of(uri).size("p/a") == 1
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "key"))
        with pytest.raises(ConfigError, match=r"AWS_CA_BUNDLE .* no readable certificates"):
            put(cloud)
