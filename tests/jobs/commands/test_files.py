"""`timetier files` lists exactly the live blocks, and the program of the docs reads them without TimeTier."""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from clusters.storage_cluster import POLICY
from clusters.sync_tiers import SMALL_BLOCKS, BlockingTiers, blocking_tiers
from servers.faulty_proxy import Proxy
from servers.minio_server import Minio
from support.page_examples import MINUTE_US, fill
from timetier.cluster.access.datasets import overlays
from timetier.cluster.infra.object_stores.cloud import open_store
from timetier.cluster.model.blocks.block import checksum
from timetier.cluster.model.placement.cold_placement import ObjectPrefix
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import ClusterOptions, run_command

PAGE = Path(__file__).parents[3] / "docs" / "internals" / "cold-format.md"
TABLES = {"moments": POLICY}
FILLED = [(b"alice", 100), (b"bob", 100), (b"carol", 100)]
_STORE_OF_THE_PAGE = 'S3FileSystem(region="eu-west-1")'


class Shell:
    """Runs the command on a cluster of this process, in an empty folder."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch, self._capsys = monkeypatch, capsys
        self.errors = ""

    def files(self, tiers: BlockingTiers, *arguments: str, status: int = 0) -> str:
        self._monkeypatch.setattr(ClusterOptions, "open", lambda _: contextlib.nullcontext(tiers.store))
        assert run_command(commands, ["files", *arguments]) == status
        printed, self.errors = self._capsys.readouterr()
        return printed

    def blocks(self, tiers: BlockingTiers) -> list[dict[str, Any]]:
        printed = self.files(tiers, "moments")
        Path("blocks.jsonl").write_text(printed)
        return [json.loads(line) for line in printed.splitlines()]


@pytest.fixture
def shell(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Shell:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(overlays, "parts_of", _in_small_parts)
    return Shell(monkeypatch, capsys)


def _in_small_parts(view: Any, settings: overlays.OverlaySettings, usual: Any = overlays.parts_of) -> Any:
    return usual(view, replace(settings, buckets=2))


def fill_with_dead_blocks(tiers: BlockingTiers) -> None:
    moments = tiers.table("moments")
    tiers.sink_all(fill(moments), "moments")
    moments.put("bob", MINUTE_US, b"again")
    tiers.sink_all(1, "moments", settings=replace(SMALL_BLOCKS, orphan_grace_s=1e6))


def run_the_program_of_the_page(store: str) -> Any:
    (code,) = re.findall(r"<!-- listed blocks -->\n```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert _STORE_OF_THE_PAGE in code and "timetier" not in code
    names: dict[str, Any] = {}
    exec(code.replace(_STORE_OF_THE_PAGE, store), names)
    return names["found"]


@pytest.mark.long
def test_blocks_on_disks_are_listed_as_lines_or_as_one_object(shell: Shell, tmp_path: Path) -> None:
    with blocking_tiers(tmp_path, tables=TABLES) as tiers:
        assert shell.blocks(tiers) == [] and json.loads(shell.files(tiers, "moments", "--json")) == {"blocks": []}
        fill_with_dead_blocks(tiers)
        blocks = shell.blocks(tiers)
        assert json.loads(shell.files(tiers, "moments", "--json")) == {"blocks": blocks}
        assert run_the_program_of_the_page("LocalFileSystem()") == FILLED
        for block in blocks:
            assert checksum(Path(block["file"]).read_bytes()[block["offset"] :][: block["length"]]) == block["crc"]
            assert (block["window_start"], block["window_end"], block["outdated"]) == (0, POLICY.window, False)
        assert all(f"`{name}`" in PAGE.read_text() for name in blocks[0])

        tiers.table("moments").delete("carol", 0)
        assert sum(block["outdated"] for block in shell.blocks(tiers)) == 1 and "1 may have rows" in shell.errors
        with pytest.raises(SystemExit, match="outdated"):
            run_the_program_of_the_page("LocalFileSystem()")
        tiers.quiesce()
        tiers.sink("moments")
        assert not any(block["outdated"] for block in shell.blocks(tiers))
        assert run_the_program_of_the_page("LocalFileSystem()") == [*FILLED[:2], (b"carol", 99)]

        tiers.thread.run(tiers.tiers.storage.stop_nodes("cold-0-0"))
        assert {block["node"] for block in shell.blocks(tiers)} == {"cold-0-1"}
        tiers.thread.run(tiers.tiers.storage.stop_nodes("cold-0-1", "cold-0-2"))
        shell.files(tiers, "moments", status=1)
        assert "no node of cold group 0 knows where" in shell.errors
        shell.files(tiers, "unknown", status=1)
        assert "known tables: moments" in shell.errors


def test_pyarrow_and_duckdb_read_the_listed_blocks_from_a_real_server(
    shell: Shell, minio: Minio, minio_proxy: Proxy, tmp_path: Path
) -> None:
    prefix = ObjectPrefix(minio.new_url(), minio_proxy.endpoint, minio.region)
    store = open_store(prefix.url, prefix.endpoint, prefix.region)
    with blocking_tiers(tmp_path, tables=TABLES, store=store, prefix=prefix) as tiers:
        fill_with_dead_blocks(tiers)
        minio_proxy.reset_counts()
        blocks = shell.blocks(tiers)
        assert not minio_proxy.requests["GET"]
    for block in blocks:
        assert checksum(minio.get(block["file"])[block["offset"] :][: block["length"]]) == block["crc"]
    store_here = f"S3FileSystem(region={minio.region!r}, endpoint_override={minio.endpoint!r})"
    assert run_the_program_of_the_page(store_here) == FILLED
