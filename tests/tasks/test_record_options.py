"""Each of `RECORD_OPTIONS` reaches the task from every caller. tests/sql/test_outbox.py tests the outbox."""

import asyncio

from streammesh import Agent, Debounce, Retry, Run, TaskContext, remote_capability, sync
from streammesh.wire.task_options import RECORD_OPTIONS, RecordOptions

#: Each option's value in a call, and in the task record.
SAMPLES = {"key": (17, "17"), "cost": (2.5, "2.5")}
GIVEN = {name: given for name, (given, _) in SAMPLES.items()}
STORED = {name: stored for name, (_, stored) in SAMPLES.items()}


@remote_capability("work")
def work() -> None: ...


async def stored(task):
    return {name: value for name, value in (await task.record()).fields.items() if name in RECORD_OPTIONS}


def test_every_option_has_a_sample_and_a_type():
    assert SAMPLES.keys() == RECORD_OPTIONS.keys() == RecordOptions.__annotations__.keys()


async def test_async_client(mesh):
    assert await stored(await mesh.enqueue(work.with_options(**GIVEN))) == STORED
    assert await stored(await mesh.enqueue("work", {}, **GIVEN)) == STORED
    assert await stored(*await mesh.enqueue_many("work", [{}], **GIVEN)) == STORED


async def test_sync_client(mesh, url):
    def enqueue():
        with sync.Mesh.connect(url, namespace=mesh.namespace) as client:
            return {name: client.enqueue(work.with_options(**{name: GIVEN[name]})).id for name in GIVEN}

    for name, id in (await asyncio.to_thread(enqueue)).items():
        assert await stored(mesh.task(id)) == {name: STORED[name]}


async def test_schedule(mesh):
    schedule = await mesh.schedule("daily", task="work", every=86_400, **GIVEN)
    assert await stored(mesh.task(await schedule.run_now())) == STORED


async def test_debounced_task_has_the_options_of_the_last_call(mesh):
    debounce = Debounce(3600, key="all")
    task = await mesh.enqueue("work", {}, debounce=debounce)
    await mesh.enqueue("work", {}, debounce=debounce, **GIVEN)
    assert await stored(task) == STORED


async def test_workflow_and_the_entries_of_its_attempts(mesh, serve):
    agent, entries = Agent("shop"), []

    @agent.capability("work")
    async def handler(ctx: TaskContext):
        *_, (_, flat) = await mesh.store.command("XRANGE", mesh.keys.tasks("work"), "-", "+")
        entries.append({name: value for name, value in zip(flat[::2], flat[1::2], strict=True) if name in STORED})
        if ctx.attempt == 1:
            raise Retry(after=0)
        return ctx.id, dict(ctx.headers)

    @agent.workflow("flow")
    async def flow(run: Run):
        return await run.call(handler.with_options(**GIVEN))

    await serve(agent)
    id, headers = await (await mesh.start(flow)).result(30)
    assert headers == {}
    assert await stored(mesh.task(id)) == STORED
    assert entries == [STORED, STORED]
