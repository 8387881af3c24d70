"""A failed call frees its variables without a garbage collection. They may fill a GPU."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, MeshError, Reject
from streammesh.testing import working
from tests.support.eventually import eventually

WAYS = ("raises", "rejects", "chains", "groups")
tensors = weakref.WeakSet()


class Tensor:
    pass


def compute():
    tensors.add(tensor := Tensor())
    raise RuntimeError(f"no memory for {id(tensor)}")


def plain(way: str):
    tensors.add(_tensor := Tensor())
    try:
        compute()
    except RuntimeError as error:
        if way == "raises":
            raise
        if way == "groups":
            raise ExceptionGroup("several", [error, ValueError()]) from None
        raise (Reject if way == "rejects" else ValueError)("too large") from error


async def coroutine(way: str):
    plain(way)


def batch(items: list[dict]):
    plain(**items[0])


async def async_batch(items: list[dict]):
    batch(items)


def returns_errors(items: list[dict]):
    try:
        batch(items)
    except Exception as error:
        return [error] * len(items)


def alive() -> int:
    return len(tensors)


@pytest.fixture
def _no_collection(caplog):
    # The captured records would keep the tracebacks.
    caplog.set_level("CRITICAL", "streammesh")
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def no_collection_in_this_worker():
    gc.set_threshold(0)


@pytest.mark.usefixtures("_no_collection")
@pytest.mark.parametrize("isolation", [None, "process"])
async def test_a_failed_call_frees_its_variables(mesh, isolation):
    # In the agent's process, a list of returned errors forms a cycle with the frames that built it.
    agent, batches = Agent("model"), (batch, async_batch, *([returns_errors] if isolation else []))
    for function in (plain, coroutine, alive, no_collection_in_this_worker):
        agent.capability(function.__name__, isolation=isolation)(function)
    for function in batches:
        agent.batch(function.__name__, size=1, isolation=isolation)(function)

    async def is_freed():
        return not await mesh.call("alive")

    async with working(mesh, agent):
        if isolation:
            await mesh.call("no_collection_in_this_worker")
        for function in (plain, coroutine, *batches):
            for way in WAYS:
                with pytest.raises(MeshError):
                    await mesh.call(function.__name__, way=way)
                await eventually(is_freed, what=f"{function.__name__} {way}")


class Server:
    def __init__(self):
        self.requests = asyncio.Queue()

    async def serve(self):
        while True:
            answer = await self.requests.get()
            try:
                compute()
            except RuntimeError as error:
                answer.set_exception(error)


async def start_server() -> AsyncIterator[Server]:
    task = asyncio.create_task((server := Server()).serve())
    yield server
    task.cancel()


async def submit(server: Server):
    server.requests.put_nowait(answer := asyncio.Future())
    await answer


async def test_a_background_task_that_passed_on_the_error_keeps_running(mesh):
    agent = Agent("model")
    agent.lifespan(start_server, isolation="process", at_once=1)
    agent.capability("submit", isolation="process", timeout=30)(submit)
    async with working(mesh, agent):
        for _ in range(2):
            with pytest.raises(MeshError, match="no memory"):
                await mesh.call("submit")
