"""The examples in the docstrings of the most used methods run, and produce the results that they suggest."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from pathlib import Path
from textwrap import dedent, indent
from typing import Any
from uuid import uuid4

import pytest

from streammesh import Agent, Mesh, Run, RunHandle
from streammesh.testing import run_until_idle, working


def example(method: Callable[..., Any]) -> str:
    """Return the first indented block of a docstring."""
    found = re.search(r"\n\n(    .*(?:\n+    .*)*)", inspect.getdoc(method) or "")
    assert found, f"{method.__qualname__} has no example"
    return dedent(found[1])


def execute(code: str, **names: Any) -> dict[str, Any]:
    scope = {"__name__": __name__, "asyncio": asyncio, "Path": Path, "Run": Run, "timedelta": timedelta, **names}
    exec(code, scope)  # noqa: S102
    return scope


def as_function(method: Callable[..., Any], parameters: str, result: str) -> Any:
    """Return a coroutine function whose body is the example, followed by ``return result``."""
    body = indent(f"{example(method)}\nreturn {result}", "    ")
    return execute(f"async def example({parameters}):\n{body}")["example"]


async def start_example(mesh: Mesh, agent: Agent, method: Callable[..., Any], result: str) -> RunHandle[Any]:
    agent.workflow("example")(as_function(method, "run: Run", result))
    return await mesh.start("example")


@pytest.fixture
async def mesh() -> AsyncIterator[Mesh]:
    async with Mesh.connect(f"memory://{uuid4().hex}") as mesh:
        yield mesh


@pytest.fixture
def agent() -> Agent:
    """An agent with the capability and the workflow that the other examples call."""
    agent = Agent("examples")
    for method in (Agent.capability, Agent.workflow):
        execute(example(method), agent=agent)
    return agent


@pytest.mark.parametrize(
    ("method", "variable", "expected"),
    [
        (Mesh.enqueue, "summary", "Sales rose"),
        (Mesh.call, "summary", "Sales rose"),
        (Mesh.start, "summaries", ["Sales rose"]),
    ],
)
async def test_mesh_docstring_examples_return_the_expected_results(
    mesh: Mesh, agent: Agent, method: Callable[..., Any], variable: str, expected: Any
) -> None:
    async with working(mesh, agent):
        assert await as_function(method, "mesh", variable)(mesh) == expected


async def test_the_task_example_reads_an_existing_task(mesh: Mesh, agent: Agent) -> None:
    await mesh.enqueue("summarize", text="Done. Next.", id="doc-17")
    await run_until_idle(mesh, agent)
    assert await as_function(Mesh.task, "mesh", "summary")(mesh) == "Done"


async def test_the_serve_example_runs_a_task_and_stops(mesh: Mesh, agent: Agent) -> None:
    assert await as_function(Agent.serve, "mesh, agent", "summary")(mesh, agent) == "Sales rose"
    assert await mesh.agents() == []


async def test_the_limit_example_declares_a_limit_and_uses_it(mesh: Mesh, agent: Agent) -> None:
    execute(example(Agent.limit), agent=agent)
    async with working(mesh, agent):
        assert await mesh.call("forecast", city="Oslo", timeout=30) == "Oslo: sunny"
        assert await mesh.limits.get("weather-api") is not None


@pytest.mark.parametrize(
    ("method", "variable", "expected"),
    [
        (Run.call, "summary", "Sales rose"),
        (Run.step, "report", "Sales rose."),
        (Run.child, "summaries", ["Sales rose"]),
        (Run.patched, "text", "Sales rose"),
        (Run.signal, "payment", None),
    ],
)
async def test_run_method_docstring_examples_return_the_expected_results(
    mesh: Mesh,
    agent: Agent,
    method: Callable[..., Any],
    variable: str,
    expected: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "report.txt").write_text("Sales rose.")
    monkeypatch.chdir(tmp_path)
    handle = await start_example(mesh, agent, method, variable)
    await run_until_idle(mesh, agent)
    assert await handle.result(timeout=30) == expected


async def test_the_signal_example_receives_a_payment(mesh: Mesh, agent: Agent) -> None:
    handle = await start_example(mesh, agent, Run.signal, "payment")
    await handle.signal("paid", {"cents": 900})
    await run_until_idle(mesh, agent)
    assert await handle.result(timeout=30) == {"cents": 900}


async def test_the_ask_example_receives_an_answer(mesh: Mesh, agent: Agent) -> None:
    handle = await start_example(mesh, agent, Run.ask, "answer")
    await run_until_idle(mesh, agent)
    [question] = await mesh.inbox.questions(to="support")
    await mesh.inbox.answer(question, "approve")
    await run_until_idle(mesh, agent)
    assert await handle.result(timeout=30) == "approve"


async def test_the_status_example_is_visible_to_clients(mesh: Mesh, agent: Agent) -> None:
    handle = await start_example(mesh, agent, Run.set_status, "None")
    await run_until_idle(mesh, agent)
    assert await handle.status() == {"stage": "shipping", "parcels": 3}
