"""The rates of tokens, and the check of JSON before it is parsed."""

from __future__ import annotations

import json
from typing import Any

import pytest
from timetier.cluster.api.http.gateway.limits import MAX_JSON_DEPTH, Limits, check_json
from timetier.cluster.api.http.schema.errors import RateLimited
from timetier.cluster.errors import InvalidRequest, TooLarge
from timetier.cluster.model.config.model import GatewayConfig


def nested(depth: int) -> bytes:
    value: Any = '\\"[[{{' * 20 + "\\"
    for level in range(depth):
        value = [0, value] if level % 2 else {"]": value}
    return json.dumps(value).encode()


def test_nesting_is_limited_whatever_strings_hold() -> None:
    check_json(nested(MAX_JSON_DEPTH))
    for body in (nested(MAX_JSON_DEPTH + 1), b"[" * 10_000, b'{"a":' * 10_000):
        with pytest.raises(InvalidRequest, match="nested"):
            check_json(body)


def test_the_largest_batch_passes_and_far_more_parts_do_not() -> None:
    item = {"owner": "a", "timestamp": "1", "id": "b", "value": json.dumps({"x": [[], {}, "y"] * 3})}
    check_json(json.dumps({"items": [item] * 10_000}).encode())
    for part in (b"{},", b'"",'):
        with pytest.raises(TooLarge):
            check_json(b"[" + part * 300_000 + b"0]")


@pytest.mark.parametrize("rate", [1, 7, 5_000])
def test_a_token_gets_its_rate_and_a_burst_of_one_second(rate: int) -> None:
    limits = Limits(GatewayConfig(token_requests_per_s=rate), 16)
    for now in (100.0, 200.0):
        for _ in range(rate):
            limits.rates.count_request("a", now)
        with pytest.raises(RateLimited) as caught:
            limits.rates.count_request("a", now)
        assert caught.value.retry_after_s == pytest.approx(1 / rate, rel=0.01)
        limits.rates.count_request("b", now)
        for step in range(1, 2 * rate):
            limits.rates.count_request("a", now + step / rate)
    limits.rates.forget_idle(300.0)
    assert not limits.rates._full_at
