"""Work for named agents runs only under those names, and otherwise waits."""

import asyncio

import pytest

from streammesh import Agent, Debounce, Refuse, Run, TaskContext
from streammesh.errors import ConfigError, NoBids, TaskExpired
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.library import reaches

pytestmark = [
    pytest.mark.everywhere,
    pytest.mark.leaves_work,
    pytest.mark.quick_heartbeats,
    pytest.mark.full,
    pytest.mark.parametrize("mesh", [1, 4], indirect=True),
]


def model(name, does="answer", limits=()):
    agent = Agent(name, slots=20, grace=0, gossip=False)
    agent.limit("gpus", concurrency=2)
    agent.seen = set()

    @agent.capability("summarize", retries=0, limits=limits)
    async def summarize(ctx: TaskContext, texts: list[str] | None = None):
        agent.seen.add(ctx.id)
        if does == "hang":
            await asyncio.Event().wait()
        if does != "answer":
            raise Refuse("loading") if does == "refuse" else ValueError("broken")
        return {"by": name, "attempt": ctx.attempt, "texts": texts}

    @agent.workflow("ask")
    async def ask(run: Run, method: str, options: dict):
        return await getattr(run, method)("summarize", {}, **options)

    return agent


async def send_in_every_way(mesh, local, runs=True):
    id, auction = local.serving.id, {"bidders": ["local"], "window": 60, "confirm": 60}
    handles = [await mesh.enqueue("summarize", to=to) for to in ("local", id)]
    handles += await mesh.enqueue_many("summarize", [{}], to="local")
    for more in ({}, {"fallback": "none"}, {"bidders": [id]}):
        handles.append(await mesh.auction("summarize", **auction | more))
    for method, options in (("call", {"to": "local"}), ("call", {"to": id}), ("auction", auction)) if runs else ():
        handles.append(await mesh.start("ask", method=method, options=options))
    await eventually(lambda: len(local.seen) == len(handles))
    return handles


async def have_waited(mesh, ids, times=1, backdated=""):
    async def counted():
        for shard in range(mesh.keys.shards if backdated else 0):
            await mesh.store.command("ZADD", f"{mesh.keys.prefix(shard)}inboxes", "XX", 0, backdated)
        counts = [await mesh.store.command("HGET", mesh.keys.task(id), "absences") for id in ids]
        return all(int(count or 0) >= times for count in counts)

    await eventually(counted)


async def answers(handles):
    return {(await handle.result(60))["by"] for handle in handles}


@pytest.mark.parametrize("does", ["hang", "refuse"])
async def test_work_waits_for_its_name_after_a_refusal_and_when_its_agent_is_gone(mesh, does):
    async with working(mesh, cloud := model("cloud")):
        async with working(mesh, local := model("local", does)):
            handles = await send_in_every_way(mesh, local)
            gone = local.serving.id
        # A deferred task returns to the inbox of its agent, which a sweep drains only when it is one lease old.
        await have_waited(mesh, local.seen, backdated=gone)
        async with working(mesh, model("local")):
            assert await answers(handles) == {"local"}
    assert not cloud.seen


async def test_refused_work_moves_to_a_replica(mesh):
    async with working(mesh, cloud := model("cloud"), local := model("local", "refuse")):
        handles = await send_in_every_way(mesh, local)
        async with working(mesh, model("local")):
            assert await answers(handles) == {"local"}
    assert not cloud.seen


async def test_a_replayed_dead_letter_keeps_its_name_even_without_its_record(mesh):
    async with working(mesh, local := model("local", "fail")):
        await mesh.results((await send_in_every_way(mesh, local, runs=False))[:3], raising=False)
    letters = [letter async for letter in mesh.dead.letters()]
    assert {letter.id for letter in letters} == local.seen
    for letter in sorted(letters, key=lambda letter: letter.id.endswith("/work"))[::2]:
        await mesh.store.command("DEL", mesh.keys.task(letter.id))
    async with working(mesh, cloud := model("cloud")):
        for letter in letters:
            await mesh.dead.replay(letter)
        await have_waited(mesh, local.seen)
        async with working(mesh, model("local")):
            assert await answers(map(mesh.task, local.seen)) == {"local"}
    assert not cloud.seen


async def test_a_limit_that_is_declared_later_does_not_free_a_task_from_its_name(mesh):
    async with working(mesh, model("local", "hang")):
        tasks = [await mesh.enqueue("summarize", to="local", id=f"task-{n}") for n in range(6)]
    async with working(mesh, cloud := model("cloud", limits=["gpus"])):
        await have_waited(mesh, [mesh.keys.work_of(t.id) if mesh.keys.shard_of(t.id) else t.id for t in tasks])
        async with working(mesh, model("local", limits=["gpus"])):
            assert await answers(tasks) == {"local"}
    assert not cloud.seen


async def test_a_waiting_task_is_reported_frees_its_unique_key_for_other_agents_and_counts_no_attempts(mesh):
    async def findings():
        return [found for found in await examine_mesh(mesh.store, mesh.keys) if found.subject == "absent agent"]

    async def explained():
        cause = await TaskExplainer(mesh.store, mesh.keys).explain(task.id)
        return cause.word == "nobody" and "needs an agent named local that offers summarize" in cause.text

    async with working(mesh, model("cloud")):
        task = await mesh.start("ask", method="call", options={"to": "local", "unique": "acme"}, id="acme:1")
        run, [task] = task, await eventually(lambda: mesh.tasks("open"))
        await have_waited(mesh, [task.id], 2)
        await eventually(explained)
        [finding] = await eventually(findings)
        assert ("named local" in finding.text, task.id in finding.cure, finding.verdict) == (True, True, "fault")
        assert (await mesh.call("summarize", unique="acme", timeout=30))["by"] == "cloud"
        async with working(mesh, model("local")):
            assert not await findings()
            assert await run.result(60) == {"by": "local", "attempt": 1, "texts": None}


async def test_unique_calls_for_the_same_absent_name_share_one_task(mesh):
    ask = {"method": "call", "options": {"to": "local", "unique": "acme"}}
    async with working(mesh, model("cloud")):
        first = await mesh.start("ask", ask, id="acme:1")
        [task] = await eventually(lambda: mesh.tasks("open"))
        await have_waited(mesh, [task.id], 2)
        second = await mesh.start("ask", ask, id="acme:2")
        await reaches(second, "parked")
        async with working(mesh, local := model("local")):
            assert await first.result(60) == await second.result(60)
    assert local.seen == {task.id}


async def test_a_task_for_a_gone_agent_holds_no_unique_key_while_no_agent_is_running(mesh):
    async with working(mesh, local := model("local", "hang")):
        task = await mesh.enqueue("summarize", to="local", unique="acme")
        await eventually(lambda: local.seen)
        assert (await mesh.enqueue("summarize", unique="acme")).id == task.id
    other = await mesh.enqueue("summarize", unique="acme")
    async with working(mesh, model("cloud")):
        assert (await other.result(30))["by"] == "cloud"
    await task.cancel()


async def test_a_task_waits_only_until_its_deadline(mesh):
    async with working(mesh, model("local", "hang")):
        task = await mesh.enqueue("summarize", to="local", deadline=1)
    async with working(mesh, model("cloud")):
        with pytest.raises(TaskExpired):
            await task.result(30)


async def test_items_for_one_name_are_not_collected_into_a_task_for_another(mesh):
    option = Debounce(60, collect=True)
    async with working(mesh, model("cloud"), model("local")):
        first, *_ = [await mesh.enqueue("summarize", texts=[text], to="local", debounce=option) for text in "ab"]
        assert (await mesh.enqueue("summarize", texts=["c"], to="cloud", debounce=option)).created
        assert await first.result(30) == {"by": "local", "attempt": 1, "texts": ["a", "b"]}


async def test_only_an_explicit_fallback_gives_an_auctions_task_to_others(mesh):
    async with working(mesh, model("cloud")):
        with pytest.raises(NoBids):
            await (await mesh.auction("summarize", bidders=[])).result(30)
        with pytest.raises(ConfigError, match="fallback"):
            await mesh.auction("summarize", fallback="")
        async with working(mesh, local := model("local", "hang")):
            auction = await mesh.auction("summarize", bidders=["local"], fallback="queue", window=0.5)
            await eventually(lambda: local.seen)
        assert await answers([auction]) == {"cloud"}
