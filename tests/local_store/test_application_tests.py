"""An application's tests never reach its real store, whether they have `timetier_store` or not.

Each test here runs pytest on a small application. Its real store is a local one with kept data.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest
import timetier
from support.waiting import TIMEOUT_S

pytestmark = pytest.mark.long

APP = """
    import dataclasses, timetier

    @dataclasses.dataclass
    class Like:
        count: int

    store = timetier.connect()
    posts = store.table("posts", values="text")
    likes = store.table("likes", values=Like)

    def erase():
        posts.delete_timeline("ann")
"""
CONFTEST = """
    import pytest
    import app

    pytest_plugins = ["timetier.testing"]

    @pytest.fixture
    def timetier_config():
        return {"buckets": 64}
"""
ERASING_TEST = """
    import app

    def test_erasure(timetier_store):
        app.erase()
        app.posts.append("ann", "test")
        assert timetier_store.table("posts").count("ann") == 1
"""


class Project:
    """An application's folder. `variables`: the environment of its programs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "PYTEST_"))}
        self.variables |= {"TIMETIER_DATA": str(folder / "real"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        self.write(app=APP, conftest=CONFTEST)

    def write(self, **modules: str) -> None:
        for name, text in modules.items():
            (self.folder / f"{name}.py").write_text(textwrap.dedent(text))

    def python(self, *arguments: str) -> str:
        command = [sys.executable, *arguments]
        done = subprocess.run(
            command, cwd=self.folder, env=self.variables, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        return done.stdout + done.stderr

    def check(self, tests: str, *options: str) -> None:
        """Assert that all these tests pass."""
        self.write(test_app=tests)
        output = self.python("-m", "pytest", "-q", "-W", "error", *options)
        passed = rf"^{tests.count('def test_')} passed(, \d+ warnings?)? in "
        assert re.search(passed, output, re.MULTILINE), output


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


@pytest.fixture
def real_store(project: Project) -> Iterator[None]:
    """Runs it, and asserts afterwards that its one post was not touched."""
    with timetier.local(project.folder / "real", config={"buckets": 128}) as store:
        posts = store.table("posts", values="text")
        posts.append("ann", "real")
        before = posts.timeline("ann")
        yield
        assert posts.timeline("ann") == before


def test_handles_from_import_reach_each_tests_store_and_none_in_other_tests(project: Project, real_store: None) -> None:
    project.check("""
        import concurrent.futures, os, pytest, timetier
        import app
        from app import Like, likes, posts, store

        append = posts.asynchronous.append

        def test_before():
            with pytest.raises(timetier.InvalidRequest, match="the fixture timetier_store"):
                app.erase()
            store.close()

        def test_first(timetier_store):
            timetier_store.set_policy("likes", timestamp_unit="ms")
            with concurrent.futures.ThreadPoolExecutor() as pool:
                pool.submit(app.erase).result()
            likes.append("ann", Like(1))
            store.run(append("ann", "test"))
            assert likes.policy.per_second == 1_000
            assert [item.value for item in posts.iterate("ann")] == ["test"]
            assert timetier_store.table("likes", values=Like).timeline("ann").items[0].value == Like(1)
            with timetier.connect(namespace="shop") as other:
                assert other.table("likes").count("ann") == 1
            store.close()  # as a shutdown hook does
            with pytest.raises(timetier.InvalidRequest, match="closed"):
                app.erase()

        def test_second(timetier_store):
            assert (likes.count("ann"), likes.policy.per_second) == (0, 1_000_000)
            with posts.watch("ann") as changes:
                posts.append("ann", "test")
                assert next(changes).value == "test"

        def test_after():
            with pytest.raises(timetier.InvalidRequest, match="the fixture timetier_store"):
                app.erase()
            assert os.environ["TIMETIER_DATA"].endswith("real")
    """)


def test_fixtures_of_any_scope_and_order_and_exit_hooks_do_not_reach_the_real_store(
    project: Project, real_store: None
) -> None:
    project.check("""
        import atexit, contextlib, pytest, timetier
        import app

        @atexit.register
        def flush():
            with contextlib.suppress(timetier.TimeTierError):
                app.erase()

        def clean():
            app.erase()
            yield
            app.erase()

        for_all = pytest.fixture(clean, scope="session", autouse=True, name="for_all")
        for_each = pytest.fixture(clean, autouse=True, name="for_each")
        named = pytest.fixture(clean, name="named")

        def test_it(named, timetier_store):
            assert timetier_store.table("posts").timeline("ann").version == app.posts.timeline("ann").version
    """)


@pytest.mark.full
def test_fixtures_that_end_after_ctrl_c_still_have_the_tests_store(project: Project, real_store: None) -> None:
    project.write(
        test_app="""
        import pytest
        import app

        @pytest.fixture
        def clean():
            yield
            app.erase()
            print("cleaned")

        def test_it(clean, timetier_store):
            raise KeyboardInterrupt
        """
    )
    assert "cleaned" in project.python("-m", "pytest", "-q", "-s")


@pytest.mark.full
def test_what_a_test_leaves_does_not_cross_over(project: Project, real_store: None) -> None:
    project.check("""
        import pytest, timetier
        import app

        left = []

        def test_with(timetier_store):
            left.append(timetier.connect().table("posts"))
            left.append(app.posts.watch("ann"))

        def test_without():
            with pytest.raises(timetier.InvalidRequest, match="the fixture timetier_store"):
                left[0].delete_timeline("ann")
            assert list(left[1]) == []
    """)


def test_an_asynchronous_store_from_import_follows_the_tests(project: Project, real_store: None) -> None:
    project.check("""
        import asyncio, pytest, timetier
        from app import Like

        run = asyncio.new_event_loop().run_until_complete
        store = run(timetier.connect_async())
        posts = store.table("posts", values="text")
        likes = store.table("likes", values=Like)
        erase = posts.delete_timeline

        async def values(table):
            return [item.value async for item in table.iterate("ann")]

        def test_before():
            assert isinstance(store, timetier.AsyncStore)
            with pytest.raises(timetier.InvalidRequest, match="the fixture timetier_store"):
                run(erase("ann"))

        def test_first(timetier_store):
            async def main():
                async with likes.watch("ann") as changes:
                    await asyncio.gather(erase("ann"), likes.append("ann", Like(1)))
                    assert (await anext(changes)).value == Like(1)
                await store.close()
                with pytest.raises(timetier.InvalidRequest, match="closed"):
                    await erase("ann")

            run(main())
            assert timetier_store.table("likes").count("ann") == 1

        def test_second(timetier_store):
            assert posts.policy.per_second == 1_000_000
            assert run(store.tables()) == []

        def test_from_another_thread(timetier_store):
            assert run(asyncio.to_thread(lambda: posts.policy.per_second)) == 1_000_000
            assert run(values(posts)) == []

        def test_after():
            with pytest.raises(timetier.InvalidRequest, match="the fixture timetier_store"):
                run(values(posts))
            run(store.close())
            run.__self__.close()
    """)


@pytest.mark.full
def test_child_processes_reach_the_tests_store_whatever_the_environment_names(project: Project) -> None:
    with timetier.local(config={"buckets": 64}) as real:
        url, token = real.gateway()
        nowhere = f"127.0.0.1:{url.rpartition(':')[2]}"  # no Ray, so a search for one would fail
        project.variables |= {"RAY_ADDRESS": nowhere, "TIMETIER_URL": url, "TIMETIER_TOKEN": token}
        project.check(
            """
            import multiprocessing, os, subprocess, sys, pytest, timetier
            import app

            @pytest.fixture(scope="module")
            def namespace():
                with pytest.MonkeyPatch.context() as patch:
                    patch.setenv("TIMETIER_NAMESPACE", "shop")
                    yield

            def test_with(timetier_store, namespace):
                assert "TIMETIER_NAMESPACE" not in os.environ
                app.posts.append("ann", "parent")
                child = multiprocessing.get_context("fork").Process(target=app.posts.append, args=("ann", "forked"))
                child.start()
                child.join()
                subprocess.run([sys.executable, "-c", "import app; app.posts.append('ann', 'started')"], check=True)
                with timetier.connect(os.getenv("TIMETIER_URL"), token=os.getenv("TIMETIER_TOKEN")) as store:
                    assert store.table("posts").count("ann") == 3

            def test_without():
                assert os.environ["TIMETIER_NAMESPACE"] == "shop"
                assert {"RAY_ADDRESS", "TIMETIER_URL", "TIMETIER_TOKEN"} <= os.environ.keys()
            """,
            "-Wignore::DeprecationWarning",  # of a fork with threads
        )
        assert real.tables() == []


def test_a_test_without_the_fixture_reaches_no_store_unless_it_names_one(project: Project, real_store: None) -> None:
    project.check("""
        import asyncio, atexit, concurrent.futures, contextlib, os, subprocess, sys, pytest, timetier
        import app

        def refused(call):
            with pytest.raises(timetier.InvalidRequest, match="the fixture timetier_store"):
                call()

        refused(app.erase)

        @atexit.register
        def flush():
            with contextlib.suppress(timetier.TimeTierError):
                app.erase()

        def erase_in_a_program(**variables):
            command = [sys.executable, "-c", "import app; app.erase()"]
            return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True).stderr

        def test_without():
            refused(timetier.connect)
            refused(lambda: timetier.connect(namespace="shop"))
            refused(lambda: asyncio.run(timetier.connect_async()))
            with concurrent.futures.ThreadPoolExecutor() as pool:
                pool.submit(refused, app.erase).result()
            assert "the fixture timetier_store" in erase_in_a_program()

        def test_with(timetier_store):
            app.erase()

        def test_with_a_store_of_its_own():
            with timetier.local(config={"buckets": 64}) as own:
                own.table("posts").append("ann", b"test")
                assert erase_in_a_program(TIMETIER_DATA=str(own.folder)) == ""
                with timetier.connect(own.gateway().url, token=own.gateway().token) as named:
                    assert named.table("posts").count("ann") == 0
    """)


def test_collection_needs_no_store(project: Project) -> None:
    project.check("""
        import app

        def test_with(timetier_store):
            app.erase()
    """)


@pytest.mark.full
def test_each_worker_of_xdist_redirects_its_stores(project: Project, real_store: None) -> None:
    project.check(ERASING_TEST, "-p", "xdist", "-n", "1")


def test_the_configuration_of_pytest_can_give_all_tests_a_store(project: Project, real_store: None) -> None:
    project.check("import app\ndef test_it(): app.erase()", "-o", "usefixtures=timetier_store")


@pytest.mark.full
def test_a_store_that_another_plugin_has_opened_first_is_redirected(project: Project, real_store: None) -> None:
    project.check(ERASING_TEST, "-p", "app")


def test_the_fixture_redirects_also_if_it_is_only_imported(project: Project, real_store: None) -> None:
    project.write(conftest="from timetier.testing import timetier_config, timetier_store")
    project.check(ERASING_TEST)


def test_the_fixture_refuses_to_run_beside_a_store_from_before_pytest(project: Project, real_store: None) -> None:
    project.write(test_app=ERASING_TEST)
    output = project.python("-c", "import app, pytest; pytest.main(['-q'])")
    assert "was opened before pytest had loaded" in output
    assert "1 error" in output


def test_without_the_plugin_a_connection_fails_at_import(project: Project) -> None:
    project.write(conftest="import app", test_app="def test_it(): pass")
    assert "no local cluster is running" in project.python("-m", "pytest", "-q")


@pytest.mark.full
def test_a_checkpointer_from_import_knows_nothing_of_the_test_before(project: Project) -> None:
    project.check("""
        import os, pytest
        import app
        from langgraph.checkpoint.base import empty_checkpoint
        from timetier.integrations.langgraph import TimeTierSaver

        saver = TimeTierSaver(app.store.table("threads"))
        thread = {"configurable": {"thread_id": "a", "checkpoint_ns": ""}}
        values = {"text": os.urandom(20_000).hex()}  # long enough to be stored in shared pieces

        def save_and_load(store):
            saver.put(thread, empty_checkpoint() | {"channel_values": values}, {}, {})
            saved = TimeTierSaver(store.table("threads")).list(thread)
            assert [one.checkpoint["channel_values"] for one in saved] == [values]

        def test_first(timetier_store):
            save_and_load(timetier_store)

        def test_second(timetier_store):
            timetier_store.set_policy("threads", timestamp_unit="ms")
            save_and_load(timetier_store)
    """)


@pytest.mark.full
@pytest.mark.own_ray
def test_a_temporary_cluster_serves_the_tests_without_the_fixture(project: Project) -> None:
    project.check(
        """
        import pytest, timetier
        import app
        from timetier.actors.temporary import temporary_cluster

        @pytest.fixture(scope="session")
        def cluster():
            with temporary_cluster() as store:
                with timetier.connect() as found:
                    found.table("posts").append("ann", b"in the cluster")
                yield store

        def test_with_both(cluster, timetier_store):
            app.erase()
            assert (cluster.table("posts").count("ann"), app.posts.count("ann")) == (1, 0)

        def test_without(cluster):
            assert app.posts.count("ann") == 1

        def test_with(timetier_store):
            app.erase()
            with timetier.connect() as found:
                assert found.table("posts").count("ann") == 0

        def test_a_task_finds_it(cluster):
            import ray

            count = ray.remote(lambda: timetier.connect().table("posts").count("ann"))
            assert ray.get(count.remote()) == 1

        def test_without_again(cluster):
            assert app.posts.count("ann") == 1
        """,
        "-Wdefault",
        "--disable-warnings",  # Ray's
    )
