"""Ctrl-C while a backup waits for an object store, which it would do for minutes."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest
import timetier
from programs.releases import this_release
from servers.cloud_stores import BUCKET, cloud_store, error_xml, use_dummy_credentials
from timetier.cluster.infra.object_stores.files import MAX_WAIT_S


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_command_ends_without_waiting_for_the_store(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, number: int
) -> None:
    use_dummy_credentials(monkeypatch, tmp_path)
    with timetier.local(tmp_path / "data") as store, cloud_store() as cloud:
        cloud.refusal = 503, error_xml("SlowDown")
        uri = f"s3://{BUCKET}/b?endpoint={cloud.endpoint}&region=test-1"
        command = this_release(store.folder).command("backup", uri, "--data-dir", str(store.folder))
        command = ["env", "--default-signal=INT", *command]  # a shell's jobs in the background ignore it
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as backup:
            try:
                assert any("trying again" in line for line in backup.stderr or ())
                backup.send_signal(number)
                assert backup.wait(MAX_WAIT_S / 3) == 128 + number
            finally:
                backup.kill()
