"""A client that did not create a schedule can list, pause and remove it."""

import asyncio

import pytest

from streammesh import sync
from streammesh.errors import ScheduleNotFound

pytestmark = pytest.mark.sharded


async def test_both_clients_list_and_fetch_schedules_without_changing_them(mesh):
    for number in (2, 0, 3, 1):
        await mesh.schedule(f"sync-{number}", task="sync", input={"source": number}, cron="@daily")
    before = await mesh.list_schedules()
    assert [(record.name, record.input) for record in before] == [(f"sync-{n}", {"source": n}) for n in range(4)]
    fetched = await mesh.schedule("sync-1")
    assert (fetched.verdict, await mesh.list_schedules()) == ("", before)
    await fetched.pause()

    def in_a_view():
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            client.schedule("sync-2").remove()
            with pytest.raises(ScheduleNotFound):
                client.schedule("sync-2")
            return [(record.name, record.state) for record in client.list_schedules()]

    assert await asyncio.to_thread(in_a_view) == [("sync-0", "active"), ("sync-1", "paused"), ("sync-3", "active")]
    for record in await mesh.list_schedules():
        await (await mesh.schedule(record.name)).remove()
    assert await mesh.list_schedules() == []
