"""The errors and values of the sync client carry no async handles."""

from __future__ import annotations

import asyncio
import inspect

import pytest

from streammesh import Agent, Run, sync
from streammesh.errors import Unconfirmed, UnknownAgent
from streammesh.sync import handles
from streammesh.testing import run_until_idle


def pay() -> None: ...


def raised(call):
    with pytest.raises(Unconfirmed) as error:
        call()
    return error.value.task


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_unconfirmed_carries_blocking_handles(mesh):
    agent = Agent("shop")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.step(pay)

    await mesh.start("order", id="done")
    await run_until_idle(mesh, agent)

    def check() -> None:
        # The server has no replica.
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace, durability="replica") as client:
            calls = [
                lambda: raised(lambda: client.enqueue("pay", {})),
                lambda: raised(lambda: client.enqueue_many("pay", [{}]))[0],
                lambda: raised(lambda: client.start("order", {})),
                lambda: client.start_many("order", [{}])[0].task,
                lambda: raised(lambda: client.run("done").fork("pay.0")),
            ]
            for call in calls if mesh.keys.shards == 1 else calls[1:2]:
                handle = call()
                record = handle.record() if isinstance(handle, sync.Task) else handle.head()
                assert record.state == "queued"

    await asyncio.to_thread(check)


def test_a_message_blocks_and_has_the_sync_client(url, namespace):
    with sync.Mesh.connect(url, namespace=namespace) as mesh, mesh.subscribe("news") as messages:
        mesh.publish("news", 1)
        message = next(messages)
        assert message.mesh is mesh
        with pytest.raises(UnknownAgent):
            message.forward("nobody")


def test_no_sync_class_inherits_an_async_method():
    for owner in (sync.Mesh, *(getattr(handles, name) for name in handles.__all__)):
        assert inspect.getmembers(owner, inspect.iscoroutinefunction) == []
