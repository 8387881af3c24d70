"""A parked workflow does not change process-wide settings. Log handlers are exempt from workflow restrictions."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import os
import queue
import sys
import threading
import warnings
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunFailed
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def surroundings() -> list[Any]:
    return [type(sys.stdout).__name__, type(sys.stderr).__name__, warnings.filters[0][0], warnings.showwarning.__name__]


async def test_stdout_and_warning_redirection_in_a_parked_run_does_not_affect_other_handlers(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("library")

    @agent.workflow("quiet")
    async def quiet(run: Run) -> str:
        said = io.StringIO()

        async def inside() -> None:
            with contextlib.redirect_stdout(io.StringIO()):
                await run.signal("go on")

        with warnings.catch_warnings(record=True), contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
            warnings.simplefilter("always")
            sys.stdout.write("one ")
            # It is parked, and replayed.
            await inside()
            sys.stderr.write("two")
        return said.getvalue()

    @agent.capability("neighbour")
    async def neighbour() -> list[Any]:
        return surroundings()

    await serve(agent)
    before = await mesh.call("neighbour", timeout=10)
    assert "StringIO" not in before
    run = await mesh.start("quiet")
    await reaches(run, "parked")
    assert await mesh.call("neighbour", timeout=10) == before
    await run.signal("go on")
    assert await run.result(10) == "one two"
    assert await mesh.call("neighbour", timeout=10) == before


async def test_changing_the_working_directory_fails_the_run(mesh: Mesh, serve: Serve) -> None:
    agent, here = Agent("library"), os.getcwd()

    @agent.workflow("moves")
    async def moves(run: Run) -> None:
        with contextlib.chdir("/"):
            await run.signal("never")

    await serve(agent)
    with pytest.raises(RunFailed, match="cannot change the working directory"):
        await (await mesh.start("moves")).result(10)
    assert os.getcwd() == here


class Lazy(logging.Handler):
    """Starts its thread with the first line, as handlers do that send lines somewhere."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: queue.Queue[str] | None = None
        self.sent = queue.Queue[str]()

    def emit(self, record: logging.LogRecord) -> None:
        if self.waiting is None:
            self.waiting = queue.Queue()
            threading.Thread(target=self._send, daemon=True).start()
        self.waiting.put(record.getMessage())

    def _send(self) -> None:
        assert self.waiting is not None
        self.sent.put(self.waiting.get())


async def test_workflow_can_log_through_a_handler_that_uses_forbidden_operations(mesh: Mesh, serve: Serve) -> None:
    agent, log, handler = Agent("library"), logging.getLogger("tests.lazy"), Lazy()
    log.addHandler(handler)

    @agent.workflow("logs")
    async def logs(run: Run) -> str:
        log.warning("a book is late")
        return "told"

    await serve(agent)
    try:
        assert await (await mesh.start("logs")).result(10) == "told"
        assert handler.sent.get(timeout=10) == "a book is late"
    finally:
        log.removeHandler(handler)


async def test_runs_that_share_an_asyncio_semaphore_fail_or_get_stuck_instead_of_hanging(
    mesh: Mesh, serve: Serve
) -> None:
    """Each parked run would keep its place, and the last ones would wait for ever."""
    agent, limit = Agent("limits"), asyncio.Semaphore(3)

    @agent.workflow("limited")
    async def limited(run: Run) -> None:
        async with limit:
            await run.signal("go")

    await serve(agent)
    first = await mesh.start("limited")
    await reaches(first, "parked")
    await first.signal("go")
    await reaches(first, "stuck")
    assert "bound to a different event loop" in (await first.head()).fields["error"]
    await first.terminate()
    for run in (await mesh.start("limited"), await mesh.start("limited"), await mesh.start("limited")):
        with pytest.raises(RunFailed, match="bound to a different event loop"):
            await run.result(10)


async def test_agent_starts_with_proxies_and_unhashable_objects_in_the_workflow_module(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Proxy:
        """As Flask's `request` outside of a request, or Django's settings before they are configured."""

        def __getattribute__(self, name: str) -> None:
            raise RuntimeError("working outside of a request")

    unhashable = type("Meta", (type,), {"__hash__": None})("Unhashable", (), {})
    agent = Agent("proxies")

    @agent.workflow("nothing")
    async def nothing(run: Run) -> None: ...

    with monkeypatch.context() as patch:
        for name, value in {"proxy": Proxy(), "unhashable": unhashable}.items():
            patch.setitem(globals(), name, value)
        await serve(agent)
    await (await mesh.start("nothing")).result(10)


async def test_module_imported_by_a_workflow_is_exempt_from_io_restrictions(
    mesh: Mesh, serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """urllib3 asks for a socket to know whether there is IPv6, and keeps the answer for all tasks."""
    (tmp_path / "probing.py").write_text("import socket\ndef probe(): socket.socket().close()\nprobe()")
    monkeypatch.syspath_prepend(tmp_path)
    agent = Agent("lazy")

    @agent.workflow("imports")
    async def imports(run: Run) -> None:
        module = import_module("probing")
        del sys.modules["probing"]
        with pytest.raises(RuntimeError, match="a workflow cannot open a connection"):
            module.probe()

    await serve(agent)
    await (await mesh.start("imports")).result(10)
