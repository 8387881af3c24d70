"""An agent that calls the example agent through a gateway. As a process, it reads the URL from the environment."""

import os

from streammesh import Agent, Run
from streammesh.gateway import declare_a2a_agent, declare_mcp_tool
from tests.gateway.gateways import ADA


def calling_agent(protocol: str, url: str, *names: str, **options) -> Agent:
    agent = Agent("calling", slots=1)
    options = {"headers": {"Authorization": f"Bearer {ADA}"}, "to": "operators", **options}
    for name in names:
        if protocol == "mcp":
            declare_mcp_tool(agent, name, f"{url}/mcp", **options)
        else:
            declare_a2a_agent(agent, name, url, skill=name, **options)

    @agent.workflow("relay")
    async def relay(run: Run, name: str, arguments: dict):
        return await run.child(f"outbound.{name}", arguments)

    @agent.capability("ping")
    async def ping() -> str:
        return "pong"

    return agent


if "OUTBOUND_TEST_GATEWAY" in os.environ:
    chosen = {"idempotent": True} if os.environ.get("OUTBOUND_TEST_IDEMPOTENT") else {}
    agent = calling_agent(*os.environ["OUTBOUND_TEST_GATEWAY"].split(), "approve", **chosen)
