"""Work whose keys follow from a cause, and runs that wait for other agents. Every release since 0.5 can run it.

`python derived_app.py start URL DATABASE` leaves open work, and exits like a killed process. `finish` then sends more
outbox rows, finishes everything and prints the results. The recording has the mesh after `start` and the database
after `finish`, as if Redis had lost those rows. Add new workflows freely, but do not change the existing ones.
"""

import asyncio
import json
import logging
import os
import sys
from datetime import timedelta

from streammesh import Agent, Mesh, Run, idempotency_key
from streammesh.sql import Database
from tests.releases.sql_app import engine_for
from tests.releases.stored_meshes import NAMESPACE
from tests.support.eventually import eventually
from tests.support.serving import seen_ready, serving

RUNS = ("direct", "kept", "retried", "lost", "vote", "collection")
EXPORTS = ("dead", "queued", "lost")


def open_database(engine) -> Database:
    # The recorded rows must not expire.
    return Database(engine, retention=timedelta(days=11_000), keep_sent=timedelta(days=11_000), name="shop")


def make_agent(seen: dict | None) -> Agent:
    """Tasks note their keys in ``seen``. Without it, the provider is down, and failure tasks never end."""
    agent = Agent("billing", gossip=False)
    agent.capability("key")(lambda invoice: idempotency_key())

    @agent.capability("charge", retries=0)
    async def charge() -> str:
        if seen is None:
            raise ConnectionError("the provider is down")
        return idempotency_key()

    @agent.capability("export-failed")
    async def export_failed(name: str) -> None:
        if seen is None:
            await asyncio.Event().wait()
        seen.setdefault(f"failure of {name}", []).append(idempotency_key())

    @agent.capability("export", retries=0, on_failure=export_failed)
    async def export(name: str) -> None:
        if seen is not None:
            seen.setdefault(f"export {name}", []).append(idempotency_key())
        raise OSError("the disk is full")

    @agent.workflow("invoice")
    async def invoice(run: Run, number: int) -> list:
        return [await run.step(idempotency_key), await run.call("key", invoice=number), str(run.uuid())]

    @agent.workflow("billing")
    async def billing(run: Run, month: int = 1, earlier: list | None = None) -> list:
        keys = [*(earlier or ()), await run.call("key", invoice=1), await run.child("invoice", number=1)]
        if month == 1:
            await run.signal("go")
        keys += [await run.call("charge"), await run.call("key", invoice=1)]
        keys += await run.map("key", [{"invoice": 2}, {"invoice": 2}])
        keys += [await run.child("invoice", number=1), await run.child("invoice", id=f"month-{month}", number=3)]
        if month == 1:
            run.continue_as_new(month=2, earlier=keys)
        return keys

    @agent.workflow("vote")
    async def vote(run: Run) -> list:
        decision = await run.vote("Sign?", ["yes", "no"], topic="deal", quorum=1)
        return [decision.winner, decision.ballots, await run.call("key", invoice=decision.winner)]

    @agent.workflow("collection")
    async def collection(run: Run) -> list:
        answers = dict((await run.collect("review", {"deal": 7})).responses)
        return [answers, await run.call("key", invoice=answers)]

    return agent


def expert(name: str) -> Agent:
    agent = Agent(name, gossip=False)

    async def answer(question) -> str:
        if name == "silent":
            await asyncio.Event().wait()
        return "yes"

    agent.votes("deal")(answer)
    agent.on("review")(answer)
    return agent


async def start(mesh: Mesh, engine) -> None:
    agents, db = [make_agent(None), expert("legal"), expert("silent")], open_database(engine)
    agents[0].lifespan(db.relay)
    db.create_tables()
    with engine.begin() as connection:
        db.outbox(connection).start("billing", id="kept")
        db.outbox(connection).enqueue("export", id="dead", name="dead")

    async def everything_waits() -> bool:
        runs = {run.id: run.state for run in await mesh.runs("open") + await mesh.runs("failed")}
        assert runs == dict.fromkeys(("direct", "kept", "vote", "collection"), "parked") | {"retried": "failed"}
        assert [task.state for task in await mesh.tasks("open")] == ["running"]
        return len(await mesh.store.command("KEYS", "*:ballots:*")) == 2

    async with serving(mesh, *agents):
        for agent in agents:
            await seen_ready(mesh, agent)
        for id in ("direct", "retried"):
            await mesh.start("billing", id=id)
        await mesh.run("retried").signal("go")
        for workflow in ("vote", "collection"):
            await mesh.start(workflow, id=workflow)
        await eventually(everything_waits)
        await mesh.enqueue("export", id="queued", name="queued", delay=5)
        os._exit(0)


async def finish(mesh: Mesh, engine) -> dict:
    """Return each run's result, and the keys of each attempt of the other tasks."""
    agent = make_agent(seen := {})
    agent.lifespan(open_database(engine).relay)
    await mesh.run("direct").signal("go")
    await mesh.run("retried").retry()
    async with serving(mesh, agent):
        await eventually(lambda: all(f"failure of {name}" in seen for name in EXPORTS), 120)
        await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.run("lost")))
        results = {id: await mesh.run(id).result(120) for id in RUNS}
    # On 0.5, this key depends on the time at which the row was sent.
    del seen["failure of lost"]
    return results | seen


async def main(stage: str, url: str, database: str) -> None:
    engine = engine_for(database)
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        if stage == "start":
            await start(mesh, engine)
        with engine.begin() as connection:
            outbox = open_database(engine).outbox(connection)
            outbox.start("billing", id="lost")
            outbox.signal("lost", "go")
            outbox.signal("kept", "go")
            outbox.enqueue("export", name="lost")
        json.dump(await finish(mesh, engine), sys.stdout)


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import derived_app

    logging.disable()
    asyncio.run(derived_app.main(*sys.argv[1:]))
