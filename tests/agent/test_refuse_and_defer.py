"""An agent can refuse a task, which goes to another agent, or defer it. No task is lost."""

from __future__ import annotations

import asyncio
import threading
from typing import Any, Literal

import pytest

from streammesh import Agent, Defer, Load, Mesh, Refuse, Task
from streammesh.errors import ConfigError, TaskDead
from streammesh.tasks.chosen_agent import Chosen
from tests.agent.near_deadline import near_deadline
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def translator(name: str, verdict: object, did: list[str], asked: list[str], **options: float) -> Agent:
    """Does what its ``verdict`` says; ``did`` and ``asked`` get its name."""
    agent = Agent(name, slots=int(options.get("slots", 4)))

    @agent.capability("translate")
    async def translate(text: str) -> str:
        did.append(name)
        return text.upper()

    @agent.can_handle("translate")
    async def can(payload: dict[str, str], load: Load) -> object:
        assert payload["text"]
        assert load.slots == agent.slots
        asked.append(name)
        return verdict(payload) if callable(verdict) else verdict

    return agent


async def routed(mesh: Mesh, name: str, capability: str, **payload: str) -> Task[Any]:
    """Enqueue a task as a strategy does that selects the agent ``name``. With to=, it would stay with that name."""
    return await mesh.queue.enqueue(capability, payload, to=Chosen((await mesh.registry.resolve(name)).id))


async def everybody_knows(mesh: Mesh, count: int) -> None:
    async def ready() -> bool:
        return len([one for one in await mesh.peers(fresh=True) if one.willing]) == count

    await eventually(ready)


async def test_refused_task_goes_to_another_agent(mesh: Mesh, serve: Serve) -> None:
    did: list[str] = []
    asked: list[str] = []
    tired = await serve(translator("tired", Refuse("tired"), did, asked))
    await serve(translator("willing", True, did, asked))
    await everybody_knows(mesh, 2)
    task = await routed(mesh, "tired", "translate", text="hi")
    assert await task.result(timeout=10) == "HI"
    record = await task.record()
    assert (asked, did) == (["tired", "willing"], ["willing"])
    assert (record.fields["refused"], record.fields.get("failures", "0")) == (tired, "0")


async def test_task_that_two_agents_refused_runs_on_another_agent_with_a_free_slot(mesh: Mesh, serve: Serve) -> None:
    did: list[str] = []
    asked: list[str] = []
    open_again = threading.Event()

    def twice(_: object) -> object:
        return True if open_again.is_set() else Refuse("no", retry_after=0.05)

    ids = [await serve(translator(name, twice, did, asked)) for name in ("one", "two")]
    await everybody_knows(mesh, 2)
    task = await routed(mesh, "one", "translate", text="hi")
    await eventually(lambda: len(asked) >= 5)
    assert asked[:2] == ["one", "two"], "never back to the one that refused"
    open_again.set()
    assert await task.result(timeout=10) == "HI"
    assert len(did) == 1
    assert (await task.record()).fields["refused"].split()[:2] == ids


async def test_two_refusing_agents_do_not_bounce_a_task_forever(mesh: Mesh, serve: Serve) -> None:
    asked: list[str] = []
    for name in ("one", "two"):
        await serve(translator(name, Refuse("no", retry_after=60), [], asked))
    await everybody_knows(mesh, 2)
    task = await routed(mesh, "one", "translate", text="hi")

    async def waits() -> bool:
        return (await task.record()).state == "delayed"

    await eventually(waits)
    assert asked[:2] == ["one", "two"]
    assert len(asked) == 3, "each of them, and whoever took it from the queue"
    assert not (await task.record()).fields.get("to"), "it is for whoever has room"
    await task.cancel()


async def test_task_sent_to_an_incapable_agent_reaches_a_capable_agent(mesh: Mesh, serve: Serve) -> None:
    other = Agent("other")

    @other.on("news")
    async def news(_: object) -> None: ...

    did: list[str] = []
    await serve(other)
    await serve(translator("willing", None, did, []))
    await everybody_knows(mesh, 2)
    assert await (await routed(mesh, "other", "translate", text="hi")).result(timeout=10) == "HI"


@pytest.mark.costly
@pytest.mark.parametrize("isolation", ["inline", "process"])
@pytest.mark.full
async def test_payload_with_a_new_field_goes_to_the_upgraded_agent_during_a_rollout(
    mesh: Mesh, serve: Serve, isolation: Literal["inline", "process"]
) -> None:
    old, new = Agent("old"), Agent("new")
    options: dict[str, Any] = {"isolation": isolation} if isolation == "process" else {}
    old.capability("greet", **options)(greet)
    await serve(old)
    with pytest.raises(TaskDead, match="has unknown fields: language"):
        await mesh.call("greet", name="ada", language="fr", timeout=30)
    new.capability("greet", **options)(greet_in)
    # One of the old release that offers something else as well is no help.
    also = Agent("also")
    also.capability("greet", **options)(greet)
    also.capability("part")(greet)
    await serve(also)
    await serve(new)
    await everybody_knows(mesh, 3)
    tasks = await mesh.enqueue_many("greet", [{"name": "ada", "language": "fr"}] * 10)
    assert await mesh.results(tasks, timeout=30) == ["fr ada"] * 10
    assert set(await mesh.results(await mesh.enqueue_many("greet", [{"name": "ada"}] * 10))) <= {"ada", "en ada"}
    with pytest.raises(TaskDead, match="has unknown fields: nobody"):
        await mesh.call("greet", name="ada", nobody="takes", timeout=30)


async def greet(name: str) -> str:
    return name


async def greet_in(name: str, language: str = "en") -> str:
    return f"{language} {name}"


async def test_task_without_a_capable_agent_is_dead_lettered_with_the_reason(mesh: Mesh, serve: Serve) -> None:
    other = Agent("other")

    @other.on("news")
    async def news(_: object) -> None: ...

    await serve(other)
    task = await mesh.enqueue("translate", text="hi", to="other")
    with pytest.raises(TaskDead, match="no live agent offers translate"):
        await task.result(timeout=10)
    assert (await task.record()).fields["reason"] == "no_capable_agent"
    (letter,) = [one async for one in mesh.dead.letters("translate")]
    await mesh.dead.remove(letter)


async def test_task_refused_by_all_agents_is_dead_lettered_before_its_deadline(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    await serve(translator("tired", False, [], []))
    await everybody_knows(mesh, 1)
    task = await mesh.enqueue("translate", text="hi", deadline=near_deadline(monkeypatch, 0.1))
    with pytest.raises(TaskDead, match="its deadline would pass before translate could be offered again"):
        await task.result(timeout=30)
    (letter,) = [one async for one in mesh.dead.letters("translate")]
    await mesh.dead.remove(letter)


async def test_task_deferred_by_can_handle_runs_later_and_counts_no_failure(mesh: Mesh, serve: Serve) -> None:
    did: list[str] = []
    asked: list[str] = []
    await serve(translator("later", lambda _: Defer(0.1) if len(asked) < 3 else True, did, asked))
    task = await mesh.enqueue("translate", text="hi")
    assert await task.result(timeout=10) == "HI"
    assert (len(asked), len(did)) == (3, 1)
    assert (await task.record()).fields.get("failures", "0") == "0"


async def test_handler_can_refuse_its_task(mesh: Mesh, serve: Serve) -> None:
    tired, fresh = Agent("tired"), Agent("fresh")

    @tired.capability("dig")
    async def no() -> None:
        raise Refuse("broken spade")

    @fresh.capability("dig")
    async def yes() -> str:
        return "dug"

    await asyncio.gather(serve(tired), serve(fresh))
    await everybody_knows(mesh, 2)
    assert await (await routed(mesh, "tired", "dig")).result(timeout=10) == "dug"


@pytest.mark.parametrize("mode", ["async", "thread"])
async def test_task_is_dead_lettered_if_can_handle_exceeds_the_capability_timeout(
    mesh: Mesh, serve: Serve, mode: str
) -> None:
    agent, ended = Agent("waiting", slots=1), threading.Event()

    @agent.capability("work", timeout=0.2)
    async def work() -> None: ...

    async def waits(payload: dict[str, str], load: Load) -> bool:
        await asyncio.sleep(3600)
        return True

    agent.can_handle("work")(waits if mode == "async" else lambda payload, load: ended.wait(60))

    @agent.capability("other")
    async def other() -> str:
        return "done"

    await serve(agent)
    task = await mesh.enqueue("work")
    try:
        with pytest.raises(TaskDead, match=r"can_handle of work took longer than 0\.2 s"):
            await task.result(timeout=10)
    finally:
        ended.set()
    assert await mesh.call("other", timeout=10) == "done"


def test_second_can_handle_for_a_capability_raises_config_error() -> None:
    agent = Agent("one")
    agent.can_handle("x")(lambda payload, load: True)
    with pytest.raises(ConfigError, match="already has a function for can_handle of capability 'x'"):
        agent.can_handle("x")(lambda payload, load: True)
