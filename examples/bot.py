"""A bot that answers in all rooms from several Ray actors, word by word. Each word comes once, whoever is killed.

    python examples/bot.py            # asks, kills an actor, and checks the answers
    python examples/bot.py --serve    # prints the address of a page: ask there, and reload it during the answer

Ray prints a warning for the kill.
"""

from __future__ import annotations

import json
import random
import sys
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import ray
import timetier
from timetier.actors.temporary import temporary_cluster

ACTORS, ROOMS, QUESTIONS, WORDS = 3, 6, 3, 8
TIMEOUT_S = 300.0


def next_word(question: str, so_far: list[str]) -> str:
    """Stand in for a language model: it takes its time, and does not say the same twice."""
    time.sleep(0.05)
    return random.choice(["well", "perhaps", "indeed", *question.split()]) + ("." if len(so_far) == WORDS - 1 else "")


def answer_questions(questions: timetier.Table[str], answers: timetier.Table[Any]) -> None:
    """Be one of the workers of the group "bot", forever."""
    for work in questions.consume("bot", takeover_s=5):
        for change in work.changes:
            if change.kind == "put":
                answer(answers, work, change)
        work.done()


def answer(answers: timetier.Table[Any], work: timetier.Work[str], question: timetier.Change[str]) -> None:
    """Append each word as soon as it is known. If a killed worker had begun the answer, go on from its words."""
    words: list[str] = []
    while len(words) < WORDS:
        word: dict[str, Any] = {"question": question.value, "asked": question.version, "number": len(words)}
        word["text"] = next_word(question.value, words)
        key = work.key(question, part=str(len(words)))
        place = answers.append(work.owner, word, idempotency_key=key)
        stored = answers.get(work.owner, place.timestamp, id=place.id) if key.differed else None
        words.append((word if stored is None else stored.value)["text"])


class Bot:
    """A Ray actor. The tables connect by themselves in its process."""

    def run(self, questions: timetier.Table[str], answers: timetier.Table[Any]) -> None:
        answer_questions(questions, answers)


def start_bots(store: timetier.Store) -> list[Any]:
    """Start the actors."""
    actor: Any = ray.remote(Bot)
    bots = [actor.options(num_cpus=0).remote() for _ in range(ACTORS)]
    for bot in bots:
        bot.run.remote(store.table("questions", values="text"), store.table("answers", values="json"))
    return bots


def main(store: timetier.Store) -> None:
    """Ask in all rooms, kill an actor meanwhile, and compare."""
    questions, answers = store.table("questions", values="text"), store.table("answers", values="json")
    rooms, bots = [f"room-{number}" for number in range(ROOMS)], start_bots(store)
    questions.append_many([(room, "question 0") for room in rooms])
    wait_for_words(answers, rooms[0], 1)
    for number in range(1, QUESTIONS):
        questions.append_many([(room, f"question {number}") for room in rooms])
    ray.kill(bots.pop(0))
    for room in rooms:
        wait_for_words(answers, room, QUESTIONS * WORDS)
        found = [(item.value["question"], item.value["number"]) for item in answers.iterate(room, oldest_first=True)]
        assert found == [(f"question {number}", at) for number in range(QUESTIONS) for at in range(WORDS)]
    for bot in bots:
        ray.kill(bot)
    print(f"{ROOMS * QUESTIONS} questions have one answer each, in order, although an actor was killed")


def wait_for_words(answers: timetier.Table[Any], room: str, count: int) -> None:
    """Wait until a room has that many words."""
    deadline = time.monotonic() + TIMEOUT_S
    while answers.count(room) < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"only {answers.count(room)} of {count} words in {room}")
        time.sleep(0.05)


def page_server(store: timetier.Store) -> ThreadingHTTPServer:
    """Return the back end of `bot.html`, for one room. `examples/chat` shows how browsers use the gateway instead."""
    questions, answers = store.table("questions", values="text"), store.table("answers", values="json")

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            questions.append("lobby", self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.begin("text/plain")

        def do_GET(self) -> None:
            if self.path != "/words":
                self.begin("text/html")
                self.wfile.write(Path(__file__).with_suffix(".html").read_bytes())
                return
            self.begin("text/event-stream")
            with answers.watch("lobby", after=0) as changes, suppress(ConnectionError):
                for change in changes:
                    if change.kind == "put":
                        self.wfile.write(f"data: {json.dumps(change.value)}\n\n".encode())

        def begin(self, content_type: str) -> None:
            self.send_response(200)
            self.send_header("Content-Type", f"{content_type}; charset=utf-8")
            self.end_headers()

    return ThreadingHTTPServer(("127.0.0.1", 0), Handler)


if __name__ == "__main__":
    print("starting a temporary cluster, which takes some 20 seconds\n", flush=True)
    with temporary_cluster() as opened:
        if sys.argv[1:] == ["--serve"]:
            running, server = start_bots(opened), page_server(opened)
            print(f"open http://127.0.0.1:{server.server_port}, and end this with Ctrl-C", flush=True)
            server.serve_forever()
        else:
            main(opened)
