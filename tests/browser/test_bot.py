"""The page of `examples/bot.py` in Chromium."""

from __future__ import annotations

import threading
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from queue import Queue
from typing import Any

import pytest
import timetier
from playwright.sync_api import sync_playwright
from support.chromium import launch_chromium
from support.waiting import TIMEOUT_S

pytestmark = pytest.mark.browser

BOT = Path(__file__).parents[2] / "examples" / "bot.py"


@pytest.mark.full
def test_an_answer_goes_on_after_a_reload_and_after_its_worker_has_failed() -> None:
    example: dict[str, Any] = {"__name__": "bot", "__file__": str(BOT)}
    exec(compile(BOT.read_text(), BOT, "exec"), example)
    said = Queue[str]()

    def next_word(question: str, so_far: list[str]) -> str:
        word = said.get()
        if not word:
            raise ConnectionError("the model has failed")
        return word

    def work() -> None:
        with suppress(ConnectionError):
            example["answer_questions"](store.table("questions", values="text"), store.table("answers", values="json"))

    example.update(next_word=next_word, WORDS=4)

    def work_twice() -> None:
        work()
        work()

    with ExitStack() as stack:
        store = stack.enter_context(timetier.local())
        server = stack.enter_context(example["page_server"](store))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        threading.Thread(target=work_twice, daemon=True).start()
        page = stack.enter_context(closing(launch_chromium(stack.enter_context(sync_playwright())))).new_page()
        page.set_default_timeout(1_000 * TIMEOUT_S)
        page.goto(f"http://127.0.0.1:{server.server_port}")
        page.fill("#question", "<b>why?</b>")
        page.press("#question", "Enter")
        for word in ("one", "two"):
            said.put(word)
        page.wait_for_selector("dd:text-is('one two')")

        page.reload()
        page.wait_for_selector("dd:text-is('one two')")
        for word in ("", "other", "words", "three", "four"):
            said.put(word)
        page.wait_for_selector("dd:text-is('one two three four')")
        assert page.locator("dt").all_text_contents() == ["<b>why?</b>"]
