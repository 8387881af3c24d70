"""Each of `RECORD_OPTIONS` reaches the task from every caller. tests/sql/test_outbox.py tests the outbox."""

import asyncio

from streammesh import Agent, Debounce, Retry, Run, TaskContext, remote_capability, sync
from streammesh.testing import run_until_idle
from streammesh.wire.task_options import RECORD_FIELDS, RECORD_OPTIONS, RecordOptions

#: Each option's value in a call, and in the task record.
SAMPLES = {"key": (17, "17"), "cost": (2.5, "2.5"), "attempt_timeout": (90.5, "90.5"), "retry_limit": (0, "0")}
GIVEN = {name: given for name, (given, _) in SAMPLES.items()}
STORED = {RECORD_FIELDS[name]: stored for name, (_, stored) in SAMPLES.items()}


@remote_capability("work")
def work() -> None: ...


async def stored(task):
    return {name: value for name, value in (await task.record()).fields.items() if name in STORED}


def test_every_option_has_a_sample_and_a_type():
    assert SAMPLES.keys() == RECORD_OPTIONS.keys() == RECORD_FIELDS.keys() == RecordOptions.__annotations__.keys()


async def test_async_client(mesh):
    assert await stored(await mesh.enqueue(work.with_options(**GIVEN))) == STORED
    assert await stored(await mesh.enqueue("work", {}, **GIVEN)) == STORED
    assert await stored(*await mesh.enqueue_many("work", [{}], **GIVEN)) == STORED


async def test_sync_client(mesh, url):
    def enqueue():
        with sync.Mesh.connect(url, namespace=mesh.namespace) as client:
            return {name: client.enqueue(work.with_options(**{name: GIVEN[name]})).id for name in GIVEN}

    for name, id in (await asyncio.to_thread(enqueue)).items():
        assert await stored(mesh.task(id)) == {RECORD_FIELDS[name]: SAMPLES[name][1]}


async def test_schedule(mesh):
    schedule = await mesh.schedule("daily", task="work", every=86_400, **GIVEN)
    assert await stored(mesh.task(await schedule.run_now())) == STORED


async def test_a_schedule_loses_the_options_that_an_update_omits(mesh):
    await mesh.schedule("daily", task="work", every=86_400, **GIVEN)
    schedule = await mesh.schedule("daily", task="work", every=86_400)
    assert await stored(mesh.task(await schedule.run_now())) == {}


async def test_dead_letter_that_has_outlived_its_task_record(mesh):
    agent, task = Agent("shop"), await mesh.enqueue("work", {}, **GIVEN)

    @agent.capability("work")
    async def handler():
        raise OSError("down")

    await run_until_idle(mesh, agent)
    await mesh.store.command("DEL", mesh.keys.task(task.id))
    await mesh.dead.replay(await anext(aiter(mesh.dead.letters("work"))))
    assert await stored(task) == STORED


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
