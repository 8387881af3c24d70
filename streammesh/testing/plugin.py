"""Pytest fixtures that give each test its own mesh and run agents until they are idle.

Installing streammesh registers this plugin. It also installs anyio, whose plugin runs async tests and fixtures. Mark
async tests with `@pytest.mark.anyio`, or set ``anyio_mode = "auto"`` in your pytest configuration.

    import pytest
    from streammesh import Agent, Mesh, Run, errors
    from streammesh.testing import MeshClock, working

    agent = Agent("mailer")
    outbox = []

    @agent.capability("send-mail", retries=2)
    async def send_mail(to: str) -> str:
        if to == "nobody":
            raise LookupError(to)
        outbox.append(to)
        return f"sent to {to}"

    @pytest.mark.anyio
    async def test_mail_is_sent_tomorrow(mesh: Mesh, run_until_idle) -> None:
        task = await mesh.enqueue("send-mail", {"to": "ada"}, delay=86_400)
        report = await run_until_idle(agent)  # does not wait a day for it
        assert (report.succeeded, report.fired) == (1, 1)
        assert await task.result(timeout=1) == "sent to ada"
        assert outbox == ["ada"]

    @pytest.mark.anyio
    async def test_nobody_gets_three_attempts(mesh: Mesh, run_until_idle, no_leaked_keys) -> None:
        task = await mesh.enqueue("send-mail", {"to": "nobody"})
        report = await run_until_idle(agent)  # skips the retry backoff too
        assert (report.attempts, report.dead) == (3, 1)
        with pytest.raises(errors.TaskDead, match="LookupError"):
            await task.result(timeout=1)

To test a month-long wait in milliseconds, move the clock. `mesh_clock.advance` steps through each due time and lets the
agents finish the resulting work. `mesh_clock.jump` moves the clock in one step, as if all agents had been offline.

    @agent.workflow("remind")
    async def remind(run: Run, to: str) -> str:
        await run.sleep(30 * 86_400)
        return await run.call("send-mail", {"to": to})

    @pytest.mark.anyio
    async def test_a_reminder_is_sent_after_a_month(mesh: Mesh, mesh_clock: MeshClock) -> None:
        async with working(mesh, agent):
            reminder = await mesh.start("remind", to="bob")
            await mesh_clock.advance(days=31)
            assert await reminder.result(timeout=1) == "sent to bob"

For Flask, Django and other synchronous code, `sync_mesh` provides a `streammesh.sync.Mesh`:

    def test_a_form_sends_a_mail(sync_mesh, sync_run_until_idle) -> None:
        task = sync_mesh.enqueue("send-mail", {"to": "eve"})  # or call the view that enqueues it
        assert sync_run_until_idle(agent).succeeded == 1
        assert task.result(timeout=1) == "sent to eve"

In the application under test, `Mesh.connect()` without arguments connects to the test's mesh. This includes a
module-level client, unless ``with`` or ``open()`` has already opened it. In a Django test that runs inside a
transaction, the handlers of `sync_run_until_idle` and `sync_working` see the test's rows.

The plugin provides these fixtures:

- ``mesh_url``: the value of ``--mesh-url``, or a separate in-memory server for each test.
- ``mesh`` and ``sync_mesh``: an open client in a unique namespace, whose keys are deleted after the test.
- ``agent``: an `Agent` without handlers.
- ``run_until_idle`` and ``sync_run_until_idle``: run agents until no work remains.
- ``mesh_clock``: a `MeshClock`. For a mesh that you created yourself, use ``MeshClock.take(mesh)``.
- ``no_leaked_keys``: fails a test that leaves unfinished tasks or permanent keys. Request it from an autouse fixture to
check every test.

Before you deploy a changed workflow, replay recorded journals with ``assert_replays(workflow, "press.jsonl")``. Pass a
file written by `streammesh run history ID --json`, or the records from ``await handle.history()``.

On Windows, the default in-memory server works too, and needs the ``memory`` extra. To test with Redis, run it in Docker
or WSL and pass ``--mesh-url``. Handlers with ``isolation="process"`` run in the test's process there.

If you use pytest-asyncio, set ``asyncio_mode = "auto"``. Its strict mode ignores async fixtures from other plugins.

These fixtures run agents inside the test process, so they cannot simulate a crash. To test one, kill an agent that runs
in a separate process.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    # Avoid importing the client in pytest sessions that never use these fixtures.
    from streammesh import Agent, Mesh
    from streammesh import sync as plain
    from streammesh.testing.clock import MeshClock
from streammesh.testing.leaks import _keys, leaked_keys
from streammesh.testing.until_idle import Report, run_until_idle


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("streammesh").addoption(
        "--mesh-url",
        metavar="URL",
        help="Redis URL for the `mesh` fixture, such as redis://localhost:6379 (default: in-memory, one per test)",
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect anyio's non-asyncio variants of tests that use `mesh`, because streammesh requires asyncio."""
    deselected = [item for item in items if _uses_fixture(item, "mesh") and _backend(item) != "asyncio"]
    if deselected:
        items[:] = [item for item in items if item not in deselected]
        config.hook.pytest_deselected(items=deselected)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Explain the fix when pytest-asyncio's strict mode would ignore this plugin's async fixtures."""
    if item.get_closest_marker("asyncio") is None or item.get_closest_marker("anyio") is not None:
        return
    if any(_uses_fixture(item, name) for name in ("mesh", "mesh_clock")) and _strict(item.config):
        pytest.fail(
            "the async `mesh` fixture does not work in pytest-asyncio's strict mode: "
            'set asyncio_mode = "auto" in your pytest configuration, '
            "or mark the test with @pytest.mark.anyio instead of @pytest.mark.asyncio",
            pytrace=False,
        )


def _strict(config: pytest.Config) -> bool:
    mode = config.getoption("asyncio_mode", default=None) or config.getini("asyncio_mode")
    return str(getattr(mode, "value", mode)) == "strict"


def _uses_fixture(item: pytest.Item, name: str) -> bool:
    """Return whether the test uses this plugin's fixture, and not a project fixture with the same name."""
    known = getattr(getattr(item, "_fixtureinfo", None), "name2fixturedefs", {}).get(name)
    return known is not None and getattr(known[-1].func, "__module__", "") == __name__


def _backend(item: pytest.Item) -> str:
    callspec = getattr(item, "callspec", None)
    backend = callspec.params.get("anyio_backend", "asyncio") if callspec else "asyncio"
    return str(backend[0] if isinstance(backend, tuple) else backend)


@pytest.fixture
def mesh_url(request: pytest.FixtureRequest) -> str:
    """Return the value of ``--mesh-url``, or the URL of a new in-memory server."""
    given: str | None = request.config.getoption("--mesh-url")
    return given or f"memory://{secrets.token_hex(5)}"


@pytest.fixture
async def mesh(mesh_url: str) -> AsyncIterator[Mesh]:
    """Provide an open client in a unique namespace. `Mesh.connect()` in your code connects to the same mesh."""
    from streammesh import Mesh

    with _isolated_environment(mesh_url):
        async with Mesh.connect() as mesh:
            mesh.testing_hooks.in_test = True
            yield mesh
            await _clear(mesh)


@contextmanager
def _isolated_environment(url: str) -> Iterator[None]:
    """Point the environment variables, and the clients that have read them, at a new namespace on ``url``."""
    from streammesh.client.default_clients import following_the_environment

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("STREAMMESH_REDIS_URL", url)
        patch.setenv("STREAMMESH_NAMESPACE", f"test-{secrets.token_hex(5)}")
        # Otherwise test runs would be archived in the application's real storage.
        patch.delenv("STREAMMESH_STORAGE_URL", raising=False)
        with following_the_environment():
            yield


@pytest.fixture
def agent() -> Agent:
    """Provide an `Agent` on which the test can declare handlers."""
    from streammesh import Agent

    return Agent("test", slots=8)


@pytest.fixture(name="run_until_idle")
def _run_until_idle(mesh: Mesh) -> Callable[..., Awaitable[Report]]:
    """Provide `run_until_idle` bound to the `mesh` fixture: ``report = await run_until_idle(agent)``."""
    return partial(run_until_idle, mesh)


@pytest.fixture
def sync_mesh(mesh_url: str) -> Iterator[plain.Mesh]:
    """Provide a synchronous client in a unique namespace. `Mesh.connect()` in your code connects to the same mesh."""
    from streammesh.sync import Mesh

    with _isolated_environment(mesh_url), Mesh.connect() as mesh:
        yield mesh
        mesh.wait(_clear)


async def _clear(mesh: Mesh) -> None:
    for key in await _keys(mesh):
        await mesh.store.command("DEL", key)


@pytest.fixture
def sync_run_until_idle(sync_mesh: plain.Mesh) -> Callable[..., Report]:
    """Provide `run_until_idle` bound to the `sync_mesh` fixture: ``report = sync_run_until_idle(agent)``."""

    def run(*agents: Agent, **options: Any) -> Report:
        return sync_mesh.wait(lambda mesh: run_until_idle(mesh, *agents, **options))

    return run


@pytest.fixture
async def mesh_clock(mesh: Mesh) -> MeshClock:
    """Provide a movable clock for the `mesh` fixture: ``await mesh_clock.advance(days=30)``."""
    from streammesh.testing.clock import MeshClock

    return await MeshClock.take(mesh)


@pytest.fixture
def no_leaked_keys(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that leaves unfinished tasks or permanent keys. Has no effect on tests that do not use `mesh`."""
    if "mesh" not in request.fixturenames:
        yield
        return
    mesh: Any = request.getfixturevalue("mesh")
    yield
    # The test's event loop is not running during this teardown, so use a separate synchronous client.
    from streammesh.sync import Mesh as SyncMesh

    with SyncMesh.connect(mesh.url, namespace=mesh.namespace, shards=mesh.keys.shards) as client:
        leaks = client.wait(leaked_keys)
    assert not leaks, "the test leaves behind: " + "; ".join(leaks)
