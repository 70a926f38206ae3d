"""The gateway's section: no tokens in clear beyond loopback, origins as browsers send them, and no node restarts."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import ValidationError
from timetier.cluster.model.config.changes import changed_keys, check_while_running, fingerprint
from timetier.cluster.model.config.model import Config, GatewayConfig


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"host": "0.0.0.0"}, "allow_plain_http"),
        ({"host": "::"}, "allow_plain_http"),
        ({"host": "localhost.example.com"}, "allow_plain_http"),
        ({"tls_cert": "a.pem"}, "tls_key is not set"),
        ({"tls_key": "a.pem"}, "tls_cert is not set"),
        ({"port": 65_535, "count": 2}, "no room for 2"),
        *(
            ({"cors_origins": [origin]}, "no browser sends")
            for origin in (
                "https://a.test/",
                "a.test",
                "https://A.test",
                "https://a.test:443",
                "null",
                "https://*.test",
            )
        ),
    ],
)
def test_mistakes_are_named(fields: dict[str, Any], words: str) -> None:
    with pytest.raises(ValidationError, match=words):
        GatewayConfig(**fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"host": "::1"},
        {"host": "localhost"},
        {"host": "0.0.0.0", "allow_plain_http": True},
        {"host": "0.0.0.0", "tls_cert": "a.pem", "tls_key": "a.key"},
        {"cors_origins": ["*", "http://localhost:3000", "https://a.test", "http://[::1]:8080"]},
    ],
)
def test_a_change_is_kept_and_restarts_no_node(fields: dict[str, Any]) -> None:
    before, after = Config(), Config.model_validate({"gateway": fields})
    assert Config.from_json(after.to_json()) == after
    assert changed_keys(before, after) == [f"gateway.{name}" for name in fields]
    check_while_running(after, before, before)
    assert fingerprint(before) == fingerprint(after)


def test_a_configuration_that_was_kept_without_the_section_gets_the_defaults() -> None:
    gateway = Config.from_json(Config().model_dump_json(exclude={"gateway"})).gateway
    assert (gateway.count, gateway.host, gateway.port, gateway.cors_origins) == (1, "127.0.0.1", 8271, [])
