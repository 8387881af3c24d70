"""Runs a relay without an agent, and builds rows for `Library.send`."""

import json
from contextlib import asynccontextmanager

from tests.support.eventually import eventually


def relaying(db, mesh):
    return asynccontextmanager(db.relay)(mesh)


async def drained(mesh):
    """Wait until every relay of this client has checked everything and has nothing to do."""

    async def idle():
        return not any([await backlog() for backlog in mesh.testing_hooks.outside_backlogs])

    await eventually(idle)


def task(id, **payload):
    return lambda outbox: outbox.enqueue("work", payload, id=id)


def start(id, **options):
    return lambda outbox: outbox.start("flow", {}, id=id, **options)


def signal(run, payload):
    return lambda outbox: outbox.signal(run, "go", payload)


async def task_ids(mesh):
    return sorted(record.id for record in await mesh.tasks(limit=1000))


async def signals_of(mesh, run):
    records = map(json.loads, await mesh.store.command("LRANGE", mesh.keys.journal(run), 0, -1))
    return [record["payload"] for record in records if record["what"] == "signal"]
