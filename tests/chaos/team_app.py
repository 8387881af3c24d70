"""The durable panel of test_panels.py: `python -m tests.chaos.team_app URL NAMESPACE POOL START_SECONDS`.

Two roles are LLM agents, one is a person and one is a plain function. Each model call and tool logs a unique token, and
puts it in its result. A journal that contains the token has therefore recorded that very call.
"""

import asyncio
import json
import os
import random
import secrets
import sys

import pydantic
import pydantic_ai
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import ModelResponse, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from streammesh import Agent, Ballot, Mesh, Run
from streammesh.integrations.pydantic_ai import MeshDurability

WEIGHTS = {"legal": 2, "risk": 1, "sales": 1, "boss": 1}
EXPERTS = ("legal", "risk")
POOLS = (*EXPERTS, "desk")
OPTIONS = ("sign", "reject")
#: The steps of an expert: a model call, a tool and another model call.
STEPS = ("plan", "search", "judge")
WORK_S = 0.05


class Verdict(pydantic.BaseModel):
    choice: str
    reason: str


def opinion(role, deal):
    return random.Random(f"{role} {deal}").choice(OPTIONS)


def pool(name, start_seconds):
    agent, opened = Agent(name, slots=2, grace=0.01), []

    @agent.lifespan
    async def load(mesh: Mesh):
        await asyncio.sleep(start_seconds)
        opened.append(mesh)
        yield

    async def work(case, step):
        [mesh], (deal, run), token = opened, case.split(), secrets.token_hex(8)
        throttled = await mesh.store.command("SISMEMBER", mesh.keys.user(f"throttled-{deal}", 0), f"{name} {step}")
        call = {"role": name, "deal": int(deal), "step": step, "run": run, "token": token, "pid": os.getpid()}
        await mesh.store.command("RPUSH", mesh.keys.user("calls", 0), json.dumps(call | {"throttled": throttled}))
        await asyncio.sleep(WORK_S)
        if throttled:
            raise ModelHTTPError(429, "scripted")
        return token

    expert(agent, work) if name in EXPERTS else desk(agent)
    return agent


def expert(agent, work):
    async def model(messages, info):
        case = messages[0].parts[-1].content
        if len(messages) == 1:
            return ModelResponse([ToolCallPart("search", {"case": case}, await work(case, "plan"))])
        verdict = {"choice": opinion(agent.name, case.split()[0]), "reason": await work(case, "judge")}
        return ModelResponse([ToolCallPart(info.output_tools[0].name, verdict)])

    async def search(case: str) -> str:
        return await work(case, "search")

    durability = MeshDurability(retries=1)
    llm = pydantic_ai.Agent(
        FunctionModel(model), name=agent.name, output_type=Verdict, tools=[search], capabilities=[durability]
    )

    @agent.votes("deal")
    async def assess(run: Run, ballot: Ballot) -> Verdict:
        return (await llm.run(f"{ballot.payload} {run.id}")).output


def desk(agent):
    sales, boss = Agent("sales"), Agent("boss")

    @sales.votes("deal")
    async def estimate(ballot: Ballot) -> str:
        return opinion("sales", ballot.payload)

    @boss.votes("deal")
    async def person(run: Run, ballot: Ballot) -> str:
        return await run.ask(ballot.question, options=ballot.options, to=str(ballot.payload))

    @agent.workflow("review")
    async def review(run: Run, deal: int) -> str:
        decision = await run.vote("Sign?", OPTIONS, topic="deal", roles=WEIGHTS, payload=deal, missing="block")
        return decision.require()

    agent.include(sales)
    agent.include(boss)


if __name__ == "__main__":
    url, namespace, name, start_seconds = sys.argv[1:]
    sys.exit(pool(name, float(start_seconds)).run(url, namespace=namespace))
