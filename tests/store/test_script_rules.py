"""Each script has a row, and each call that changes work confirms its write."""

from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Throttled
from streammesh.errors import TaskNotFound, Unconfirmed
from streammesh.store import confirmations, script_rules
from streammesh.store.script_rules import FROM_CLIENTS, RULES
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import at_work

FLAGS = {"runs": "#!lua flags=allow-oom", "reads": "#!lua flags=no-writes"}


def test_every_script_has_a_row_and_the_flag_of_its_class():
    files = (Path(script_rules.__file__).parents[1] / "lua").glob("*.lua")
    expected = {name: FLAGS.get(full, "#!lua") for name, (_, full) in RULES.items()}
    assert {file.stem: file.read_text().partition("\n")[0] for file in files} == expected
    assert RULES.keys() >= FROM_CLIENTS


def shop():
    agent = Agent("shop", gossip=False)
    agent.limit("bank", concurrency=5)
    agent.limit("orders", concurrency=5, each="key")

    @agent.capability("pay", limits=["bank"], fair=True)
    async def pay():
        raise OSError("the bank is down")

    @agent.workflow("order", limits=["orders"])
    async def order(run):
        await run.call("pay")

    return agent


@pytest.fixture
async def meshes(server, namespace, monkeypatch):
    """A client without a level, and one that waits for a replica that does not exist."""
    monkeypatch.setattr(confirmations, "CONFIRM_TIMEOUT_S", 0.01)
    async with (
        Mesh.connect(server.url, namespace=namespace, shards=2) as plain,
        Mesh.connect(server.url, namespace=namespace, durability="replica") as strict,
    ):
        yield plain, strict


async def test_every_repair_is_written_and_raises_unconfirmed(meshes):
    plain, strict = meshes
    for id in "abcd":
        await plain.enqueue("pay", id=id)
    await plain.start("order", id="order")
    await run_until_idle(plain, shop())
    a, b, c = [await plain.dead.letter(id) for id in "abc"]
    bulk = await plain.bulk.remove([c], "one letter")
    repairs = {
        "replay": lambda: strict.dead.replay(a),
        "remove": lambda: strict.dead.remove(b),
        "retry": lambda: strict.queue.retry(["d"]),
        "retry a run": lambda: strict.run("order").retry(),
        "pause": lambda: strict.pause("pay"),
        "set": lambda: strict.limits.set("orders", concurrency=1),
        "reset": lambda: strict.limits.reset("bank"),
        "close": lambda: strict.limits.close("bank", 60),
        "open": lambda: strict.limits.open("bank"),
        "weigh": lambda: strict.limits.weigh("pay", "ada", 2),
        "stop": lambda: strict.bulk.stop(bulk),
    }
    with pytest.raises(Unconfirmed) as unsure:
        await strict.run("order").fork("pay.0")
    assert (await unsure.value.task.head()).state == "queued"
    silent = []
    for name, repair in repairs.items():
        try:
            await repair()
            silent.append(name)
        except Unconfirmed:
            pass
    assert silent == []
    assert (await plain.limits.get("orders")).concurrency == 1
    assert (await plain.task("a").record()).state == "queued"


async def enqueue_in_each_shard(mesh):
    ids = [mesh.keys.new_id(shard) for shard in range(mesh.keys.shards)]
    return [await mesh.enqueue("later", id=id, headers={"customer": "ada"}) for id in ids]


async def test_an_erasure_finishes_in_every_shard_before_it_raises(meshes):
    plain, strict = meshes
    tasks = await enqueue_in_each_shard(plain)
    with pytest.raises(Unconfirmed):
        await strict.erase(header={"customer": "ada"})
    for task in tasks:
        with pytest.raises(TaskNotFound):
            await task.record()
    # A repeated call finds nothing, but still has to confirm the deletions.
    with pytest.raises(Unconfirmed):
        await strict.erase(header={"customer": "ada"})
    await strict.erase(header={"customer": "ada"}, dry_run=True)


async def test_a_bulk_operation_finishes_in_every_shard_before_it_raises(meshes):
    plain, strict = meshes
    tasks = await enqueue_in_each_shard(plain)
    with pytest.raises(Unconfirmed):
        await strict.bulk.cancel([task.id for task in tasks], "all")
    (act,) = await plain.bulk.all()
    with pytest.raises(Unconfirmed):
        _ = [outcome async for outcome in strict.bulk.carry_out(act.id)]
    assert [(await task.record()).state for task in tasks] == ["cancelled"] * 2


async def test_an_agent_without_its_replica_starts_and_throttles(meshes):
    plain, strict = meshes
    agent = shop()

    @agent.capability("fetch", limits=["bank"])
    async def fetch():
        raise Throttled("bank", after=3600)

    async def state():
        return (found := (await task.record()).state) not in ("queued", "running") and found

    async with at_work(strict, agent):
        task = await plain.enqueue("fetch")
        assert await eventually(state) == "delayed"
