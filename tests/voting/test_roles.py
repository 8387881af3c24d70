"""With `roles=`, each answer and ballot is a task that waits for its role, and that any replica may run."""

import asyncio
import os
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass

import pytest

from streammesh import Agent, Ballot, Mesh, Message, Refuse, Run, Veto, idempotency_key, injected, solve, sync
from streammesh.errors import ConfigError, InvalidName, InvalidVote, RemoteError, RunFailed, TooFewAnswers, VoteConflict
from streammesh.gateway.catalog import Catalog
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.runs.lost_waits import LostWaits
from streammesh.testing import MeshClock, run_until_idle, working
from streammesh.voting import tally
from streammesh.voting.ballot import ballot_words
from streammesh.voting.motion import METHODS, Motion
from streammesh.voting.record import role_tasks
from tests.support.data_scan import places_with
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.seeds import SEED

pytestmark = pytest.mark.sharded
ROLES = ["legal", "risk", "sales"]


class Panel:
    """Experts that note each question. Those in ``down`` raise."""

    def __init__(self):
        self.asked, self.keys, self.down = Counter(), set(), set()

    def expert(self, role, choice="no", slots=1, **options):
        agent = Agent(role, slots=slots)

        async def reply(request):
            self.asked[role] += 1
            self.keys.add((role, idempotency_key()))
            if role in self.down:
                raise ConnectionError("the model is down")
            return choice

        agent.on("answer", **options)(reply)
        agent.votes("deal", **options)(reply)
        return agent

    def experts(self):
        return [self.expert(role) for role in ROLES]


def flows():
    agent = Agent("flows")

    @agent.workflow("collect")
    async def collect(run: Run, options: dict, payload: str = ""):
        return dict((await run.collect("answer", payload, roles=ROLES, **options)).responses)

    @agent.workflow("vote")
    async def vote(run: Run, options: dict):
        decision = await run.vote("Sign?", ["yes", "no"], topic="deal", roles=ROLES, **options)
        if not decision.decided:
            raise ValueError(f"no decision: {decision.invalid}")
        return decision.winner

    return agent


async def open_vote(mesh, ballots=0):
    async def found():
        records = [await mesh.votes.record(id) for id, fields in await mesh.votes.listed() if fields["state"] == "open"]
        return next((record for record in records if len(record.ballots) == ballots), None)

    return await eventually(found)


async def test_replicas_cast_one_ballot_and_the_vote_can_be_recounted(mesh):
    panel = Panel()
    async with working(
        mesh, panel.expert("legal"), panel.expert("risk"), *(panel.expert("sales", "yes") for _ in "abc")
    ):
        decision = await mesh.vote("Sign?", ["yes", "no"], topic="deal", roles=ROLES, quorum=3, id="v")
        assert await mesh.vote("Sign?", ["yes", "no"], topic="deal", roles=ROLES, quorum=3, id="v") == decision
        with pytest.raises(VoteConflict):
            await mesh.vote("Sign?", ["yes", "no"], topic="deal", roles=["sales"], id="v")
    assert (decision.winner, decision.tally, panel.asked) == ("no", {"yes": 1, "no": 2}, dict.fromkeys(ROLES, 1))
    assert (await mesh.votes.recount("v")).agrees


async def test_replicas_share_the_questions_within_their_slots(mesh):
    replicas, busy, together = [Agent("expert", slots=1) for _ in range(3)], set(), asyncio.Barrier(3)

    async def answer(message: Message):
        assert message.to not in busy
        busy.add(message.to)
        await together.wait()
        busy.remove(message.to)
        return message.to

    for replica in replicas:
        replica.on("Answer:v2")(answer)
    async with working(mesh, *replicas):
        found = await asyncio.gather(*(mesh.collect("Answer:v2", roles=["expert"], timeout=60) for _ in range(6)))
    assert list(Counter(answers.responses for answers in found).values()) == [2, 2, 2]


async def test_a_run_waits_without_a_deadline_and_explain_names_the_missing_role(mesh):
    panel, clock = Panel(), await MeshClock.take(mesh)
    async with working(mesh, flows(), panel.expert("legal"), panel.expert("sales")):
        run = await mesh.start("collect", options={"at_least": 2}, id="r" * 80 + ":" + "x" * 25)
        vote = await open_vote(mesh, 2)
        await reaches(run, "parked")
        await clock.jump(days=30)
        assert (await mesh.votes.close(vote.id, by="test"))[0] == "open"
        text = (await RunExplainer(mesh.store, mesh.keys).explain(run.id)).text
        assert "role risk, queued" in text
        assert "legal" not in text
        async with working(mesh, panel.expert("risk")):
            assert list(await run.result(30)) == ROLES
    assert panel.asked == dict.fromkeys(ROLES, 1)


@pytest.mark.parametrize("ending", ["early", "expected", "timeout", "stall", "cancel", "terminate"])
async def test_closing_cancels_the_unneeded_tasks(mesh, ending):
    panel, clock = Panel(), await MeshClock.take(mesh)
    limits = {"expected": {"expected": 2}, "timeout": {"timeout": 600, "at_least": 1}, "stall": {"stall": 600}}
    options = limits.get(ending, {})
    async with working(mesh, flows(), panel.expert("legal"), panel.expert("sales")):
        run = await mesh.start("vote" if ending == "early" else "collect", options=options)
        if ending not in ("early", "expected"):
            await open_vote(mesh, 2)
            await (clock.jump(minutes=11) if options else getattr(run, ending)())
        await reaches(run, "cancelled" if ending in ("cancel", "terminate") else "succeeded")
        ((id, fields),) = await mesh.votes.listed()
        assert (await mesh.task(role_tasks(fields)["risk"]).record()).state == "cancelled"
        await mesh.votes.close(id, by="test")


@pytest.mark.parametrize(("workflow", "options"), [("collect", {"at_least": 3}), ("vote", {"quorum": 3})])
async def test_retries_ask_only_the_failed_role_and_keep_its_idempotency_key(mesh, workflow, options):
    panel = Panel()
    panel.down.add("risk")
    async with working(mesh, flows(), *panel.experts(), replay_every_step=True):
        run = await mesh.start(workflow, options=options)
        for last in (False, True):
            with pytest.raises(RunFailed, match=r"risk.*ConnectionError: the model is down"):
                await run.result(30)
            if last:
                panel.down.clear()
            await run.retry()
        await run.result(30)
    assert (panel.asked, len(panel.keys)) == ({"legal": 1, "risk": 3, "sales": 1}, 3)
    assert not any(status.dead for status in await mesh.status.capabilities())


async def test_a_retry_asks_every_role_again_if_the_question_has_changed(mesh):
    def deployed(question, *roles):
        agent, experts = Agent("flows"), [Agent(role) for role in ROLES]

        @agent.workflow("ask")
        async def ask(run: Run):
            return dict((await run.collect("answer", question, roles=ROLES, at_least=3)).responses)

        for expert in experts:
            expert.on("answer")(echo if expert.name in roles else refuse)
        return working(mesh, agent, *experts)

    def echo(message: Message):
        return message.payload

    def refuse(message: Message):
        raise Refuse("unclear")

    async with deployed("old", "legal", "sales"):
        await reaches(run := await mesh.start("ask"), "failed")
    async with deployed("new", *ROLES):
        await run.retry()
        assert await run.result(30) == dict.fromkeys(ROLES, "new")


async def test_the_answers_of_a_failed_run_are_kept_for_a_week(mesh):
    panel = Panel()
    panel.down.add("risk")
    async with working(mesh, flows(), *panel.experts()):
        await reaches(await mesh.start("collect", options={"at_least": 3}), "failed")
    ((id, _),) = await mesh.votes.listed()
    # Redis expires keys by its own clock, which a test cannot move.
    for key in (mesh.keys.vote(id), mesh.keys.ballots(id), mesh.keys.vote_audit(id)):
        assert round(await mesh.store.command("TTL", key) / 86_400) == 7


async def test_a_runoff_has_a_new_idempotency_key(mesh):
    panel = Panel()
    async with working(mesh, flows(), panel.expert("legal", "yes"), panel.expert("risk"), panel.expert("sales", None)):
        await reaches(await mesh.start("vote", options={"tie": "runoff"}), "failed")
    assert (panel.asked, len(panel.keys)) == (dict.fromkeys(ROLES, 2), 6)


async def test_a_retry_keeps_the_answers_of_a_collection_that_a_siblings_failure_cancelled(mesh):
    panel, agent, failing = Panel(), Agent("flows"), [True]

    @agent.capability("check")
    async def check():
        if failing:
            await open_vote(mesh, 2)
            raise ConnectionError(failing.pop())

    @agent.workflow("both")
    async def both(run: Run):
        answers, _ = await asyncio.gather(run.collect("answer", roles=ROLES), run.call("check"))
        return len(answers.responses)

    async with working(mesh, agent, panel.expert("legal"), panel.expert("sales")):
        await reaches(run := await mesh.start("both"), "failed")
        await mesh.votes.close((await mesh.votes.listed())[0][0], by="test")
        async with working(mesh, panel.expert("risk")):
            await run.retry()
            assert await run.result(30) == 3
            assert panel.asked == dict.fromkeys(ROLES, 1)
            path = next(record["path"] for record in await run.history() if record["what"] == "collect")
            assert await (await run.fork(path)).result(30) == 3
    assert panel.asked == dict.fromkeys(ROLES, 2)


async def test_the_order_of_ballots_changes_no_outcome_of_any_method(mesh):
    dice, options, agents = random.Random(SEED), ["a", "b", "c"], [Agent(f"role{n}") for n in range(4)]

    def choice(method, case, role, among):
        own = random.Random(f"{case} {role} {among}")
        ranking = own.sample(among, len(among))
        return own.choices([ranking[:2] if method in ("approval", "ranked") else ranking[0], None], [9, 1])[0]

    async def vote(ballot: Ballot):
        await asyncio.sleep(dice.random() / 100)
        return choice(ballot.method, ballot.payload, ballot.voter, list(ballot.options))

    async def check(case, method, tie, weights):
        decision = await mesh.vote("?", options, roles=weights, method=method, tie=tie, payload=case)
        fields = {**(await mesh.votes.record(decision.id)).fields, "round": "1", "eligible": "1 2 3"}
        while True:
            rules = tally.Rules.of_fields(fields)
            among = [options[number - 1] for number in rules.eligible]
            ballots = {role: ballot_words(choice(method, case, role, among), options) for role in weights}
            if (verdict := tally.judge(rules, [*weights.items()], ballots)).outcome != "runoff":
                break
            leaders = tally.stand(rules, [*weights.items()], ballots).leaders
            fields |= {"round": "2", "eligible": " ".join(map(str, leaders))}
        assert (decision.outcome, decision.winner) == (verdict.outcome, [None, *options][verdict.winner])
        assert (await mesh.votes.recount(decision.id)).agrees
        return decision

    for agent in agents:
        agent.votes()(vote)
    ties = ("no_decision", "priority", "hash", "status_quo:b", "chair:role2", *["runoff"] * 10)
    cases = [(method, tie, {a.name: dice.choice((1, 1, 1, 2)) for a in agents}) for method in METHODS for tie in ties]
    async with working(mesh, *agents):
        decisions = await asyncio.gather(*(check(f"{SEED} {n}", *case) for n, case in enumerate(cases)))
    assert any(decision.round == 2 for decision in decisions)
    assert any(decision.reason == "early" for decision in decisions)


async def test_handlers_have_retries_timeouts_and_limits(mesh):
    agent, attempts, running = Agent("expert"), Counter(), []
    agent.limit("model", concurrency=1)

    @agent.on("answer", retries=1, limits=["model"])
    async def answer(message: Message):
        attempts[message.payload] += 1
        running.append(None)
        await asyncio.sleep(0.01)
        together = len(running)
        running.pop()
        assert attempts[message.payload] == 2
        return together

    @agent.votes(timeout=0.01)
    async def hang(ballot: Ballot):
        await asyncio.Event().wait()

    async with working(mesh, agent):
        found = await asyncio.gather(*(mesh.collect("answer", n, roles=["expert"]) for n in range(3)))
        assert "TimeoutError" in (await mesh.vote("?", ["a"], roles=["expert"])).invalid["expert"]
    assert {answers.responses for answers in found} == {(("expert", 1),)}


def isolated(request):
    return Veto("a") if isinstance(request, Ballot) else os.getpid()


@pytest.mark.costly
async def test_a_renamed_agent_answers_in_a_worker_process_under_its_new_name(mesh):
    agent = Agent("template")
    agent.votes(isolation="process")(agent.on("answer", isolation="process")(isolated))
    agent.name = "expert"
    async with working(mesh, agent):
        assert dict((await mesh.collect("answer", roles=["expert"])).responses)["expert"] != os.getpid()
        assert (await mesh.vote("?", ["a", "b"], roles=["expert"], veto=True)).tally == {"a": None, "b": 0}


@dataclass
class Model:
    name: str


async def test_included_agents_keep_their_roles_and_resources(mesh):
    def expert(role):
        agent = Agent(role)

        @agent.lifespan
        async def load() -> AsyncIterator[Model]:
            yield Model(f"{role}-model")

        @agent.on(f"only-{role}")
        @agent.on("answer")
        def answer(message: Message, model: Model, role: Model = injected) -> Model:
            assert role is model
            return model

        return agent

    host = Agent("host")
    for role in ROLES:
        host.include(expert(role))
    with pytest.raises(ConfigError, match="already has a handler"):
        host.include(expert("risk"))
    async with working(mesh, host):
        answers = await mesh.collect("answer", roles=ROLES)
        assert dict(answers.responses) == {role: {"name": f"{role}-model"} for role in ROLES}
        assert await mesh.request("only-risk") == {"name": "risk-model"}
        with pytest.raises(RemoteError, match="ask them with roles="):
            await mesh.request("answer")
        assert await Catalog(mesh, ["*"]).exposed() == {}


@pytest.mark.leaves_work
@pytest.mark.parametrize(("how", "error"), [("refuse", "not my field"), ("large", "larger than 1 MiB")])
async def test_a_role_that_cannot_answer_gives_its_reason(mesh, how, error):
    agent = Agent("expert")

    @agent.on("answer")
    async def answer(message: Message):
        if how == "refuse":
            raise Refuse("not my field")
        return "x" * 2**21

    async with working(mesh, agent):
        with pytest.raises(TooFewAnswers, match=error):
            await mesh.collect("answer", roles=["expert"])


async def test_a_refusal_with_retry_after_only_postpones_the_answer(mesh):
    agent, refusals = Agent("expert"), [Refuse("warming up", retry_after=0.01)]

    @agent.on("answer")
    async def answer(message: Message):
        if refusals:
            raise refusals.pop()
        return "ready"

    async with working(mesh, agent):
        assert (await mesh.collect("answer", roles=["expert"])).responses == (("expert", "ready"),)


@pytest.mark.parametrize(
    ("choice", "why"), [("yes", "no such option"), (["no", "yes"], "more than one option"), (Veto("no"), "has no veto")]
)
async def test_a_ballot_that_breaks_the_rules_is_not_counted(mesh, choice, why):
    async with working(mesh, Panel().expert("risk", choice)):
        decision = await mesh.vote("Sign?", ["yes", "no"], topic="deal", roles=["risk"], barred={"risk": ["yes"]})
    assert decision.outcome == "no_quorum"
    assert why in decision.invalid["risk"]


@pytest.mark.parametrize("how", ["cancelled", "deleted"])
@pytest.mark.leaves_work
async def test_a_run_does_not_wait_for_a_task_that_is_gone(mesh, how):
    panel = Panel()
    async with working(mesh, flows(), panel.expert("legal"), panel.expert("sales")):
        run = await mesh.start("collect", options={"at_least": 2})
        task = role_tasks((await open_vote(mesh, 2)).fields)["risk"]
        await (mesh.task(task).cancel() if how == "cancelled" else mesh.store.command("DEL", mesh.keys.task(task)))

        async def ended():
            live = [agent.id for agent in await mesh.agents()]
            if how == "deleted":
                await LostWaits(mesh.store, mesh.keys).repair(mesh.keys.shard_of(run.id), live, 0)
            return (await run.head()).state.final

        await eventually(ended)
        assert list(await run.result()) == ["legal", "sales"]


async def test_an_answer_after_the_deadline_does_not_count(mesh):
    clock = await MeshClock.take(mesh)
    id = await mesh.votes.open_for_roles(Motion.make("?", ["no"], topic="deal", deadline=60), ["legal"])
    await mesh.store.command("ZREM", mesh.keys.due(mesh.keys.shard_of(id)), f"vote {id}")
    await clock.jump(minutes=2)
    assert (await run_until_idle(mesh, Panel().expert("legal"))).succeeded == 1
    assert (await mesh.votes.decision(id)).outcome == "no_quorum"


async def test_erasing_a_run_removes_its_questions_and_answers(mesh):
    panel, secret = Panel(), f"secret-of-{mesh.namespace}"
    panel.down.add("sales")
    async with working(mesh, flows(), panel.expert("legal", secret), panel.expert("sales")):
        await mesh.start("collect", {"options": {"at_least": 1}, "payload": secret}, headers={"customer": "ada"})
        await open_vote(mesh, 2)
    assert await places_with(secret, mesh)
    await mesh.erase(header={"customer": "ada"})
    assert await places_with(secret, mesh) == {}


@pytest.mark.costly
async def test_solve_takes_roles_and_works_in_memory():
    def member(role):
        agent = Agent(role)
        agent.on("brainstorm")(lambda message: f"idea of {role}")
        agent.on("critique")(lambda message: "fine")
        agent.votes("solve")(lambda ballot: ballot.options[-1])
        agent.capability("build")(lambda problem, idea, critiques: f"{role} built the {idea}")
        agent.workflow("solve")(solve)
        return agent

    async with Mesh.connect("memory://") as mesh:
        run = await mesh.start("solve", problem="?", roles=ROLES, implement="build")
        await run_until_idle(mesh, *map(member, [*ROLES, "legal"]))
        solved = await run.result(5)
    assert [idea["author"] for idea in solved["ideas"]] == ROLES
    assert (solved["owner"], solved["result"]) == ("sales", "sales built the idea of sales")


async def test_the_sync_client_takes_roles(mesh):
    def ask():
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            decision = client.vote("?", ["yes", "no"], topic="deal", roles={"risk": 2}, method="weighted")
            return decision.support, client.collect("answer", roles=["risk"]).responses

    async with working(mesh, Panel().expert("risk")):
        assert await asyncio.to_thread(ask) == (2, (("risk", "no"),))


async def test_invalid_roles_open_nothing(mesh):
    for options, text in [
        ({"roles": "legal"}, "expected a list"),
        ({"roles": []}, "roles= is empty"),
        ({"roles": ["Legal"]}, "invalid agent name"),
        ({"roles": ["risk", "legal", "legal"]}, "'legal' is listed twice"),
        ({"roles": {"legal": 1.5}}, "invalid weight"),
        ({"voters": ["legal"]}, "omit voters="),
        ({"method": "weighted"}, "needs weights: roles="),
        ({"barred": {"legal.1": ["a"]}}, "not in roles="),
        ({"id": "v" * 121}, "at most 120"),
    ]:
        with pytest.raises((InvalidVote, InvalidName), match=text):
            await mesh.vote("?", ["a", "b"], **{"roles": ROLES, **options})
    with pytest.raises(InvalidVote, match="exceeds the number of roles"):
        await mesh.collect("answer", roles=ROLES, at_least=4)
    assert await mesh.votes.listed() == []


async def test_a_retry_asks_the_role_whose_error_left_a_vote_undecided(mesh):
    panel = Panel()
    panel.down.add("risk")
    async with working(mesh, flows(), panel.expert("legal"), panel.expert("risk"), panel.expert("sales", "yes")):
        await reaches(run := await mesh.start("vote", options={}), "failed")
        panel.down.clear()
        await run.retry()
        assert await run.result(30) == "no"
    assert panel.asked == {"legal": 1, "risk": 2, "sales": 1}


async def test_a_collection_ends_at_the_deadline_of_the_task_that_asks(mesh):
    agent, clock = Agent("desk"), await MeshClock.take(mesh)

    @agent.capability("ask")
    async def ask():
        with pytest.raises(TooFewAnswers):
            await mesh.collect("answer", roles=ROLES)

    async with working(mesh, agent):
        task = await mesh.enqueue("ask", deadline=600)
        vote = await open_vote(mesh)
        assert vote.fields["deadline"] == (await task.record()).fields["deadline"]
        await clock.jump(minutes=11)
        await mesh.votes.close(vote.id, by="test")
        assert (await mesh.votes.record(vote.id)).fields["state"] == "no_quorum"


async def test_a_decision_has_the_choices_of_roles_but_no_new_field(mesh):
    panel, agent = Panel(), Agent("flows")
    experts = [panel.expert(role, choice) for role, choice in zip(ROLES, (["b", "a"], ["b"], None), strict=True)]
    rules = {"topic": "deal", "method": "ranked", "quorum": 3}

    @agent.workflow("rank")
    async def rank(run: Run) -> list:
        decision = await run.vote("Which?", ["a", "b"], roles=ROLES, **rules)
        return [decision.choices, decision, await run.step(lambda copy: copy.winner, decision)]

    mesh.testing_hooks.replays_every_step = True
    async with working(mesh, agent, *experts):
        choices, stored, winner = await (await mesh.start(rank)).result(30)
        by_process = await mesh.vote("Which?", ["a", "b"], **rules)
    assert (choices, winner) == ({"legal": ["b", "a"], "risk": ["b"]}, "b")
    assert by_process.choices is None
    assert not [name for name in (*stored, *asdict(by_process)) if "choices" in name]
