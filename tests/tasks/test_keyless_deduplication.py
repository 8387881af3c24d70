"""A unique or debounced task without a key never merges different requests."""

from itertools import count, product

import pytest

from streammesh import Agent, Debounce, Run, TaskContext, Unique
from streammesh.errors import ConfigError
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually

pytestmark = [pytest.mark.everywhere, pytest.mark.leaves_work, pytest.mark.parametrize("mesh", [1, 4], indirect=True)]

OPTIONS = {"unique": Unique(), "debounce": 3600}
COLLECT = Debounce(3600, collect=True)


def beside(mesh, name):
    """Generate IDs in the shard of ``name``."""
    return (id for n in count() if mesh.keys.shard_of(id := f"run-{n}") == mesh.keys.shard_of(name))


def publisher():
    agent = Agent("publisher", gossip=False)

    @agent.workflow("publish")
    async def publish(run: Run, option: str, payload: dict, own: dict | None = None):
        options = {"debounce": COLLECT} if option == "collect" else {option: OPTIONS[option]}
        try:
            return await run.call("index", payload, headers=own, **options)
        except ConfigError as error:
            return str(error)

    return agent


@pytest.mark.parametrize("option", OPTIONS)
async def test_a_payload_needs_a_key_in_every_interface(mesh, option):
    given, agent = {option: OPTIONS[option]}, publisher()

    @agent.capability("statement")
    def statement(customer: str): ...

    for call in (
        lambda: mesh.enqueue("statement", customer="ada", **given),
        lambda: mesh.call("statement", {"customer": "ada"}, headers={"customer": "ada"}, **given),
        lambda: mesh.enqueue(statement.with_options(**given), "ada"),
        lambda: mesh.schedule("statement", task="statement", every=60, input={"customer": "ada"}, **given),
    ):
        with pytest.raises(ConfigError, match=f"{option}= needs a key"):
            await call()
    with pytest.raises(ConfigError, match="needs a key"):
        agent.every(minutes=1, input={"customer": "ada"}, **given)(statement)
    run = await mesh.start("publish", option=option, payload={"customer": "ada"})
    await run_until_idle(mesh, publisher(), replay_every_step=True)
    assert "needs a key" in await run.result(0)
    assert not await mesh.tasks()


async def test_calls_share_a_task_exactly_if_their_headers_are_equal(mesh):
    cases = [{}, {"a": "1"}, {"a": "2"}, {"b": "1"}, {"a": "1", "b": "1"}, {"a": "1 b 1"}]
    calls = [({}, {"unique": Unique()}), ({}, {"debounce": 3600}), ({"docs": [1]}, {"debounce": COLLECT})]
    for n, (payload, option) in enumerate(calls):
        first = [await mesh.enqueue(f"index{n}", payload, headers=headers, **option) for headers in cases]
        assert len({task.id for task in first}) == len(cases)
        for headers, task in zip(cases, first, strict=True):
            traced = dict(reversed(headers.items())) | ({"tracestate": "a=b"} if headers else {})
            assert (await mesh.enqueue(f"index{n}", payload, headers=traced, **option)).id == task.id


@pytest.mark.parametrize(
    ("option", "payload", "own", "expected"),
    [
        ("unique", {}, None, [{}]),
        ("debounce", {}, None, [{}]),
        ("unique", {}, {"a": "1"}, [{"a": "1", "tenant": "ada"}, {"a": "1", "tenant": "bob"}]),
        ("collect", {"docs": [1]}, None, [{"tenant": "ada"}, {"tenant": "bob"}]),
    ],
)
async def test_a_task_that_runs_share_has_only_headers_that_all_of_them_have(mesh, option, payload, own, expected):
    input, ids, indexer = {"option": option, "payload": payload, "own": own}, beside(mesh, "index"), Agent("indexer")

    @indexer.capability("index")
    def index(ctx: TaskContext, docs: list[int] | None = None):
        return dict(ctx.headers)

    runs = [
        await mesh.start("publish", input, id=next(ids), headers={"tenant": tenant})
        for tenant, _ in product(("ada", "bob"), range(2))
    ]

    async def all_wait():
        return {(await run.head()).state for run in runs} == {"parked"}

    async with working(mesh, publisher()):
        await eventually(all_wait)
    assert len(await mesh.tasks()) == len(expected)
    await run_until_idle(mesh, publisher(), indexer, timers=True)
    assert [await run.result(0) for run in runs] == [expected[0]] * 2 + [expected[-1]] * 2
