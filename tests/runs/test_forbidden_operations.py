"""Operations that workflow code may not perform, and workflow errors that must not affect the agent."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from typing import Any

import pytest

from streammesh.runs.run import Run
from tests.runs.shapes import SHAPES, Function, Shape
from tests.runs.world import World, execute
from tests.support.closed_port import CLOSED

PORT = int(CLOSED.rpartition(":")[2])


async def connects(run: Run) -> Any:
    await asyncio.open_connection("127.0.0.1", PORT)


async def serves(run: Run) -> Any:
    await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)


async def goes_to_a_thread(run: Run) -> Any:
    await asyncio.to_thread(len, "x")


async def uses_an_executor(run: Run) -> Any:
    await asyncio.get_running_loop().run_in_executor(None, len, "x")


async def starts_a_process(run: Run) -> Any:
    await asyncio.create_subprocess_exec("true")


async def starts_a_shell(run: Run) -> Any:
    await asyncio.create_subprocess_shell("true")


async def blocks_on_a_process(run: Run) -> Any:
    subprocess.run(["true"], check=True)


async def opens_a_socket(run: Run) -> Any:
    socket.create_connection(("127.0.0.1", PORT))


async def starts_a_thread(run: Run) -> Any:
    threading.Thread(target=len, args=("x",)).start()


async def watches_a_file(run: Run) -> Any:
    asyncio.get_running_loop().add_reader(0, lambda: None)


OUTSIDE = [
    connects,
    serves,
    goes_to_a_thread,
    uses_an_executor,
    starts_a_process,
    starts_a_shell,
    blocks_on_a_process,
    opens_a_socket,
    watches_a_file,
    starts_a_thread,
]


@pytest.mark.parametrize("function", OUTSIDE, ids=lambda function: function.__name__)
def test_direct_io_fails_the_run_and_suggests_a_step(function: Function) -> None:
    state, text = World(Shape("outside", function)).run()
    assert state == "failed"
    assert "run.step(" in text, text


async def exits(run: Run) -> Any:
    await run.call("echo", v=1)
    sys.exit(3)


async def wants_more(run: Run, path: str) -> Any:
    return path


def test_exit_in_a_workflow_fails_the_run_and_not_the_agent() -> None:
    assert World(Shape("exits", exits)).run()[0] == "failed"


def test_invalid_input_fails_the_run_and_not_the_agent() -> None:
    state, text = World(Shape("wants_more", wants_more)).run()
    assert state == "failed"
    assert "path" in text


def test_unloading_an_unfinished_run_leaves_no_asyncio_task_on_the_agent_loop() -> None:
    """A run that is parked in the middle of a saga or a group leaves no task behind."""

    async def outside() -> set[str]:
        before = asyncio.all_tasks()
        for shape in SHAPES.values():
            world = World(shape)
            world.run()
            for length in range(1, len(world.journal)):
                execute(shape.function, world.journal[:length]).close()
        await asyncio.sleep(0)
        return {repr(task) for task in asyncio.all_tasks() - before}

    assert asyncio.run(outside()) == set()


def test_unloading_a_run_in_the_middle_of_a_saga_starts_no_compensation() -> None:
    """A run that is parked or lost has not ended."""
    world = World(SHAPES["saga"], 1)
    world.run()
    for length in range(1, len(world.journal)):
        execution = execute(SHAPES["saga"].function, world.journal[:length])
        asked = (list(execution.outbox.records), list(execution.outbox.effects))
        execution.close()
        assert (execution.outbox.records, execution.outbox.effects) == asked, world.journal[:length]
