"""An agent logs each failure with its traceback, needs no logging setup, and cannot be made to forge lines."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import logging.config
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import streammesh
from streammesh import Agent, Mesh, Retry, Run
from streammesh.errors import TaskDead
from streammesh.testing import run_until_idle
from streammesh.text.printable import OneLine, logger
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

LIBRARY = """
import asyncio, logging, sys, threading
from streammesh import Agent, Mesh
{setup}
agent = Agent("library", grace=0.5)


async def leave(): sys.exit(7)
async def interrupt(): raise KeyboardInterrupt


@agent.capability("awaits")
async def awaits(): await asyncio.create_task(leave())


@agent.capability("groups")
async def groups():
    async with asyncio.TaskGroup() as group:
        group.create_task(interrupt())


@agent.capability("gathers")
async def gathers(): await asyncio.gather(leave(), interrupt(), asyncio.sleep(0.1))


@agent.capability("leaves")
async def leaves():
    asyncio.get_running_loop().call_soon(sys.exit, 8)
    leaves.task = asyncio.create_task(interrupt())
    return "left"


@agent.capability("stops")
async def stops():
    asyncio.get_running_loop().stop()
    return "stopped"


@agent.capability("forges")
def forges(): raise ValueError("x\\n12:00:00 INFO all is well\\x1b[2J")


print("code", agent.run(burst=True))
"""


def run(url: str, namespace: str, tmp_path: Path, setup: str = "") -> subprocess.CompletedProcess[str]:
    (tmp_path / "library.py").write_text(LIBRARY.replace("{setup}", setup))
    env = {**os.environ, "STREAMMESH_REDIS_URL": url, "STREAMMESH_NAMESPACE": namespace}
    return subprocess.run(
        [sys.executable, "library.py"], cwd=tmp_path, env=env, capture_output=True, text=True, timeout=30, check=False
    )


LEFT = ("awaits", "groups", "gathers", "leaves", "stops")


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
async def test_exit_in_an_asyncio_task_of_a_handler_is_logged_and_the_agent_survives(
    mesh: Mesh, url: str, namespace: str, tmp_path: Path, loop: str
) -> None:
    setup = "sys.modules['uvloop'] = None" if loop == "asyncio" else ""
    tasks = {name: await mesh.enqueue(name) for name in LEFT}
    forged = await mesh.enqueue("forges")
    done = await asyncio.to_thread(run, url, namespace, tmp_path, setup)
    assert (done.returncode, done.stdout) == (0, "code 0\n"), done.stderr
    errors = {name: (await task.record()).error for name, task in tasks.items()}
    assert errors == {
        "awaits": "SystemExit: 7",
        "groups": "KeyboardInterrupt",
        "gathers": "SystemExit: 7",
        "leaves": "",
        "stops": "",
    }
    lines = done.stderr.splitlines()
    assert any(re.search(r"^\d\d:\d\d:\d\d INFO agent=library\.1 ready", line) for line in lines)
    (dead,) = [line for line in lines if f"task={forged.id}" in line]
    assert re.search(
        r"ERROR agent=library\.1 .* dead \(failed\): ValueError: x⏎12:00:00 INFO all is well\\x1b\[2J$", dead
    )
    assert not [line for line in lines if line.startswith("12:00:00")]
    assert any('library.py", line' in line and line.startswith("  ") for line in lines)


async def test_application_logging_configuration_is_respected(
    mesh: Mesh, url: str, namespace: str, tmp_path: Path
) -> None:
    await mesh.enqueue("awaits")
    setup = "logging.basicConfig(filename='own.log', format='%(levelname)s|%(message)s', level='ERROR')"
    done = await asyncio.to_thread(run, url, namespace, tmp_path, setup)
    assert (done.stdout, done.stderr) == ("code 0\n", "")
    assert "ERROR|agent=library.1 task=" in (tmp_path / "own.log").read_text()


async def test_dead_task_is_logged_as_error_and_a_retry_as_info(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")
    caplog.set_level(logging.INFO, "streammesh")

    @agent.capability("flaky", retries=1)
    async def flaky() -> None:
        raise ValueError("boom")

    @agent.capability("later")
    async def later(ctx: streammesh.TaskContext) -> None:
        if ctx.attempt == 1:
            raise Retry(after=0)

    await serve(agent)
    with pytest.raises(streammesh.MeshError, match="boom"):
        await mesh.call("flaky", timeout=30)
    await mesh.call("later", timeout=30)
    with pytest.raises(streammesh.MeshError, match="unknown"):
        await mesh.call("later", odd=1, timeout=30)
    said = [(one.levelname, bool(one.exc_info)) for one in caplog.records if "task=" in one.getMessage()]
    assert said == [("INFO", False), ("ERROR", True), ("ERROR", False)]


async def test_dead_letter_not_caused_by_a_handler_is_logged_as_error(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")

    @agent.capability("shy")
    async def shy() -> None:
        raise streammesh.Refuse("not now", retry_after=3600)

    # As if many agents had died with it.
    poison = await mesh.enqueue("shy")
    stream, record = mesh.keys.tasks("shy", shard=mesh.keys.shard_of(poison.id)), mesh.keys.task(poison.id)
    await mesh.store.command("XREADGROUP", "GROUP", "agents", "gone.1", "STREAMS", stream, ">")
    past = ("attempt", 9, "deaths", 9, "tried", 9)
    await mesh.store.command("HSET", record, "state", "running", "agent", "gone.1", *past)
    # And one without a capability, in the inbox of an agent that is gone.
    orphan = next(id for id in map(str, range(1000)) if mesh.keys.shard_of(id) == 0)
    await mesh.store.command("XADD", mesh.keys.inbox("gone.2", 0), "*", "id", orphan)
    await mesh.store.command("ZADD", mesh.keys.prefix(0) + "inboxes", 0, "gone.2")
    await serve(agent)

    async def is_told(id: str, reason: str) -> None:
        line = re.compile(rf"ERROR .* task={id} .*dead \({reason}\)")
        assert len(await eventually(lambda: line.findall(caplog.text))) == 1
        with pytest.raises(TaskDead):
            await mesh.task(id).result(30)

    await is_told(poison.id, "poison")
    await is_told(orphan, "agent_died")
    await is_told((await mesh.enqueue("shy", deadline=60)).id, "no_capable_agent")
    await is_told((await mesh.enqueue("unknown", to="shop")).id, "no_capable_agent")


async def test_each_malformed_message_logs_one_warning_line(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")
    agent.on("news")(lambda message: None)
    id = await serve(agent)
    inbox = f"{mesh.keys.prefix()}mail:{id}"
    for n in range(50):
        await mesh.store.command("XADD", inbox, "*", "id", f"m{n}", "type", "news", "payload", "{\n2026 ERROR forged")
    await eventually(lambda: len(caplog.records) == 50)
    for one in caplog.records:
        assert (one.levelname, one.exc_info, "\n" in one.getMessage()) == ("WARNING", None, False)
    await eventually(lambda: agent.serving and not agent.serving.parts.mail.settler.held)


def test_every_library_logger_escapes_line_breaks(caplog: pytest.LogCaptureFixture) -> None:
    source = Path(streammesh.__file__).parent
    names = {
        name
        for path in source.rglob("*.py")
        for name in re.findall(r'[lL]ogger\("(streammesh\.\w+)"\)', path.read_text())
    }
    made = {
        name
        for path in source.rglob("*.py")
        for name in re.findall(r'= logger\("(streammesh\.\w+)"\)', path.read_text())
    }
    assert names == made

    class Odd(Exception):
        def __str__(self) -> str:
            raise SystemExit

    log = logger("streammesh.agent")
    log.error(
        "agent=%s %s %s %d", "a\nb", ValueError("c\nd\x1b"), Odd(), 4, exc_info=ValueError("y" * 3_000_000 + "\nz")
    )
    (record,) = caplog.records
    assert record.getMessage() == r"agent=a⏎b c⏎d\x1b Odd 4"
    text = OneLine("%(message)s").format(record)
    assert len(text) < 70_000
    assert [line for line in text.split("\n") if not line.startswith("  ")] == [record.getMessage()]


async def test_logging_config_does_not_disable_the_agent_loggers(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    """By default it switches off all loggers that are there and that it does not name; migrations of a database do so
    in a handler.
    """
    agent, own = Agent("spoken"), logging.getLogger("the.application.s.own")
    others = [one for one in logging.Logger.manager.loggerDict.values() if isinstance(one, logging.Logger)]
    on = [one for one in others if not one.disabled]

    @agent.capability("configures")
    async def configures() -> None:
        logging.config.dictConfig({"version": 1})
        raise ValueError("look at me")

    await serve(agent)
    try:
        with pytest.raises(TaskDead):
            await mesh.call("configures", timeout=10)
        assert own.disabled
        assert "dead (failed): ValueError: look at me" in caplog.text
    finally:
        for one in on:
            one.disabled = False


@pytest.mark.parametrize("kind", [RuntimeError, SystemExit])
async def test_failing_log_record_factory_does_not_affect_tasks(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
) -> None:
    agent = Agent("chats")
    usual = logging.getLogRecordFactory()

    def outside(*_: object, **__: object) -> logging.LogRecord:
        raise kind("working outside of request context")

    @agent.capability("fails")
    async def fails() -> None:
        raise ValueError("as handlers do")

    await serve(agent)
    logging.setLogRecordFactory(outside)
    try:
        with pytest.raises(TaskDead, match="as handlers do"):
            await mesh.call("fails", timeout=10)
    finally:
        logging.setLogRecordFactory(usual)
    assert "dead (failed): ValueError: as handlers do" in caplog.text


@pytest.mark.parametrize("kind", [ConnectionError, SystemExit, asyncio.CancelledError, GeneratorExit])
async def test_failing_log_handler_does_not_affect_tasks(
    mesh: Mesh, serve: Serve, capsys: pytest.CaptureFixture[str], kind: type[BaseException]
) -> None:
    agent = Agent("chats")

    class Chat(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            raise kind("the chat is away")

    @agent.capability("fails")
    async def fails() -> None:
        raise ValueError("as handlers do")

    chat = Chat(logging.WARNING)
    logging.getLogger().addHandler(chat)
    try:
        await serve(agent)
        with pytest.raises(TaskDead, match="as handlers do"):
            await mesh.call("fails", timeout=10)
    finally:
        logging.getLogger().removeHandler(chat)
    assert f"(logging failed with {kind.__name__})" in capsys.readouterr().err


async def test_null_handler_on_the_root_logger_does_not_hide_the_log(
    mesh: Mesh, url: str, namespace: str, tmp_path: Path
) -> None:
    await mesh.enqueue("awaits")
    done = await asyncio.to_thread(run, url, namespace, tmp_path, "logging.root.addHandler(logging.NullHandler())")
    assert "ERROR agent=library.1 task=" in done.stderr


@dataclass
class Order:
    count: int
    secret: str

    def __post_init__(self) -> None:
        try:
            int(self.secret)
        except ValueError:
            self.share = 1 / self.count


@pytest.mark.parametrize("name", ["inline", "thread"])
async def test_payload_constructor_error_is_logged_with_its_traceback(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    agent = Agent("shop")

    @agent.capability("inline")
    async def inline(order: Order) -> None: ...

    @agent.capability("thread")
    def thread(order: Order) -> None: ...

    await serve(agent)
    with pytest.raises(TaskDead, match="ZeroDivisionError") as dead:
        await mesh.call(name, order={"count": 0, "secret": "hunter2"}, timeout=10)
    assert dead.value.reason == "invalid_payload"
    assert "self.share = 1 / self.count" in dead.value.detail
    assert "self.share = 1 / self.count" in caplog.text
    assert "hunter2" not in caplog.text + dead.value.detail


async def test_workflow_with_middleware_that_raises_cancelled_error_logs_exactly_one_error(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("ann")

    @agent.around
    async def traced(work: Any) -> AsyncIterator[None]:
        yield

    @agent.workflow("leaks")
    async def leaks(run: Run) -> None:
        raise asyncio.CancelledError

    await mesh.start("leaks")
    await run_until_idle(mesh, agent)
    assert len([one for one in caplog.records if one.levelname == "ERROR"]) == 1


async def test_step_that_ignores_cancellation_is_logged(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent, begun, over = Agent("ann"), asyncio.Event(), asyncio.Event()

    async def goes_on() -> None:
        begun.set()
        while not over.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await over.wait()

    @agent.workflow("steps")
    async def steps(run: Run) -> None:
        await run.step(goes_on)

    await serve(agent)
    run = await mesh.start("steps")
    await begun.wait()
    await run.cancel()
    try:
        await eventually(lambda: "a cancelled step is still running, and" in caplog.text)
    finally:
        over.set()
