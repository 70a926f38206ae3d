"""`clients/typescript` at a real gateway: its own tests, and the lines of its page."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import timetier
from servers.gateway import ServedGateway, serve_gateway
from support.npm import ROOT, copy_package, shell
from support.page_examples import guide_blocks
from timetier.cluster.http.gateway.rights import VERBS
from timetier.cluster.http.schema.errors import CODES
from timetier.cluster.placement.topology import TablePolicy

CLIENT = "clients/typescript"


def block_of_the_page(language: str) -> str:
    (block,) = guide_blocks("http.md", "Use a client library", language)
    return block


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has a copy of the client, and `app`, into which that is installed as the page says."""
    root = tmp_path_factory.mktemp("typescript")
    copy_package(CLIENT, root)
    (root / "app").mkdir()
    (root / "app" / "package.json").write_text('{"type": "module"}')
    shell(block_of_the_page("sh"), root / "app", CHECKOUT=str(root))
    return root


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[ServedGateway]:
    policy = TablePolicy(per_second=10**6, cold_after=10**12, window=10**12)
    with serve_gateway(tmp_path, tables={"t": policy, "chat": policy}) as served:
        yield served


def test_it_has_the_version_and_the_error_codes_of_the_gateway() -> None:
    assert json.loads((ROOT / CLIENT / "package.json").read_text())["version"] == timetier.__version__
    codes = re.findall(r'^  "(\w+)",$', (ROOT / CLIENT / "src" / "errors.ts").read_text(), re.MULTILINE)
    assert set(codes) == {code for code, _ in CODES.values()}


@pytest.mark.long
def test_the_example_of_the_page_runs_with_no_other_package(folder: Path, gateway: ServedGateway) -> None:
    app = folder / "app"
    assert [path.name for path in (app / "node_modules").glob("[!.]*")] == ["timetier"]
    (app / "main.js").write_text(block_of_the_page("js").replace("http://127.0.0.1:8271", gateway.url))
    output = shell("node --no-warnings main.js", app, TIMETIER_TOKEN=gateway.token)
    assert output.splitlines() == ["good morning", "ann says good morning"]


@pytest.mark.long
def test_its_own_tests_pass_and_python_reads_what_they_wrote(folder: Path, gateway: ServedGateway) -> None:
    token = gateway.new_token(verbs=(*VERBS, "issue"))
    print(shell("npm test", folder / CLIENT, TIMETIER_URL=gateway.url, TIMETIER_TOKEN=token))
    assert [item[:3] for item in gateway.tiers.table().iterate("exact")] == [
        (timestamp, bytes(range(256)), b"\x00\xfe") for timestamp in (2**63 - 1, 2**53 + 1, -1, -2, -(2**63))
    ]
