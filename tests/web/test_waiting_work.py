"""Work that is due and does not move raises an alert and wakes its pool, whatever its kind.

The mesh has 300 task types. The pool `video.*` is down, and the other pool is either down or healthy.
"""

import asyncio
import json
import re
from contextlib import AsyncExitStack

import pytest

from streammesh import Agent, Message, Run
from streammesh.inspection.metrics import runnable_work
from streammesh.inspection.metrics.alert_rules import alert_rules
from streammesh.testing import MeshClock, run_until_idle, working
from streammesh.web.application import application_of
from streammesh.web.console import Console
from tests.inspection.test_autoscaling_metrics import make_overdue
from tests.ops.test_monitoring import promtool
from tests.support.eventually import eventually
from tests.web.browser import Browser
from tests.web.test_panels import team, waiting_for_the_boss

pytestmark = pytest.mark.leaves_work
VIDEO = "video.*,streammesh.video.*"


async def nothing() -> None: ...


def shop():
    agent = Agent("shop")
    for number in range(299):
        agent.capability(f"shop.task-{number}")(lambda: None)
    return agent


def video():
    agent = Agent("video")

    @agent.topic("uploads")
    @agent.capability("video.encode")
    async def encode() -> None: ...

    @agent.topic("releases")
    @agent.workflow("video.publish")
    async def publish(run: Run) -> None:
        await run.sleep(86400)

    @agent.on("review")
    async def review(message: Message) -> None: ...

    return agent


async def claimed_by_a_dead_agent(mesh, stream, sending):
    await sending
    await mesh.store.command("XREADGROUP", "GROUP", "agents", "dead.99", "STREAMS", stream, ">")


async def overdue(mesh, sending):
    await sending
    await make_overdue(mesh)


async def sleeping(mesh):
    await mesh.start("video.publish")
    await run_until_idle(mesh, video(), timers=False)


async def ask_the_role(mesh):
    asker = Agent("asker")

    @asker.workflow("ask")
    async def ask(run: Run) -> None:
        await run.collect("review", {}, roles=["video"], timeout=86400)

    run = await mesh.start("ask")
    async with working(mesh, asker):

        async def is_parked():
            return (await run.head()).state == "parked"

        await eventually(is_parked)


async def ask_a_person(mesh):
    async with working(mesh, *team()):
        await waiting_for_the_boss(mesh, ["boss"])


TASKS, RUNS, TIMERS = "NoAgent TasksLate", "NoWorkflowAgent RunsLate", "NothingRuns TimersLate"
#: Kind -> what creates the work, the alerts with no agent, and the alerts with the other pool alive.
KINDS = {
    "idle": (lambda mesh: nothing(), "", ""),
    "sleeping run": (sleeping, "", ""),
    "task": (lambda mesh: mesh.enqueue("video.encode"), TASKS, TASKS),
    "run": (lambda mesh: mesh.start("video.publish"), f"NothingRuns {RUNS}", RUNS),
    "claimed task": (
        lambda mesh: claimed_by_a_dead_agent(mesh, mesh.keys.tasks("video.encode"), mesh.enqueue("video.encode")),
        "NoAgent",
        "NoAgent",
    ),
    "claimed run": (
        lambda mesh: claimed_by_a_dead_agent(mesh, mesh.keys.runs("video.publish"), mesh.start("video.publish")),
        "NothingRuns NoWorkflowAgent",
        "NoWorkflowAgent",
    ),
    "delayed task": (lambda mesh: overdue(mesh, mesh.enqueue("video.encode", delay=3600)), TIMERS, TASKS),
    "timer": (lambda mesh: overdue(mesh, sleeping(mesh)), TIMERS, RUNS),
    "schedule": (lambda mesh: mesh.schedule("often", task="video.encode", every=60), TIMERS, TASKS),
    "topic for a task": (lambda mesh: mesh.publish("uploads"), "NothingRuns TopicLate", "TopicLate"),
    "topic for a run": (lambda mesh: mesh.publish("releases"), "NothingRuns TopicLate", "TopicLate"),
    "role that waits for a person": (ask_a_person, "", ""),
    "role": (ask_the_role, TASKS, TASKS),
}


@pytest.fixture
async def get(mesh, access):
    console = Console(mesh, access)
    browser = Browser(application_of(console))

    async def get(path, token="a-token-of-the-tests"):
        console.forget()
        return await browser.request("GET", path, authorization=f"Bearer {token}", accept="*/*")

    yield get
    await console.close()


async def slots(get, query):
    text = (await get(f"/metrics/pool?{query}")).text
    assert len(text) < 1000
    return int(re.search(r"(?m)^streammesh_pool_runnable\{.*\} (\d+)$", text)[1])


def promtool_case(scrape, rules, alerts):
    """The scrape repeats for six minutes. Metrics that no rule names are left out, to save time."""
    named = set(re.findall(r"streammesh_\w+", json.dumps(rules)))
    samples = [sample for sample in re.findall(r"(?m)^(\w+)(\{.*\}) (\S+)$", scrape) if sample[0] in named]
    firing = [{"labels": f'{{alertname="Streammesh{name}"}}', "value": 1} for name in alerts.split()]
    query = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "6m", "exp_samples": firing}
    series = [{"series": name + labels, "values": f"{value}x2"} for name, labels, value in samples]
    return {"interval": "3m", "input_series": series, "promql_expr_test": [query]}


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
async def test_waiting_work_raises_its_alerts_and_wakes_only_its_pool(mesh, get, tmp_path, kind):
    clock, rules, cases = await MeshClock.take(mesh), alert_rules(mesh.namespace, {}), []
    create, *expected = KINDS[kind]
    async with working(mesh, shop(), video()):
        await mesh.call("video.encode")
        if kind == "idle":
            cases.append(promtool_case((await get("/metrics")).text, rules, ""))
    await create(mesh)
    await clock.jump(minutes=10)

    async def has_fired():
        return re.search(r"timer_overdue_seconds\{.*\} 0\n", (await get("/metrics")).text)

    for alive, alerts in zip((False, True), expected, strict=True):
        async with AsyncExitStack() as stack:
            if alive:
                await stack.enter_async_context(working(mesh, shop()))
                await eventually(has_fired)
            if alerts:
                await eventually(lambda: slots(get, f"only={VIDEO}"))
            assert (await slots(get, f"only={VIDEO}"), await slots(get, f"except={VIDEO}")) == (bool(alerts), 0)
            cases.append(promtool_case((await get("/metrics")).text, rules, alerts))
    (tmp_path / "rules.yml").write_text(json.dumps(rules))
    test = {"rule_files": ["rules.yml"], "evaluation_interval": "3m", "tests": cases}
    (tmp_path / "test.yml").write_text(json.dumps(test))
    await asyncio.to_thread(promtool, "test", "rules", str(tmp_path / "test.yml"))


@pytest.mark.parametrize("mesh", [1, 3], indirect=True)
async def test_the_trigger_adds_up_more_types_than_a_page_has_and_never_omits_one_silently(mesh, get, monkeypatch):
    await asyncio.gather(*(mesh.enqueue(f"shop.task-{number}") for number in range(600)))
    await asyncio.gather(*(mesh.start("video.publish") for _ in range(17)))
    assert [await slots(get, query) for query in ("", "only=shop.*&except=*0&except=*1")] == [603, 480]
    assert len(re.findall(r"(?m)^streammesh_tasks_waiting\{.*\} 1$", (await get("/metrics")).text)) == 600
    assert [(await get(f"/metrics/pool?{query}")).status for query in ("exclude=x", "only=")] == [400, 400]
    assert (await get("/metrics/pool", token="wrong")).status == 401
    monkeypatch.setattr(runnable_work, "MAX_TYPES", 599)
    assert (await get("/metrics/pool")).status == 503
    assert re.search(r"(?m)^streammesh_metrics_incomplete\{.*\} 1$", (await get("/metrics")).text)


async def test_due_work_that_no_pool_can_start_wakes_any_pool(mesh, get):
    await mesh.enqueue("video.encode", deadline=3600)
    await mesh.pause("video.encode")
    assert await slots(get, "only=shop.*") == 0
    await make_overdue(mesh)
    assert await slots(get, "only=shop.*") == 1


async def hang() -> None:
    await asyncio.Event().wait()


async def test_a_routed_backlog_scales_its_pool_and_has_an_age(mesh, get):
    agent = Agent("video", slots=2, grace=0)
    agent.capability("video.encode")(hang)

    async def has_an_age():
        return float(re.search(r"routed_task_oldest_age_seconds\{.*\} (.+)", (await get("/metrics")).text)[1])

    async with working(mesh, agent):
        assert not await has_an_age()
        for number in range(20):
            await mesh.enqueue("video.encode", affinity=f"film-{number}")
        assert [await slots(get, f"{side}=video.*") for side in ("only", "except")] == [20, 0]
        await eventually(has_an_age)


async def test_a_limit_that_many_types_share_counts_once_for_each_pool(mesh, get):
    agent = Agent("shop")
    agent.limit("api", concurrency=4)
    for number in range(5):
        agent.capability(f"call-{number}", limits=["api"])(lambda: None)
    await run_until_idle(mesh, agent)
    for number in range(5):
        await mesh.enqueue_many(f"call-{number}", [{}] * 3)
    assert [await slots(get, query) for query in ("", "only=call-4", "except=call-4")] == [4, 3, 4]


async def test_a_pool_that_does_not_keep_up_with_its_rate_limit_asks_for_twice_the_slots(mesh, get):
    agent = Agent("video", slots=8, grace=0)
    agent.limit("api", rate=(50, 1))
    agent.capability("video.encode", limits=["api"])(hang)

    async def asks_for_twice():
        return await slots(get, "") == 16

    async with working(mesh, agent):
        await mesh.enqueue_many("video.encode", [{}] * 100)
        await eventually(asks_for_twice)
