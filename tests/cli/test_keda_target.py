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
    model.lifespan(load, at_once=3)
    model.capability("transcribe")(transcribe)
    plain.capability("notify")(notify)
    async with Mesh.connect(cli.url, namespace=cli.namespace) as mesh, working(mesh, model), working(mesh, plain):
        assert await target(cli, "--only", "notify") == (12, "")
        assert (await target(cli, "--only", "transcribe"))[0] == (await target(cli))[0] == 3
        assert "follows transcribe" in (await target(cli))[1]


async def test_a_batch_counts_its_items_and_leaves_the_other_capabilities_their_slots(cli):
    agent = Agent("model", slots=12)
    agent.lifespan(load, at_once=1)
    agent.capability("notify")(notify)

    @agent.batch("embed", size=40)
    async def embed(texts: list[dict], model: Model) -> list[int]:
        return [0] * len(texts)

    async with Mesh.connect(cli.url, namespace=cli.namespace) as mesh, working(mesh, agent):
        assert await target(cli, "--only", "embed") == (40, "")
        assert await target(cli, "--only", "notify") == (12, "")
