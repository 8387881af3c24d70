"""Calls of workflows with per-key limits."""

import pytest

from streammesh import Mesh, Run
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


def with_front(chats: Chats):
    @chats.agent.workflow("front")
    async def front(run: Run, child: bool = False) -> str:
        await run.step(str)
        return await run.child("turn", name="kid", wait=False) if child else ""

    return chats.agent


@pytest.mark.parametrize("mesh", [3], indirect=True)
async def test_children_of_calls_without_limits_take_turns_and_earlier_calls_are_found(gateways, mesh: Mesh):
    await gateways.agent(with_front(Chats(per_key=None)))
    http = gateways.client(await gateways.serve(expose=["front"]))

    async def post(number: int, **input) -> str:
        return (await http.post("/v1/start/front", json=input, headers={"idempotency-key": f"m{number}"})).json()["id"]

    earlier = [await post(number) for number in range(8)]
    assert len({*map(mesh.keys.shard_of, earlier)}) > 1
    for id in earlier:
        assert mesh.keys.shard_of((await mesh.run(id).head()).fields.get("key", id)) == mesh.keys.shard_of(id)
    await gateways.agent(with_front(Chats()))
    assert [await post(number) for number in range(8)] == earlier
    kids = [mesh.run(await mesh.run(await post(number, child=True)).result(30)) for number in range(8, 16)]
    assert [*map(bool, await waits_for(*kids))] == [False, *[True] * 7]
    await end(*kids)


@pytest.mark.parametrize("mesh", [3], indirect=True)
async def test_call_without_limits_forks_to_any_id_and_its_key_stays_in_its_shard(gateways, mesh: Mesh, caplog):
    await gateways.agent(with_front(Chats()))
    http = gateways.client(await gateways.serve(expose=["front"]))
    run = mesh.run((await http.post("/v1/start/front", json={})).json()["id"])
    await run.result(30)
    for id in (None, *(f"redo-{number}" for number in range(6))):
        await (fork := await run.fork("str.0", id)).result(30)
        assert ("key" in (await fork.head()).fields) == (mesh.keys.shard_of(fork.id) == mesh.keys.shard_of(run.id))
    assert "lose the key" in caplog.text
