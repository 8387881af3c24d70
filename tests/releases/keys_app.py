"""Open, waiting and failed work that reports its idempotency keys. Every release since 0.4 can run it.

`python keys_app.py start URL` leaves the work in a mesh. `python keys_app.py finish URL` finishes it, and prints its
keys and digests. Add new workflows freely, but do not change the existing ones.
"""

import asyncio
import json
import logging
import sys
from contextlib import suppress
from functools import partial

from streammesh import Agent, Mesh, Run, idempotency_key
from streammesh.errors import InvalidPayload
from streammesh.testing import run_until_idle
from tests.releases.sample_values import sample_values
from tests.releases.stored_meshes import NAMESPACE

DIGESTS = ("args", "parts", "nth", "digest", "core", "uses", "changes")
TASKS = ("queued", "delayed", "dead", "replayed")
FAILED = ("failed-step", "failed-call", "failed-child", "failed-twice")
TURNS = ("turn-1", "turn-2", "turn-3")
#: The provider's state: whether it declines the second item, and each charge that it has received in this process.
provider = {"down": False, "charges": []}


def key_of(*args, **kwargs) -> str:
    return idempotency_key()


def charge(order: str, item: int = 2) -> str:
    provider["charges"].append(f"{order} {item} {idempotency_key()}")
    if provider["down"] and item == 2:
        raise ConnectionError("the provider is down")
    return idempotency_key()


async def clear(state: dict) -> str:
    state["value"] = "cleared"
    return idempotency_key()


async def use_value(run: Run, name: str) -> None:
    await run.step(key_of, name)
    await run.signal("go")
    value = sample_values()[name]
    await run.step(key_of, name)
    await run.step(key_of, value)
    await run.step(key_of, 7, value, note="x")
    await run.step(partial(key_of, value=value))
    state = {"value": value}
    await run.library_step("clear", partial(clear, state), fingerprint=name, retry_key="clear", state=state)
    # A step takes any object, but a payload must have a JSON form.
    with suppress(InvalidPayload):
        await run.call("key", value=value, other=7, key=42, headers={"customer": "acme"})
        await run.call("key", value=value)
        await run.child("ignore", value=value)


async def pay(run: Run, way: str) -> list[str]:
    """Continues after the second item fails, so a retry must recognize the third item by its digest."""
    keys, errors = [], []
    for item in (1, 2, 3):
        try:
            keys.append(await getattr(run, way)(charge if way == "step" else "charge", order=run.id, item=item))
        except Exception as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return keys


def make_agent() -> Agent:
    agent = Agent("keys", gossip=False)
    agent.limit("chat", each="key", strict=True)
    agent.capability("key")(lambda value, other=None: idempotency_key())
    agent.capability("charge", retries=0)(lambda order, item=2: charge(order, item))
    agent.workflow("value")(use_value)
    agent.workflow("pay")(pay)

    @agent.workflow("ignore")
    async def ignore(run: Run, value) -> None:
        pass

    @agent.workflow("charge")
    async def charge_in_child(run: Run, order: str, item: int) -> str:
        return await run.step(charge, order, item)

    @agent.workflow("turn", limits=["chat"])
    async def turn(run: Run) -> int:
        await run.signal("go")
        return (await run.redis(("INCR", run.key("turns"))))[0]

    @agent.workflow("renewal")
    async def renewal(run: Run, keys: list) -> list:
        if len(keys) == 1:
            await run.ask("Renew?", options=["yes", "no"], to="finance")
        keys = [*keys, [await run.step(key_of), await run.call("key", value=0), str(run.uuid()), run.random().random()]]
        if len(keys) < 3:
            run.continue_as_new(keys=keys)
        return keys

    return agent


async def work(mesh: Mesh) -> None:
    await run_until_idle(mesh, make_agent(), timeout=200)


async def start(mesh: Mesh) -> None:
    provider["down"] = True
    for name in sample_values():
        await mesh.start("value", id=f"value-{name}", name=name)
    for id, way in zip(FAILED, ("step", "call", "child", "step"), strict=True):
        await mesh.start("pay", id=id, way=way)
    for id in TURNS:
        await mesh.start("turn", {}, id=id, key="acme")
    await mesh.start("renewal", id="renewal", keys=[])
    for id in ("dead", "replayed"):
        await mesh.enqueue("charge", id=id, order=id)
    await work(mesh)
    await mesh.run("failed-twice").retry()
    await work(mesh)
    await mesh.dead.replay(await mesh.dead.letter("replayed"))
    await mesh.enqueue("charge", id="queued", order="queued")
    await mesh.enqueue("charge", id="delayed", order="delayed", delay=3600)


async def finish(mesh: Mesh) -> dict:
    """Return each result, each charge, and the digests and outcome of each command."""
    provider.update(down=False, charges=[])
    values = sorted(run.id for run in await mesh.runs(workflow="value", limit=500))
    for id in (*values, *reversed(TURNS)):
        await mesh.run(id).signal("go")
    for id in FAILED:
        await mesh.run(id).retry()
    await mesh.inbox.answer("renewal", "yes")
    await mesh.dead.replay(await mesh.dead.letter("dead"))
    await work(mesh)

    found = {"charges": sorted(provider["charges"])} | {id: await mesh.task(id).result(0) for id in TASKS}
    for id in (*FAILED, *TURNS, "renewal", *values):
        found[id] = await mesh.run(id).result(0)
    for id in values:
        for record in await mesh.run(id).history():
            if path := record.get("path") or record.get("of"):
                fields = {name: record[name] for name in (*DIGESTS, "result") if name in record}
                found.setdefault(f"{id} {path}", {}).update(fields)
    return found


async def main(stage: str, url: str) -> None:
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        json.dump(await {"start": start, "finish": finish}[stage](mesh), sys.stdout)


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import keys_app

    logging.disable()
    asyncio.run(keys_app.main(*sys.argv[1:]))
