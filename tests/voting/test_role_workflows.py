"""A role that is a workflow never repeats a recorded step, and follows its vote. See also tests/contract."""

import asyncio
import base64
from collections import Counter, defaultdict

import pytest

from streammesh import Agent, Ballot, Encrypted, Message, Run, idempotency_key
from streammesh.errors import ConfigError, RunFailed
from streammesh.gateway.catalog import Catalog
from streammesh.runtime.encryption_keys import VARIABLE
from streammesh.testing import assert_replays, run_until_idle, working
from tests.support.data_scan import places_with
from tests.support.driven_archive import archive
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import pause

__all__ = ["archive"]
pytestmark = pytest.mark.sharded
EXPERT = "streammesh.expert.votes.default"


class Desk:
    """An expert that opens a ticket and then asks a model, a person, and the workflows that ask them."""

    def __init__(self, **person_options):
        self.tickets, self.keys, self.down = Counter(), defaultdict(list), set()
        self.agent, expert, person = Agent("desk"), Agent("expert"), Agent("person")
        person.limit("seat", concurrency=1, each="key")

        async def open_ticket(role: str) -> None:
            self.tickets[role] += 1

        async def ask_model(name: str) -> str:
            self.keys[name].append(idempotency_key())
            if name in self.down:
                raise ConnectionError("HTTP 429")
            return "yes"

        @expert.on("assess")
        @expert.votes()
        async def assess(run: Run, request: object) -> str:
            await run.step(open_ticket, "expert")
            return await run.step(ask_model, "expert")

        @person.on("assess", **person_options)
        @person.votes()
        async def decide(run: Run, request: Message | Ballot) -> str:
            await run.step(open_ticket, "person")
            return await run.ask("Sign?", options=["yes", "no"])

        @self.agent.workflow("collect")
        async def collect(run: Run, roles: list[str], text: str = "") -> dict:
            return dict((await run.collect("assess", text, roles=roles, at_least=len(roles))).responses)

        @self.agent.workflow("vote")
        async def vote(run: Run, roles: dict[str, int], tie: str = "no_decision") -> str:
            return (await run.vote("Sign?", ["yes", "no"], roles=roles, tie=tie, quorum=1, missing="block")).require()

        @self.agent.workflow("two-at-once")
        async def two_at_once(run: Run) -> dict:
            async def sibling():
                await run.signal("go")
                await run.step(ask_model, "sibling")

            return (await asyncio.gather(collect(run, ["person"]), sibling()))[0]

        self.agent.include(expert)
        self.agent.include(person)

    async def idle(self, mesh, **options):
        await run_until_idle(mesh, self.agent, **{"timers": False, "replay_every_step": True} | options)


async def answer(mesh, choice):
    (question,) = await eventually(mesh.inbox.questions)
    await mesh.inbox.answer(question.id, choice)


async def role_runs(mesh, role, verb="on.assess"):
    return await mesh.runs(workflow=f"streammesh.{role}.{verb}")


@pytest.mark.parametrize("id", ["deal-1", "x" * 80 + ":" + "y" * 40], ids=["short", "long"])
async def test_each_retry_resumes_the_failed_role(mesh, id):
    desk = Desk()
    desk.down.add("expert")
    run = await mesh.start("collect", roles=["expert"], id=id)
    for _ in range(2):
        await desk.idle(mesh)
        with pytest.raises(RunFailed, match="expert: ConnectionError: HTTP 429"):
            await run.result(0)
        await run.retry()
    desk.down.clear()
    await desk.idle(mesh)
    assert (await run.result(0), desk.tickets) == ({"expert": "yes"}, {"expert": 1})
    assert desk.keys["expert"] == desk.keys["expert"][:1] * 3
    (own,) = await role_runs(mesh, "expert")
    assert own.fields["parent"] == run.id
    assert_replays(desk.agent, await mesh.run(own.id).history())


async def test_a_retry_does_not_ask_the_person_again(mesh):
    desk = Desk()
    desk.down.add("expert")
    async with working(mesh, desk.agent):
        await pause(mesh, desk.agent, EXPERT)
        run = await mesh.start("vote", roles={"expert": 1, "person": 1})
        await answer(mesh, "yes")
        await eventually(lambda: mesh.tasks("succeeded"))
        await mesh.resume(EXPERT)
        await reaches(run, "failed")
        desk.down.clear()
        await run.retry()
        assert (await run.result(30), desk.tickets) == ("yes", {"expert": 1, "person": 1})


async def test_a_person_is_no_longer_asked_once_the_others_have_decided(mesh):
    desk = Desk()
    async with working(mesh, desk.agent):
        await pause(mesh, desk.agent, EXPERT)
        run = await mesh.start("vote", roles={"expert": 2, "person": 1})
        (question,) = await eventually(mesh.inbox.questions)
        await mesh.resume(EXPERT)
        assert await run.result(30) == "yes"
        await reaches(mesh.run(question.run), "cancelled")
    assert await mesh.inbox.questions() == []


async def test_a_role_that_a_siblings_failure_has_cancelled_resumes(mesh):
    desk = Desk()
    desk.down.add("sibling")
    run = await mesh.start("two-at-once")
    await desk.idle(mesh)
    await run.signal("go")
    await desk.idle(mesh)
    assert ((await run.head()).state, await mesh.inbox.questions()) == ("failed", [])
    desk.down.clear()
    await run.retry()
    await desk.idle(mesh)
    await answer(mesh, "no")
    await desk.idle(mesh)
    assert (await run.result(0), desk.tickets) == ({"person": "no"}, {"person": 1})


@pytest.mark.parametrize("tie", ["runoff", "no_decision"])
async def test_a_runoff_and_the_retry_of_a_tie_start_new_runs(mesh, tie):
    desk = Desk()
    run = await mesh.start("vote", roles={"expert": 1, "person": 1}, tie=tie)
    await desk.idle(mesh)
    await answer(mesh, "no")
    await desk.idle(mesh)
    if tie == "no_decision":
        await run.retry()
        await desk.idle(mesh)
    await answer(mesh, "yes")
    await desk.idle(mesh)
    assert (await run.result(0), desk.tickets) == ("yes", {"expert": 2, "person": 2})
    assert len({*desk.keys["expert"]}) == 2


async def test_a_timeout_ends_the_answer_and_a_retry_asks_again(mesh):
    desk = Desk(timeout=86_400)
    run = await mesh.start("collect", roles=["person"])
    await desk.idle(mesh, timers=True)
    with pytest.raises(RunFailed, match="person: TimeoutError"):
        await run.result(0)
    await run.retry()
    await desk.idle(mesh)
    await answer(mesh, "yes")
    await desk.idle(mesh)
    assert (await run.result(0), desk.tickets) == ({"person": "yes"}, {"person": 1})


@pytest.mark.parametrize("ending", ["terminate", "cancel", "erase"])
async def test_a_clients_vote_learns_that_an_operator_has_ended_the_run(mesh, ending):
    async with working(mesh, Desk().agent):
        voting = asyncio.create_task(mesh.vote("Sign?", ["yes", "no"], roles=["person"]))
        (question,) = await eventually(mesh.inbox.questions)
        await (mesh.erase(runs=[question.run]) if ending == "erase" else getattr(mesh.run(question.run), ending)())
        decision = await asyncio.wait_for(voting, 30)
    assert (decision.outcome, [*decision.invalid]) == ("no_quorum", ["person"])


async def test_erasing_the_asking_run_erases_the_runs_of_its_roles(mesh):
    desk = Desk()
    run = await mesh.start("collect", roles=["expert", "person"], text="ada's address")
    await desk.idle(mesh)
    assert len(await mesh.runs()) == 3
    await mesh.erase(runs=[run.id])
    assert (await places_with("ada's address", mesh), await mesh.runs()) == ({}, [])


async def test_waiting_people_use_no_slot_and_a_limit_counts_their_runs_by_key(mesh):
    desk = Desk(limits=["seat"])
    desk.agent.slots = 1
    runs = [await mesh.start("collect", {"roles": ["person"]}, key=key) for key in "aabc"]
    for expected in (3, 1):
        await desk.idle(mesh)
        questions = await mesh.inbox.questions()
        assert len(questions) == expected
        for question in questions:
            await mesh.inbox.answer(question.id, "yes")
    await desk.idle(mesh)
    assert await mesh.results(runs, timeout=0) == [{"person": "yes"}] * 4


async def test_an_open_answer_keeps_its_version_and_a_renamed_agent_is_another_role(mesh):
    def service(name, *versions):
        async def first(run: Run, message: Message) -> list:
            return [message.to, 1, await run.ask("Well?")]

        async def second(run: Run, message: Message) -> list:
            return [message.to, 2, ""]

        agent = Agent("template")
        for version in versions:
            agent.on("assess", version=version)(first if version == 1 else second)
        agent.name = name
        return agent

    desk = Desk().agent
    old = await mesh.start("collect", roles=["legal"])
    await run_until_idle(mesh, desk, service("legal", 1), timers=False)
    await answer(mesh, "fine")
    new = await mesh.start("collect", roles=["legal", "risk"])
    await run_until_idle(mesh, desk, service("legal", 2, 1), service("risk", 2))
    assert await old.result(0) == {"legal": ["legal", 1, "fine"]}
    assert await new.result(0) == {"legal": ["legal", 2, ""], "risk": ["risk", 2, ""]}


async def test_a_retry_starts_a_new_run_if_the_failed_version_is_gone(mesh):
    async def broken(run: Run, message: Message) -> str:
        raise ValueError("a bug")

    async def fixed(run: Run, message: Message) -> str:
        return "fine"

    before, after, desk = Agent("legal"), Agent("legal"), Desk().agent
    before.on("assess")(broken)
    after.on("assess", version=2)(fixed)
    run = await mesh.start("collect", roles=["legal"])
    await run_until_idle(mesh, desk, before)
    assert await run.retry() == "ok"
    await run_until_idle(mesh, desk, after)
    assert await run.result(0) == {"legal": "fine"}


async def test_a_plain_replica_does_not_replace_the_answer_of_a_person(mesh):
    desk, plain, queue = Desk(), Agent("person"), "streammesh.person.votes.default"
    plain.votes()(lambda _: "yes")
    run = await mesh.start("vote", roles={"person": 1})
    await desk.idle(mesh)
    await mesh.pause(queue)
    await answer(mesh, "no")
    await desk.idle(mesh)
    await mesh.resume(queue)
    await run_until_idle(mesh, plain)
    await desk.idle(mesh)
    assert await run.result(0) == "no"


@pytest.mark.parametrize(("in_a_task", "hangs"), [(False, False), (True, False), (True, True)])
async def test_a_failed_vote_waits_briefly_for_a_running_step_and_not_for_a_person(mesh, mesh_clock, in_a_task, hangs):
    desk, slow, gate, calls = Desk(), Agent("slow"), asyncio.Event(), []
    desk.down.add("expert")

    async def think() -> None:
        calls.append("began")
        await gate.wait()
        calls.append("ended")

    slow.capability("think")(think)

    @slow.votes()
    async def decide(run: Run, ballot: Ballot) -> str:
        await (run.call("think") if in_a_task else run.step(think))
        return await run.ask("Sign?")

    @slow.workflow("both")
    async def both(run: Run) -> str:
        return (await run.vote("Sign?", ["yes", "no"], roles=["expert", "slow"])).require()

    async with working(mesh, desk.agent, slow):
        await pause(mesh, desk.agent, EXPERT)
        run = await mesh.start("both")
        await eventually(lambda: calls)
        await mesh.resume(EXPERT)
        await eventually(lambda: mesh.tasks("failed"))
        ((_, vote),) = await mesh.votes.listed()
        assert vote["state"] == "open"
        await mesh_clock.jump(seconds=21) if hangs else gate.set()
        await reaches(run, "failed")
        await reaches(mesh.run((await role_runs(mesh, "slow", "votes.default"))[0].id), "cancelled")
    assert calls == (["began"] if hangs else ["began", "ended"])


async def test_hear_all_waits_for_a_person_although_the_quorum_is_out_of_reach(mesh):
    desk = Desk()
    desk.down.add("expert")
    async with working(mesh, desk.agent):
        voting = asyncio.create_task(mesh.vote("Sign?", ["yes", "no"], roles=["expert", "person"], hear_all=True))
        await eventually(lambda: mesh.tasks("failed"))
        await answer(mesh, "no")
        decision = await asyncio.wait_for(voting, 30)
    assert (decision.outcome, decision.choices) == ("no_quorum", {"person": ("no",)})
    assert (await mesh.votes.recount(decision.id)).agrees


@pytest.mark.leaves_work  # The archive's state has no expiry.
async def test_the_runs_of_roles_are_archived_and_can_still_be_resumed(mesh, archive):
    desk = Desk()
    desk.down.add("expert")
    run = await mesh.start("collect", roles=["expert"])
    await desk.idle(mesh)
    (own,) = await role_runs(mesh, "expert")
    assert {copy.head.id for copy in await archive.write()} == {run.id, own.id}
    desk.down.clear()
    await run.retry()
    await desk.idle(mesh)
    assert (await run.result(0), desk.tickets) == ({"expert": "yes"}, {"expert": 1})
    states = [(copy.head.id, copy.head.state) for copy in await archive.write()]
    assert [state for id, state in states if id == own.id][-1] == "succeeded"


async def test_encrypted_values_pass_through_a_role_and_its_reply(mesh, monkeypatch):
    monkeypatch.setenv(VARIABLE, base64.b64encode(bytes(range(32))).decode())
    agent = Agent("fraud")

    def check(card: Encrypted[str]) -> Encrypted[str]:
        return Encrypted.of(f"{card.reveal()} is known")

    @agent.votes()
    async def decide(run: Run, ballot: Ballot[Encrypted[str]]) -> dict:
        return {"choice": "yes", "reason": await run.step(check, ballot.payload)}

    @agent.workflow("pay")
    async def pay(run: Run, card: Encrypted[str]) -> Encrypted[str]:
        decision = await run.vote("Pay?", ["yes", "no"], roles=["fraud"], payload=card)
        return decision.replies["fraud"]["reason"]

    run = await mesh.start(pay, Encrypted.of("4242-4242"))
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert (await run.result(0)).reveal() == "4242-4242 is known"
    assert await places_with("4242-4242", mesh) == {}


async def test_a_gateways_wildcard_exposes_no_workflow_of_a_role(mesh):
    async with working(mesh, Desk().agent):
        assert (await Catalog(mesh, ["*"]).exposed()).keys() == {"collect", "vote", "two-at-once"}
        assert await Catalog(mesh, ["streammesh.*"]).exposed() == {}


async def good(run: Run, ballot: Ballot): ...
def blocking(run: Run, ballot: Ballot): ...
async def with_resource(run: Run, ballot: Ballot, model: object = None): ...
async def plain(ballot: Ballot): ...


@pytest.mark.parametrize(
    ("function", "options", "advice"),
    [
        (blocking, {}, "async def f"),
        (with_resource, {}, "inject resources into its steps"),
        (good, {"retries": 2}, "set them on its steps"),
        (good, {"isolation": "process"}, "set them on its steps"),
        (plain, {"version": 2}, "omit version="),
    ],
)
def test_a_wrong_declaration_says_what_to_write(function, options, advice):
    with pytest.raises(ConfigError, match=advice):
        Agent("legal").votes(**options)(function)


@pytest.mark.parametrize("functions", [(good, plain), (plain, good), (good, good)])
def test_a_role_has_one_function_for_a_topic(functions):
    agent = Agent("legal")
    agent.votes()(functions[0])
    with pytest.raises(ConfigError, match="already"):
        agent.votes()(functions[1])
