"""The agents of test_panels.py: `python -m tests.chaos.panel_app URL NAMESPACE POOL START_SECONDS`."""

import asyncio
import random
import sys

from streammesh import Agent, Ballot, Bid, CallForBids, Mesh, Message, Refusal, Run, Veto, injected
from streammesh.voting.motion import METHODS

ROLES = {"legal": 2, "risk": 1, "sales": 1}
MODELS = ("large", "small")
POOLS = ("flows", *ROLES, *MODELS)
WORK_S = 0.02


def pool(name, start_seconds):
    agent = Agent(name, slots=1, grace=0.01)

    @agent.lifespan
    async def load(mesh: Mesh):
        await asyncio.sleep(start_seconds)
        yield mesh

    (flows if name == "flows" else expert if name in ROLES else model)(agent)
    return agent


def flows(agent):
    async def announce(deal: int, mesh: Mesh = injected):
        await mesh.publish("deals", {"deal": deal})

    @agent.workflow("panel")
    async def panel(run: Run, deal: int):
        dice = random.Random(deal)
        answers = await run.collect("answer", deal, roles=list(ROLES), at_least=2)
        decision = await run.vote(
            "Which plan?",
            sorted({answer for _, answer in answers.responses}),
            topic="plan",
            roles=ROLES,
            payload=deal,
            method=dice.choice(list(METHODS)),
            tie=dice.choice(("no_decision", "hash", "runoff", "chair:risk")),
            veto=dice.random() < 0.2,
        )
        author = await run.auction("write", model=dice.choice(MODELS), window=0.5)
        await run.step(announce, deal)
        return [answers.responses, answers.refused, decision.outcome, decision.winner, author]


def expert(agent):
    async def think(mesh, vote, deal, round):
        question = f"{agent.name} {deal} {round}"
        # Read the round last, because a cancelled attempt may see the ballot of the runoff.
        reads = [("HEXISTS", mesh.keys.ballots(vote), agent.name), ("HGET", mesh.keys.vote(vote), "round")]
        if await mesh.store.commands(reads) == [1, str(round or 1)]:
            await mesh.store.command("SADD", mesh.keys.user("asked-again", 0), question)
        await mesh.store.command("HINCRBY", mesh.keys.user("asked", 0), question, 1)
        await asyncio.sleep(WORK_S)
        return random.Random(question)

    @agent.on("answer")
    async def answer(message: Message):
        dice = await think(message.mesh, message.headers["vote"], message.payload, 0)
        if agent.name == "sales" and dice.random() < 0.1:
            raise ValueError("no opinion")
        return dice.choice("abcd")

    @agent.votes("plan")
    async def choose(ballot: Ballot, mesh: Mesh = injected):
        dice = await think(mesh, ballot.vote, ballot.payload, ballot.round)
        ranking = dice.sample(ballot.options, len(ballot.options))
        choice = ranking[:2] if ballot.method in ("approval", "ranked") else ranking[0]
        return dice.choices([choice, None, Veto(ranking[0])], [8, 1, 1])[0]


def model(agent):
    @agent.capability("write")
    async def write(model: str):
        await asyncio.sleep(WORK_S)
        return agent.name

    @agent.bids("write")
    async def bid(call: CallForBids):
        return Bid() if call.payload["model"] == agent.name else Refusal("another model is loaded")

    @agent.topic("deals")
    @agent.capability(f"index-{agent.name}")
    async def index(deal: int, mesh: Mesh = injected):
        await mesh.store.command("SADD", mesh.keys.user("indexed", 0), f"{agent.name} {deal}")


if __name__ == "__main__":
    url, namespace, name, start_seconds = sys.argv[1:]
    sys.exit(pool(name, float(start_seconds)).run(url, namespace=namespace))
