"""The programs in `examples/`, the pages for application developers and the README's `curl` lines do as they say."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, get_args

import pytest
import ray
import timetier
from support.page_examples import examples, guide_blocks, run_examples
from support.page_samples import assert_sample
from support.waiting import TIMEOUT_S
from timetier.actors.runtime.ray_internals import job_client
from timetier.actors.temporary import temporary_cluster
from timetier.cluster.access.requests.changes import Kind

ROOT = Path(__file__).parent.parent
NAMESPACE = "test-examples"

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def store() -> Iterator[timetier.LocalStore]:
    with timetier.local() as opened:
        yield opened


@pytest.fixture(scope="module")
def ray_store(ray_session: None) -> Iterator[timetier.Store]:
    with temporary_cluster(namespace=NAMESPACE) as opened:
        yield opened


@pytest.fixture(scope="module")
def typed(store: timetier.LocalStore, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str, Path], str]:
    """Runs lines in a shell and a folder, and returns their output. curl's settings lead it to the gateway's port."""
    url, settings = store.gateway().url, tmp_path_factory.mktemp("curl")
    route = f"127.0.0.1:8271:{url.removeprefix('http://')}"
    (settings / ".curlrc").write_text(f'connect-to = "{route}"\nfail\nwrite-out = "\\n"\n')
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"} | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TIMETIER_DATA": str(store.folder),
        "TIMETIER_URL": url,
        "CURL_HOME": str(settings),
        "no_proxy": f"127.0.0.1,{os.environ.get('no_proxy', '')}",
    }

    def run(lines: str, folder: Path) -> str:
        command = ["sh", "-ec", lines]
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.fixture
def default_store(store: timetier.LocalStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets `timetier.connect()` find `store`."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("TIMETIER_DATA", str(store.folder))
    monkeypatch.setattr("timetier.actors.runtime.store_choice.is_connected", lambda: False)  # other tests use Ray


def example(name: str) -> ModuleType:
    """Import an example. Its classes are sent to Ray as those of a program are."""
    spec = importlib.util.spec_from_file_location(f"example_{name}", ROOT / "examples" / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    ray.cloudpickle.register_pickle_by_value(module)
    return module


def test_the_examples_of_the_page_give_what_it_says() -> None:
    """The first test: Ray prints messages about actors that others kill, also among these examples."""
    code = examples(page=ROOT / "docs" / "guide" / "applications.md")
    names: dict[str, Any] = {}
    exec(code.partition(">>>")[0], names)
    with names["store"]:
        run_examples(code, **names)


def test_a_repeated_notification_leaves_the_inbox_of_the_page_as_it_is(store: timetier.Store) -> None:
    inbox, _ = guide_blocks("applications.md", "Build an inbox", "python")
    again = """
>>> notify("zoe", "like", "e2", "2024-05-01T10:00Z", "Bob likes it")
>>> show("zoe"), show("nobody")
([('Bob likes it', 'read'), ('Ann asks you', 'read')], [])
"""
    run_examples(inbox + again, store=store)


def test_the_examples_of_time_series_give_what_their_page_says() -> None:
    run_examples(examples(page=ROOT / "docs" / "guide" / "time-series.md"))


@pytest.mark.full
def test_the_job_of_the_page_on_time_series_copies_each_reading_once(ray_store: timetier.Store) -> None:
    readings = ray_store.table("readings", values="json")
    readings.put_many([("oven", "2024-01-15", {"temp": 100}), ("oven", "2024-01-16", {"temp": 20})])
    code = examples(ray=True, page=ROOT / "docs" / "guide" / "time-series.md")
    for _ in range(2):
        exec(code, {"timetier": timetier, "store": ray_store, "readings": readings})
    copy = ray_store.table("readings_fahrenheit", values="json")
    assert [item.value for item in copy.iterate("oven", oldest_first=True)] == [{"temp": 212}, {"temp": 68}]


@pytest.mark.full
def test_a_temporary_cluster_issues_links_at_its_gateway(ray_store: timetier.Store) -> None:
    assert "/v1/links/" in ray_store.issue_link("posts", "bob", 0).url


def test_the_corner_cases_of_calls_are_as_their_page_says(store: timetier.Store) -> None:
    run_examples(examples(page=ROOT / "docs" / "reference" / "clients.md"), store=store)


@pytest.mark.full
def test_data_go_in_and_out_as_their_page_says(
    default_store: None, typed: Callable[[str, Path], str], tmp_path: Path
) -> None:
    def lines(heading: str, language: str) -> str:
        return "".join(guide_blocks("data.md", heading, language))

    (tmp_path / "orders.csv").write_text(lines("Load a file", "csv"))
    assert lines("Load a file", "text") in typed(lines("Load a file", "sh"), tmp_path)
    assert "exported 3 items" in typed(lines("Export a table", "sh"), tmp_path)
    assert (tmp_path / "alice.jsonl").read_text() == lines("Export a table", "text")
    run_examples(examples(page=ROOT / "docs" / "guide" / "data.md"))


def test_the_requests_of_the_http_page_do_what_it_says(typed: Callable[[str, Path], str], tmp_path: Path) -> None:
    headings = ("Write and read", "Handle errors and retry", "Handle errors and retry", "Give each user a token")
    lines = "".join(block for heading in headings for block in guide_blocks("http.md", heading, "sh"))
    output = typed(lines, tmp_path)
    _, page, _, value, feed, once, again, issued, revoked = output.splitlines()
    assert [item["value_json"] for item in json.loads(page)["items"]] == [{"text": "hi"}]
    assert_sample('{"items":[', page)
    assert (value, once) == ("hello", again)
    assert [item["owner"] for item in json.loads(feed)["items"]] == ["alice", "bob"]
    assert (set(json.loads(issued)), json.loads(revoked)) == ({"token", "expires"}, {"subject": "ann"})


def test_the_chat_for_the_terminal_shows_old_and_new_messages_once(store: timetier.LocalStore) -> None:
    program = str(ROOT / "examples" / "terminal_chat.py")
    room = store.table("chat", values="json")
    room.append_many([("lobby", {"author": "bob", "text": text}) for text in ("one", "two")])
    command = ["env", "-u", "RAY_ADDRESS", f"TIMETIER_DATA={store.folder}", sys.executable, program, "ann"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as chat:
        deadline = threading.Timer(TIMEOUT_S, chat.kill)  # a missing line would block `readline` forever
        deadline.start()
        try:
            assert chat.stdout
            assert [chat.stdout.readline() for _ in range(2)] == ["bob: one\n", "bob: two\n"]
            store.table("chat").append("lobby", b'{"author": "eve", "text": 1e999}')
            assert chat.stdout.readline() == "(unreadable message)\n"
            room.append("lobby", {"author": "bob", "text": "three"})
            print("hello", file=chat.stdin, flush=True)
            assert [chat.stdout.readline() for _ in range(2)] == ["bob: three\n", "ann: hello\n"]
            assert (chat.communicate()[0], chat.returncode) == ("", 0)
        finally:
            deadline.cancel()
            chat.kill()


def test_the_page_names_every_kind_of_change() -> None:
    page = (ROOT / "docs" / "guide" / "applications.md").read_text()
    assert [kind for kind in get_args(Kind) if f"| `{kind}` |" not in page] == []


def test_a_feed_shows_the_newest_posts_of_everybody_followed(
    store: timetier.Store, capsys: pytest.CaptureFixture[str]
) -> None:
    example("feed").main(store)
    assert "author-007: this is new" in capsys.readouterr().out


def test_an_agent_goes_on_from_its_last_checkpoint(capsys: pytest.CaptureFixture[str]) -> None:
    module = example("agent_history")

    async def run() -> None:
        async with await timetier.local_async() as opened:
            await module.main(opened)
            history = module.AgentHistory(opened)
            await history.delete("trip")
            assert await history.get("trip") is None
            begun = await history.put("trip", {"done": 0}, after=None)
            assert [checkpoint async for checkpoint in history.list("trip")] == [begun]
            assert [checkpoint async for checkpoint in history.list("trip", before=begun)] == []
            with pytest.raises(timetier.VersionConflict):
                await history.put("trip", {"done": 0}, after=None)

    asyncio.run(run())
    assert "assistant: step 5 is done" in capsys.readouterr().out


@pytest.mark.full
def test_actors_answer_every_question_once_although_one_is_killed(
    ray_store: timetier.Store, capsys: pytest.CaptureFixture[str]
) -> None:
    example("bot").main(ray_store)
    assert "18 questions have one answer each" in capsys.readouterr().out


def test_a_consumer_keeps_the_conversations_of_a_user_newest_first(
    store: timetier.Store, capsys: pytest.CaptureFixture[str]
) -> None:
    example("conversations").main(store)
    assert capsys.readouterr().out.splitlines()[1::2] == [
        "ann: [('ann+bob+cy', 'hello all'), ('ann+cy', 'the report'), ('ann+bob', 'lunch?')]",
        "ann: [('ann+bob', 'at noon'), ('ann+bob+cy', 'hello all')]",
    ]


def test_the_examples_of_consumers_give_what_their_page_says(default_store: None) -> None:
    run_examples(examples(page=ROOT / "docs" / "guide" / "consumers.md"))


@pytest.mark.full
def test_liked_answers_become_a_training_set(ray_store: timetier.Store, tmp_path: Path) -> None:
    example("training_set").main(ray_store, tmp_path)
    found = [json.loads(line) for path in tmp_path.iterdir() for line in path.read_text().splitlines() if line]
    assert sorted((one["conversation"], [turn["content"] for turn in one["messages"]]) for one in found) == sorted(
        (f"chat-{n}", [f"what is {n} + 0?", str(n), f"what is {n} + 1?", str(n + 1)]) for n in range(2, 100, 2)
    )


@pytest.mark.full
def test_a_sink_whose_task_dies_midway_writes_each_row_once(ray_store: timetier.Store, tmp_path: Path) -> None:
    """Here for the cluster's sake. The task is killed between two of its batches, when some rows are in the table."""
    import ray.data  # slow, and only long tests need it

    table, died = ray_store.table("sunk"), tmp_path / "died"

    def rows(_: object) -> dict[str, list[object]]:
        if not died.exists():
            put_many = timetier.AsyncTable.put_many

            async def fatal(self: timetier.AsyncTable, items: list[timetier.Put], idempotency_key: None) -> None:
                await put_many(self, items)
                died.write_text(str(await self.count("a")))
                os.kill(os.getpid(), signal.SIGKILL)

            timetier.AsyncTable.put_many = fatal  # type: ignore[assignment, method-assign]
        return {"owner": ["a"] * 2_500, "timestamp": [*range(2_500)], "value": [f"{at}" for at in range(2_500)]}

    ray.data.range(1).map_batches(rows).write_datasink(timetier.TableSink(table, repeats="all"))
    assert 0 < int(died.read_text()) < 2_500
    assert [item.value for item in table.iterate("a", oldest_first=True)] == [b"%d" % at for at in range(2_500)]

    copy = ray_store.table("sunk-copy")
    table.ray_dataset(times=True, parallelism=1).write_datasink(timetier.TableSink(copy.asynchronous))
    assert [item[:3] for item in copy.iterate("a")] == [item[:3] for item in table.iterate("a")]


@pytest.mark.full
def test_a_sink_keeps_rows_of_one_time_and_hands_bad_ones_to_the_driver(ray_store: timetier.Store) -> None:
    import ray.data

    table, errors = ray_store.table("payments"), list[timetier.Rejected]()
    rows = [
        {"owner": owner, "timestamp": "2024-01-15", "value": f"{at}"} for at, owner in enumerate(["a", "a", "", "a"])
    ]
    with pytest.raises(Exception, match=r"no column 'id'.*repeats='all'"):
        ray.data.from_items(rows).write_datasink(timetier.TableSink(table))
    assert table.count("a") == 0
    for blocks in (1, 3):
        sink = timetier.TableSink(table, repeats="all", rejects=errors.append)
        ray.data.from_items(rows, override_num_blocks=blocks).write_datasink(sink)
    assert sorted(item.value for item in table.iterate("a")) == [b"0", b"1", b"3"]
    assert [error.record for error in errors] == [rows[2]] * 2
    copied = {"owner": "b", "timestamp": 1_700_000_000, "id": b"", "value": b""}  # as a bare number it is refused
    ray.data.from_items([copied]).write_datasink(timetier.TableSink(table))
    assert table.count("b") == 1


def test_the_program_of_the_readme_prints_what_its_comments_say(typed, tmp_path):
    code = examples(page=ROOT / "README.md")
    (tmp_path / "readme.py").write_text(code)
    promised = re.findall(r"print\(.*# (.*)", code)
    assert len(promised) == 2
    assert typed("python readme.py", tmp_path).splitlines() == promised


@pytest.mark.full
def test_under_uv_run_programs_and_commands_connect_and_upload_nothing(
    typed, ray_store, tmp_path, local_ray, ray_folder
):
    """Ray would make the current folder the job's code, and refuse one that does not have the `pyproject.toml`."""
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "app"\nversion = "1"\n')
    (tmp_path / "data").symlink_to(ray_folder)
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "app.py").write_text(
        "import timetier\n"
        f"with timetier.connect(namespace={NAMESPACE!r}) as store:\n"
        "    chats = store.table('uv-chats', values='text')\n"
        "    with chats.watch('team') as changes:\n"
        "        chats.append('team', 'hi')\n"
        "        print(next(changes).value, chats.timeline('team').items[0].value)\n"
    )
    # The project's own environment stays empty: uv finds the programs of this one.
    uv_run = f"TIMETIER_NAMESPACE={NAMESPACE} TIMETIER_DATA={tmp_path}/data UV_PROJECT_ENVIRONMENT={tmp_path}/.venv"
    uv_run += f" uv run --offline --no-cache --no-sync --python {sys.executable}"
    jobs = job_client(f"http://127.0.0.1:{local_ray.dashboard_port}")
    earlier = {job.job_id for job in jobs.list_jobs()}

    assert typed(f"{uv_run} {sys.executable} app.py", tmp_path / "src") == "hi hi\n"
    assert "uv-chats" in typed(f"{uv_run} timetier tables", tmp_path)

    ours = [job for job in jobs.list_jobs() if job.job_id not in earlier and job.submission_id is None]
    assert len(ours) >= 2 and not any({"working_dir", "py_executable"} & set(job.runtime_env or {}) for job in ours)
    # Ray's own servers connect too, as descendants of the `uv run` that has started a Ray.
    assert b"\0RAY_ENABLE_UV_RUN_RUNTIME_ENV=0\0" in b"\0" + Path(f"/proc/{local_ray.pid}/environ").read_bytes()


def test_the_figures_of_the_readme_are_the_measured_ones():
    measured = (ROOT / "docs" / "reference" / "performance.md").read_text().splitlines()
    rows = [re.findall(r" ([\d,.]+) (?=\|)", line) for line in (ROOT / "README.md").read_text().splitlines()]
    assert any(rows)
    for figures in rows:
        assert any(all(f"| {figure} " in line for figure in figures) for line in measured), figures


def test_the_curl_lines_of_the_readme_write_and_read(typed: Callable[[str, Path], str], tmp_path: Path) -> None:
    (lines,) = re.findall(r"```sh\n([^`]*\ncurl [^`]*)```", (ROOT / "README.md").read_text())
    output = typed(lines, tmp_path)
    written, end = json.JSONDecoder().raw_decode(output)
    newest = json.loads(output[end:])["items"][0]
    assert (newest["owner"], newest["value"], newest["timestamp"]) == ("alice", "good morning", written["timestamp"])


@pytest.mark.full
def test_a_typescript_client_is_generated_checked_and_run(typed: Callable[[str, Path], str], tmp_path: Path) -> None:
    made = shutil.ignore_patterns("node_modules", "dist", "api.d.ts")
    folder = shutil.copytree(ROOT / "examples" / "typescript", tmp_path / "example", ignore=made)
    assert '"resolved"' not in (folder / "package-lock.json").read_text(), "it would tie everybody to one registry"
    source = (folder / "feed.ts").read_text()
    # tsc fails unless this is an error, as it would not be if the generated types allowed anything.
    mistake = '// @ts-expect-error\nconst mistake: components["schemas"]["Item"]["timestamp"] = 1;\n'
    (folder / "feed.ts").write_text(source + mistake)
    output = typed("\n".join(re.findall(r"^//     (.*)", source, flags=re.MULTILINE)), folder)
    assert output.splitlines()[-4:] == [
        "a late answer: version_conflict",
        "alice: yes, please",
        "team/bob: coffee?",
        "alice: good morning",
    ]


@pytest.mark.full
def test_an_example_runs_by_itself(typed: Callable[[str, Path], str]) -> None:
    assert "assistant: step 5 is done" in typed("python examples/agent_history.py", ROOT)
