"""A panel of an LLM agent, a rule with a veto and a person: `python -m tests.scenarios.insurance_app URL NAMESPACE
PROMPT LOG`. It sets no option for safety. Each side effect appends a line to LOG."""

import asyncio
import sys

import pydantic_ai
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel

from streammesh import Agent, Ballot, Mesh, Run, TaskContext
from streammesh.integrations.pydantic_ai import MeshDurability

URL, NAMESPACE, PROMPT, LOG = sys.argv[1:]
OPTIONS = ["pay", "deny"]
agent, expert, rules, adjuster = Agent("claims"), Agent("expert"), Agent("rules"), Agent("adjuster")


def note(line):
    with open(LOG, "a") as file:
        print(line, file=file)


async def model(messages, info):
    note(f"model {messages[0].parts[-1].content}")
    return ModelResponse([TextPart("pay")])


llm = pydantic_ai.Agent(FunctionModel(model), name="expert", capabilities=[MeshDurability()])


async def summarize(prompt: str, name: str) -> str:
    note(f"{prompt} {name}")
    return name


@expert.votes()
async def judge(run: Run, ballot: Ballot[dict]) -> str:
    return (await llm.run(ballot.payload["name"], instructions=PROMPT)).output


@rules.votes()
async def check(ballot: Ballot[dict]) -> str:
    return "deny" if ballot.payload["euros"] > 1000 else "pay"


@adjuster.votes()
async def ask(run: Run, ballot: Ballot[dict]) -> str:
    return await run.ask(ballot.question, options=OPTIONS, to="adjusters", data=ballot.payload)


@agent.capability("mail")
async def mail(name: str, outcome: str) -> None:
    note(f"{outcome} {name}")


@agent.capability("settle")
async def settle(ctx: TaskContext, name: str, outcome: str) -> None:
    await ctx.mesh.call(mail, name, outcome)


@agent.workflow("claim")
async def claim(run: Run, name: str, euros: int) -> str:
    case = {"name": await run.step(summarize, PROMPT, name), "euros": euros}
    roles = {"expert": 1, "rules": 1, "adjuster": 3}
    decision = await run.vote("Pay?", OPTIONS, roles=roles, payload=case, veto={"rules": "deny"})
    await run.call(settle, name, decision.require())
    return decision.require()


async def main():
    for role in (expert, rules, adjuster):
        agent.include(role)
    async with Mesh.connect(URL, namespace=NAMESPACE) as mesh:
        await agent.serve(mesh)


asyncio.run(main())
