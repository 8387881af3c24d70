"""The target of a printed KEDA trigger is the number of the pool's tasks that one agent runs concurrently."""

import asyncio
import re
from collections.abc import AsyncIterator

from streammesh import Agent, Mesh
from streammesh.testing import working


class Model:
    pass


async def load() -> AsyncIterator[Model]:
    yield Model()


async def transcribe(model: Model): ...


async def notify(): ...


async def target(cli, *options):
    """Return the target and the warnings."""
    printed = await asyncio.to_thread(cli.ok, "caps", "ls", "--keda", *options)
    return int(re.search(r'targetValue: "(\d+)"', printed.out)[1]), printed.err


async def test_a_model_worker_does_not_count_its_ordinary_slots(cli):
    model, plain = Agent("model"), Agent("plain", slots=12)
    model.lifespan(load, at_once=1)
    model.capability("transcribe")(transcribe)
    plain.capability("notify")(notify)
    async with Mesh.connect(cli.url, namespace=cli.namespace) as mesh, working(mesh, model), working(mesh, plain):
        assert await target(cli, "--only", "notify") == (12, "")
        assert (await target(cli, "--only", "transcribe"))[0] == (await target(cli))[0] == 1
