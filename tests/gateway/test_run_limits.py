"""Calls of workflows with per-key limits."""

import pytest

from streammesh import Mesh
from tests.limits.chats import Chats, end, waits_for

pytestmark = pytest.mark.sharded


async def test_calls_with_the_same_key_take_turns_and_repeated_requests_find_their_run(gateways, mesh: Mesh):
    await gateways.agent((chats := Chats()).agent)
    http = gateways.client(await gateways.serve(expose=["turn"], call_keys={"turn": "{input.name}"}))

    async def post(number: int, name: str = "a"):
        return await http.post("/v1/start/turn", json={"name": name}, headers={"idempotency-key": f"message-{number}"})

    runs = [mesh.run((await post(number)).json()["id"]) for number in range(6)]
    assert await waits_for(*runs) == [None, *["chat:a"] * 5]
    assert all(["idempotency key was already used" in (await post(0, name)).text for name in "bcdefg"])
    await end(mesh.run((await post(6, "b")).json()["id"]), *runs)
    chats.agent.stop()
    await gateways.agent(Chats(per_key=None).agent)
    assert [(await post(number)).json()["id"] for number in range(6)] == [run.id for run in runs]
