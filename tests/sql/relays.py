"""Runs and inspects a relay without an agent, and builds rows for `Library.send`."""

import asyncio
import json
import subprocess
import sys
from contextlib import asynccontextmanager

from streammesh.inspection.doctor.outbox_check import examine_outboxes
from streammesh.inspection.metrics.prometheus_text import outbox_metrics
from streammesh.inspection.outbox_reports import read_outboxes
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


async def now_ms(mesh):
    return 1000 * int((await mesh.store.command("TIME"))[0])


async def findings(mesh):
    return await examine_outboxes(mesh.store, mesh.keys, await now_ms(mesh))


async def metric(mesh, name):
    found = outbox_metrics(await read_outboxes(mesh.store, mesh.keys, await now_ms(mesh)))
    return next((value for one in found if one.name == f"streammesh_outbox_{name}" for *_, value in one.samples), None)


async def reaches(mesh, name, value):
    async def check():
        return await metric(mesh, name) == value

    await eventually(check)


async def events(mesh, kind):
    entries = await mesh.store.command("XRANGE", mesh.keys.events(), "-", "+")
    return [fields for _, fields in entries if kind in fields]


async def recover(mesh, *words):
    (outbox,) = await read_outboxes(mesh.store, mesh.keys, 0)
    line = [sys.executable, "-m", "streammesh", "--url", mesh.url, "--namespace", mesh.namespace, "outbox", "recover"]
    return await asyncio.to_thread(
        subprocess.run, [*line, outbox.report.name, *words], capture_output=True, text=True, check=False
    )
