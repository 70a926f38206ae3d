"""A real browser: Debian's package `chromium-headless-shell` or `chromium`, or the one of TIMETIER_CHROMIUM."""

from __future__ import annotations

import os
import shutil

from playwright.sync_api import Browser, Playwright

FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]


def launch_chromium(playwright: Playwright) -> Browser:
    program = os.environ.get("TIMETIER_CHROMIUM") or shutil.which("chromium-headless-shell") or shutil.which("chromium")
    assert program, "no browser: install Debian's package `chromium`, or set TIMETIER_CHROMIUM to the path of one"
    return playwright.chromium.launch(executable_path=program, args=FLAGS, chromium_sandbox=os.geteuid() != 0)
