"""An agent with a stand-in for a model. Files in MODEL_FOLDER record its events and control it."""

import asyncio
import ctypes
import os
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from streammesh import Agent, Ballot, Message, Refuse, Reject, TaskContext, Veto


def file(name):
    return Path(os.environ["MODEL_FOLDER"], name)


def note(event):
    with file(event).open("a") as log:
        log.write(f"{os.getpid()}\n")
    while file(f"hold-{event}").exists():
        time.sleep(0.01)
    return os.getpid()


class Weights:
    pass


class Model:
    def __init__(self):
        self.queue = asyncio.Queue()

    async def serve(self):
        while True:
            (await self.queue.get()).set_result(os.getpid())


@dataclass
class Text:
    text: str


async def read() -> AsyncIterator[Weights]:
    note("load")
    if file("broken").exists():
        raise OSError("the weights are missing")
    yield Weights()
    note("close")


async def load(weights: Weights) -> AsyncIterator[Model]:
    async with asyncio.TaskGroup() as group:
        server = group.create_task((model := Model()).serve())
        yield model
        server.cancel()


def infer(model: Model) -> int:
    return note("call")


def hold_gil(seconds: int, model: Model) -> None:
    note("call")
    ctypes.PyDLL(None).sleep(seconds)


async def stream(ctx: TaskContext, model: Model):
    yield ctx.agent
    model.queue.put_nowait(answer := asyncio.Future())
    yield await answer


async def scatter(fails: bool, model: Model) -> int:
    if fails:
        await asyncio.gather(asyncio.Event().wait(), asyncio.wait_for(asyncio.Future(), 0))
    return len(asyncio.all_tasks())


def embed(texts: list[Text], contexts: list[TaskContext], model: Model) -> list[int | Reject]:
    pid = note("call")
    for item, context in zip(texts, contexts, strict=True):
        context.emit(item.text)
    return [pid if item.text else Reject("empty") for item in texts]


async def lengths(texts: list[Text]) -> list[list[int]]:
    return [[len(item.text), os.getpid()] for item in texts]


def ask(message: Message, model: Model) -> int:
    if message.payload == "refuse":
        raise Refuse("not this one")
    return note("call")


def vote(ballot: Ballot, model: Model):
    note("call")
    return Veto("a") if ballot.question == "Veto?" else ballot.options[1]


def make(at_once=1, retries=0, timeout=None, **settings):
    agent, options = Agent("gpu", **settings), {"isolation": "process", "retries": retries, "timeout": timeout}
    agent.lifespan(read, isolation="process")
    agent.lifespan(load, isolation="process", at_once=at_once)
    for function in (infer, hold_gil, stream, scatter):
        agent.capability(function.__name__, **options)(function)
    for function in (embed, lengths):
        agent.batch(function.__name__, size=3, **options)(function)
    agent.on("ask", **options)(ask)
    agent.votes(**options)(vote)
    return agent
