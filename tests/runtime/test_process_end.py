"""The process exits despite hanging generators, atexit calls and cancelled tasks."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.conftest import ended


@pytest.mark.parametrize("error", ["ZeroDivisionError", "asyncio.CancelledError"])
def test_agent_exits_despite_a_hanging_async_generator(
    script: Callable[..., subprocess.Popen[str]], error: str
) -> None:
    program = script(
        f"""
import asyncio
from streammesh import Agent
from collections.abc import AsyncIterator
agent, kept = Agent("a", grace=0.2), []
agent.capability("nothing")(lambda: None)

async def rows():
    try:
        yield 1
    finally:
        while True:
            try: await asyncio.sleep(600)
            except {error}: pass
            finally: await asyncio.sleep(600)

@agent.lifespan
async def feed() -> AsyncIterator[None]:
    kept.append(rows())
    await anext(kept[0])
    yield

print(agent.run(URL, namespace=SPACE, burst=True))
"""
    )
    code, out, err = ended(program)
    assert (code, out) == (0, "0\n"), err


def test_handler_that_cancels_and_awaits_all_other_asyncio_tasks_completes(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    program = script(
        """
import asyncio
from streammesh import Agent
from streammesh.sync import Mesh
agent = Agent("a", slots=1)

@agent.capability("tidy")
async def tidy():
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others: task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
    return len(others)

with Mesh.connect(URL, namespace=SPACE) as mesh:
    tasks = mesh.enqueue_many("tidy", [{}] * 3)
    print(agent.run(URL, namespace=SPACE, burst=True), mesh.results(tasks, timeout=1))
"""
    )
    code, out, err = ended(program)
    assert (code, out) == (0, "0 [1, 1, 1]\n"), err


@pytest.mark.skipif((3, 12) <= sys.version_info < (3, 13), reason="not applicable: 3.12 starts no thread at exit")
def test_script_exits_if_its_client_is_first_used_in_atexit(script: Callable[..., subprocess.Popen[str]]) -> None:
    code = """
import atexit
from streammesh.sync import Mesh
mesh = Mesh.connect(URL, namespace=SPACE)
atexit.register(lambda: print(mesh.enqueue("x").created))
"""
    # An interpreter of its own: a fork of a prepared one ends in another way.
    start = f"import os, sys\nos.execv(sys.executable, [sys.executable, '-c', f'{{URL = }}; {{SPACE = }}' + {code!r}])"
    assert ended(script(start))[:2] == (0, "True\n")
