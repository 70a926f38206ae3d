"""`clients/typescript` at a real gateway: its own tests in each runtime, and the lines of its page."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from graphlib import TopologicalSorter
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest
import timetier
from playwright.sync_api import sync_playwright
from servers.gateway import ServedGateway, serve_gateway
from support.chromium import launch_chromium
from support.npm import ROOT, copy_package, shell
from support.page_examples import guide_blocks
from timetier.cluster.api.http.gateway.rights import VERBS
from timetier.cluster.api.http.schema.errors import CODES
from timetier.cluster.model.placement.topology import TablePolicy

CLIENT = "clients/typescript"
RUNTIMES = {
    "jsdom": "npx vitest run",
    "jest": "npx jest",
    # The programs themselves, since no install script has linked them.
    "deno": "node_modules/@deno/*/deno run --allow-net=127.0.0.1 --allow-env --allow-read build/all.js",
    "bun": "$(ls node_modules/@oven/*/bin/bun | head -1) --no-install build/all.js",
}


def block_of_the_page(language: str) -> str:
    (block,) = guide_blocks("http.md", "Use a client library", language)
    return block


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has a copy of the client, and `app`, into which that is installed as the page says."""
    root = tmp_path_factory.mktemp("typescript")
    copy_package(CLIENT, root)
    shutil.copy(ROOT / "LICENSE", root)
    (root / "app").mkdir()
    (root / "app" / "package.json").write_text('{"type": "module"}')
    shell(block_of_the_page("sh"), root / "app", CHECKOUT=str(root))
    return root


@pytest.fixture(scope="module")
def runtimes(folder: Path) -> Path:
    """Has the other runtimes, the packed client, and its compiled tests in `build`."""
    place = folder / CLIENT / "test" / "runtimes"
    shell("npm ci && npx --prefix ../.. tsc -p .. --outDir build", place)
    shutil.copytree(folder / "app" / "node_modules" / "timetier", place / "node_modules" / "timetier")
    return place


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[ServedGateway]:
    policy = TablePolicy(per_second=10**6, cold_after=10**12, window=10**12)
    with serve_gateway(tmp_path, tables={"t": policy, "chat": policy}, cors_origins=["*"]) as served:
        yield served


def test_it_has_the_version_and_the_error_codes_of_the_gateway() -> None:
    assert json.loads((ROOT / CLIENT / "package.json").read_text())["version"] == timetier.__version__
    codes = re.findall(r'^  "(\w+)",$', (ROOT / CLIENT / "src" / "errors.ts").read_text(), re.MULTILINE)
    assert set(codes) == {"expired", *(code for code, _ in CODES.values())}  # which is `rejected` with `expired_before`


def test_its_imports_form_no_circle_not_even_those_of_types() -> None:
    imports = {
        path: {
            (path.parent / f"{name}.ts").resolve() for name in re.findall(r"""["'](\.\S+)\.js["']""", path.read_text())
        }
        for path in (ROOT / CLIENT / "src").resolve().rglob("*.ts")
    }
    order = list(TopologicalSorter(imports).static_order())  # its error names the circle
    assert set(order) == set(imports) and order[-1].name == "index.ts"


@pytest.mark.full
def test_the_example_of_the_page_runs_with_no_other_package(folder: Path, gateway: ServedGateway) -> None:
    app = folder / "app"
    assert [path.name for path in (app / "node_modules").glob("[!.]*")] == ["timetier"]
    assert all(
        (app / "node_modules/timetier/dist" / name).exists() for name in ("LICENSE", "index.d.ts", "cjs/index.d.ts")
    )
    (app / "main.js").write_text(block_of_the_page("js"))
    output = shell("node --no-warnings main.js", app, TIMETIER_URL=gateway.url, TIMETIER_TOKEN=gateway.token)
    assert output.splitlines() == ["good morning", "ann says good morning"]


@pytest.mark.full
def test_its_own_tests_pass_and_python_reads_what_they_wrote(folder: Path, gateway: ServedGateway) -> None:
    token = gateway.new_token(verbs=(*VERBS, "issue"))
    print(shell("npm test", folder / CLIENT, TIMETIER_URL=gateway.url, TIMETIER_TOKEN=token))
    assert [item[:3] for item in gateway.tiers.table().iterate("exact")] == [
        (timestamp, bytes(range(256)), b"\x00\xfe") for timestamp in (2**63 - 1, 2**53 + 1, -1, -2, -(2**63))
    ]


@pytest.mark.full
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_its_tests_pass_in_another_runtime(runtimes: Path, gateway: ServedGateway, runtime: str) -> None:
    variables = {"TIMETIER_URL": gateway.url, "TIMETIER_TOKEN": gateway.new_token(verbs=(*VERBS, "issue"))}
    offline = {"DENO_NO_UPDATE_CHECK": "1", "DENO_DIR": str(runtimes / "deno"), "DO_NOT_TRACK": "1"}
    output = shell(RUNTIMES[runtime], runtimes, **variables, **offline, NO_COLOR="1")
    assert re.search(r"[1-9]\d* (tests )?passed", output), output


@pytest.mark.full
@pytest.mark.browser
def test_its_tests_pass_in_chromium(runtimes: Path, gateway: ServedGateway) -> None:
    variables = {"TIMETIER_URL": gateway.url, "TIMETIER_TOKEN": gateway.new_token(verbs=(*VERBS, "issue"))}
    (runtimes / "index.html").write_text(
        '<script type="importmap">{"imports": {"timetier": "/node_modules/timetier/dist/index.js"}}</script>'
        f"<script>process = {json.dumps({'env': variables})}</script>"
    )
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=runtimes)) as site,
        sync_playwright() as playwright,
        closing(launch_chromium(playwright)) as browser,
    ):
        Thread(target=site.serve_forever, daemon=True).start()
        try:
            page = browser.new_page()
            page.goto(f"http://127.0.0.1:{site.server_port}")
            assert page.evaluate("import('/build/in-browsers.js').then((tests) => tests.runAll())") == []
        finally:
            site.shutdown()
    assert gateway.tiers.table().count("exact") == 5


@pytest.mark.full
def test_the_example_for_vitest_starts_its_own_store(folder: Path, tmp_path: Path) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    output = shell(
        "npm ci && npm test", copy_package("examples/vitest", folder), PATH=path, TIMETIER_DATA=str(tmp_path)
    )
    assert "1 passed" in output
