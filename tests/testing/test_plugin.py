"""The pytest plugin, used in a separate pytest session as a user would use it."""

from __future__ import annotations

import asyncio
import inspect
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from textwrap import dedent

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, sync
from streammesh.errors import ConfigError
from streammesh.runtime.task_control_exceptions import Reject, Retry
from streammesh.testing import plugin
from streammesh.testing.leaks import leaked_keys
from streammesh.testing.until_idle import Report, run_until_idle, sync_working
from tests.support.closed_port import CLOSED
from tests.support.programs import UNUSED_PLUGINS

ROOT = Path(__file__).parents[2]

CONFTEST = """
def pytest_addoption(parser, pluginmanager):
    if not pluginmanager.has_plugin("streammesh"):
        from streammesh import testing
        pluginmanager.register(testing, "streammesh")
"""


@pytest.fixture
def session(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    """An empty project whose tests see this checkout, as if it were installed."""
    monkeypatch.syspath_prepend(str(ROOT))
    monkeypatch.setenv("PYTEST_ADDOPTS", UNUSED_PLUGINS)
    pytester.makeconftest(CONFTEST)
    return pytester


def _example() -> str:
    """The code of the module's docstring: what is indented in it."""
    lines = inspect.cleandoc(plugin.__doc__ or "").splitlines()
    return dedent("\n".join(line for line in lines[lines.index("    import pytest") :] if not line[:1].strip()))


@pytest.mark.full
def test_example_in_the_plugin_docstring_passes(session: pytest.Pytester) -> None:
    session.makepyfile(_example())
    session.runpytest_inprocess("-p", "no:cacheprovider", "-q").assert_outcomes(passed=4)


def test_docstring_example_passes_on_a_real_server_and_leaves_no_keys(session: pytest.Pytester, url: str) -> None:
    session.makepyfile(_example())
    session.runpytest_inprocess("--mesh-url", url).assert_outcomes(passed=4)

    async def left() -> list[str]:
        async with Mesh.connect(url, namespace="any") as mesh:
            return [key for key in await mesh.store.command("KEYS", "*") if "{test-" in key]

    assert asyncio.run(left()) == []


def test_no_leaked_keys_fixture_reports_a_test_that_leaves_tasks_or_keys_in_redis(session: pytest.Pytester) -> None:
    session.makepyfile(
        """
        import pytest

        @pytest.fixture(autouse=True)
        def _clean(no_leaked_keys):
            pass

        def test_without_a_mesh():
            pass

        @pytest.mark.anyio
        async def test_clean(mesh):
            pass

        @pytest.mark.anyio
        async def test_leaves_a_task(mesh):
            await mesh.enqueue("greet", id="forgotten")

        @pytest.mark.anyio
        async def test_leaves_a_delayed_one(mesh):
            await mesh.enqueue("greet", delay=60)

        @pytest.mark.anyio
        async def test_leaves_a_key(mesh):
            await mesh.store.command("SET", mesh.keys.prefix() + "scratch", 1)
        """
    )
    outcome = session.runpytest_inprocess()
    outcome.assert_outcomes(passed=5, errors=3)
    outcome.stdout.fnmatch_lines_random(
        ["*task forgotten is queued, without a TTL*", "*due holds 1 unfinished entries*", "*scratch has no TTL*"]
    )


def test_plugin_needs_only_anyio(session: pytest.Pytester) -> None:
    """No other async plugin is asked for, and none is needed."""
    session.makepyfile(
        """
        import pytest

        @pytest.mark.anyio
        async def test_agent(mesh, agent, run_until_idle):
            @agent.capability("greet")
            def greet(name):
                return f"hello {name}"

            task = await mesh.enqueue("greet", name="ada")
            await run_until_idle(agent)
            assert await task.result(1) == "hello ada"
        """
    )
    session.runpytest_inprocess("-p", "no:asyncio", "-p", "no:pytest_asyncio").assert_outcomes(passed=1)


#: As pytest-asyncio says of itself, in the mode that it has unless told otherwise.
STRICT = (
    CONFTEST
    + """
    parser.addini("asyncio_mode", "mode", default="strict")
def pytest_configure(config):
    config.addinivalue_line("markers", "asyncio: a coroutine")
"""
)


@pytest.mark.costly
@pytest.mark.full
def test_mesh_connect_in_application_code_connects_to_the_mesh_fixture(
    session: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Nobody answers there: a task that went to the real mesh would fail the test.
    monkeypatch.setenv("STREAMMESH_REDIS_URL", f"redis://{CLOSED}")
    monkeypatch.setenv("EXPECTED_URL", f"redis://{CLOSED}")
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", session.path.as_uri())
    session.makepyfile(
        test_it="""
        import os
        import pytest
        from streammesh import Mesh, sync

        async def view():
            async with Mesh.connect() as mesh:
                return (await mesh.enqueue("mail", who="ada")).id

        @pytest.mark.anyio
        async def test_view(mesh):
            assert mesh.store.external is None
            assert (await mesh.task(await view()).record()).payload == {"who": "ada"}

        def test_plain_view(sync_mesh):
            with sync.Mesh.connect() as mesh:
                id = mesh.enqueue("mail", who="ada").id
            assert sync_mesh.task(id).record().payload == {"who": "ada"}

        def test_the_environment_is_as_it_was():
            assert os.environ["STREAMMESH_REDIS_URL"] == os.environ["EXPECTED_URL"]
            assert "STREAMMESH_NAMESPACE" not in os.environ
        """
    )
    session.runpytest_subprocess("-q").assert_outcomes(passed=3)


def test_mesh_fixture_fails_in_pytest_asyncio_strict_mode_and_suggests_auto_mode(session: pytest.Pytester) -> None:
    session.makeconftest(STRICT)
    session.makepyfile(test_it="import pytest\n@pytest.mark.asyncio\nasync def test_agent(mesh): ...")
    outcome = session.runpytest_inprocess("-p", "no:asyncio", "-p", "no:pytest_asyncio")
    outcome.assert_outcomes(errors=1)
    outcome.stdout.fnmatch_lines(["*set asyncio_mode = *auto*"])


def test_project_fixture_named_mesh_is_not_overridden(session: pytest.Pytester) -> None:
    session.makeconftest(STRICT)
    session.makepyfile(
        """
        import pytest

        @pytest.fixture
        def mesh():
            return "triangles"

        @pytest.mark.parametrize("anyio_backend", ["trio"])
        def test_triangles(mesh, anyio_backend):
            assert mesh == "triangles"

        @pytest.mark.asyncio
        def test_more(mesh):
            assert mesh == "triangles"
        """
    )
    session.runpytest_inprocess("-p", "no:asyncio", "-p", "no:pytest_asyncio").assert_outcomes(passed=2)


def test_unused_plugin_does_not_import_heavy_modules() -> None:
    program = "import sys, streammesh.testing.plugin; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert not {"redis", "tenacity", "streammesh.client.mesh"} & set(loaded)


# -- run_until_idle


async def test_run_until_idle_report_counts_attempts_and_tasks_in_each_final_state(mesh: Mesh) -> None:
    agent = Agent("all-sorts", slots=4)

    @agent.capability("work", retries=1)
    async def work(how: str, ctx: TaskContext) -> str:
        if how == "reject":
            raise Reject("no")
        if how == "retry" and ctx.attempt == 1:
            raise Retry(3600)
        if how == "break":
            raise RuntimeError
        return how

    await mesh.enqueue_many("work", [{"how": how} for how in ("reject", "retry", "break", "fine")])
    await mesh.enqueue("work", how="expire", deadline=0.0)
    await (await mesh.enqueue("work", how="cancel")).cancel()
    report = await run_until_idle(mesh, agent)
    # Two come again; the deadline of one may fire before an agent meets that task.
    assert report.fired in (2, 3)
    assert replace(report, fired=2) == Report(
        attempts=6, fired=2, succeeded=2, failed=1, dead=1, cancelled=1, expired=1
    )


async def test_run_until_idle_runs_delayed_work_before_advancing_time_to_its_deadline(mesh: Mesh) -> None:
    agent = Agent("library")

    @agent.capability("remind")
    async def remind() -> str:
        return "told"

    @agent.workflow("later")
    async def later(run: Run) -> str:
        await run.sleep(60)
        return str(await run.call("remind"))

    task = await mesh.enqueue("remind", delay=60, deadline=3600)
    run = await mesh.start("later", deadline=3600)
    await run_until_idle(mesh, agent)
    assert (await task.result(), await run.result(30)) == ("told", "told")


async def test_run_until_idle_runs_agents_that_call_each_other(mesh: Mesh) -> None:
    front, back = Agent("front"), Agent("back")

    @front.capability("ask")
    async def ask(ctx: TaskContext) -> int:
        return int(await ctx.mesh.call("answer", {"n": 1}, timeout=30)) + 1

    @back.capability("answer")
    async def answer(n: int) -> int:
        return n + 1

    task = await mesh.enqueue("ask")
    report = await run_until_idle(mesh, front, back)
    assert (await task.result(30), report.succeeded) == (3, 2)


async def test_run_until_idle_timeout_names_the_remaining_work(mesh: Mesh) -> None:
    agent = Agent("sisyphus")

    @agent.capability("roll")
    async def roll() -> None:
        raise Retry(60)

    await mesh.enqueue("roll")
    with pytest.raises(TimeoutError, match=r"not idle after 0\.3 s: .+; check for a handler"):
        await run_until_idle(mesh, agent, timeout=0.3)


async def test_run_until_idle_raises_agent_startup_errors(mesh: Mesh) -> None:
    with pytest.raises(ConfigError, match="no handler"):
        await run_until_idle(mesh, Agent("idle"))


async def test_run_until_idle_skips_paused_work(mesh: Mesh) -> None:
    agent = Agent("patient")
    agent.capability("rest")(lambda: None)
    await mesh.pause("rest")
    await mesh.enqueue("rest", id="later")
    assert (await run_until_idle(mesh, agent)).succeeded == 0
    assert await leaked_keys(mesh) == [
        "task later is queued, without a TTL",
        f"{mesh.keys.tasks('rest')} holds 1 unfinished entries",
    ]
    await mesh.resume("rest")
    assert (await run_until_idle(mesh, agent)).succeeded == 1
    assert await leaked_keys(mesh) == []


async def test_leak_check_reports_an_agent_inbox_without_a_ttl_unless_the_agent_is_marked_dead(mesh: Mesh) -> None:
    inbox = mesh.keys.inbox("ann.1")
    await mesh.store.command("XADD", inbox, "*", "payload", "{}")
    assert await leaked_keys(mesh) == [f"{inbox} has no TTL"]
    await mesh.store.command("ZADD", f"{mesh.keys.prefix()}vanished", 10**13, "ann.1")
    await mesh.store.command("PEXPIRE", f"{mesh.keys.prefix()}vanished", 60_000)
    assert await leaked_keys(mesh) == []


async def test_runs_can_be_listed_on_the_in_memory_server(mesh: Mesh) -> None:
    run = await mesh.start("nobody-has-it")
    assert [one.id for one in await mesh.runs()] == [run.id]
    assert [one.id for one in await mesh.runs(workflow="other")] == []


def _mailer() -> Agent:
    agent = Agent("mailer")

    @agent.capability("mail")
    def mail(to: str) -> str:
        return f"sent to {to}"

    return agent


def test_sync_code_can_be_tested_with_a_running_agent(sync_mesh: sync.Mesh) -> None:
    """As Flask and Django call their applications."""

    def application(
        environ: dict[str, str], start_response: Callable[[str, list[tuple[str, str]]], object]
    ) -> list[bytes]:
        start_response("200 OK", [])
        return [sync_mesh.call("mail", {"to": environ["QUERY_STRING"]}, timeout=10).encode()]

    with sync_working(sync_mesh, _mailer()):
        assert application({"QUERY_STRING": "ada"}, lambda *_: None) == [b"sent to ada"]
    assert sync_mesh.agents() == []
