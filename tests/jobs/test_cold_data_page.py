"""The examples of the page on cold data give what it says; `test_ray_dataset.py` runs those that need Ray."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters.storage_cluster import POLICY
from clusters.sync_tiers import tiers_in_thread
from support.page_examples import examples, fill, run_examples


@pytest.mark.medium
def test_the_examples_with_pyarrow_duckdb_and_polars_give_what_the_page_says(tmp_path: Path) -> None:
    with tiers_in_thread(tmp_path, tables={"moments": POLICY}) as tiers:
        moments = tiers.table("moments")
        tiers.sink_all(fill(moments), "moments")
        run_examples(examples(heading="Cold data in place"), moments=moments)
