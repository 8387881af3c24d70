"""A panel with one role from each framework. All use OpenAI's client with its defaults, and OPENAI_BASE_URL."""

import os

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI

from streammesh import Agent, Ballot, Run
from streammesh.integrations.langgraph import run_graph
from streammesh.integrations.openai_agents import run_agent
from streammesh.integrations.pydantic_ai import MeshDurability

# The SDK would send traces to OpenAI.
agents.set_tracing_disabled(True)


def read(page: str) -> str:
    """Return a page of the contract."""
    with open(os.environ["CALL_LOG"], "a") as log:
        log.write(f"{page}\n")
    return "fine"


lawyer = pydantic_ai.Agent("openai-chat:legal", name="lawyer", tools=[read], capabilities=[MeshDurability()])
analyst = agents.Agent("analyst", model="risk", tools=[agents.function_tool(read)])
seller = create_agent(ChatOpenAI(model="sales"), [read])
legal, risk, sales, agent = Agent("legal"), Agent("risk"), Agent("sales"), Agent("panel")


@legal.votes()
async def ask_lawyer(run: Run, ballot: Ballot) -> str:
    return (await lawyer.run(ballot.question)).output


@risk.votes()
async def ask_analyst(run: Run, ballot: Ballot) -> str:
    return (await run_agent(run, analyst, ballot.question)).final_output


@sales.votes()
async def ask_seller(run: Run, ballot: Ballot) -> str:
    return (await run_graph(run, seller, {"messages": [("user", ballot.question)]}))["messages"][-1].text


@agent.workflow("review")
async def review(run: Run, deal: str) -> list:
    decision = await run.vote(deal, ["yes", "no"], roles=["legal", "risk", "sales"], hear_all=True)
    return [decision.require(), dict(decision.invalid)]


for role in (legal, risk, sales):
    agent.include(role)
