"""One process of a benchmark: ``python -m ops.bench.child ROLE URL OPTIONS``. `ops.bench.process` starts it.

It prints ``"ready"`` once it has connected, waits for the line ``go``, and prints its figures as JSON lines. The roles
that measure a floor use only redis-py, on the same event loop as streammesh (uvloop if it is installed).
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from typing import Any

__all__: list[str] = []


def say(what: Any) -> None:
    """Send a JSON line to the parent process."""
    print(json.dumps(what), flush=True)


async def heard() -> str:
    """Return the next line from the parent process."""
    return (await asyncio.to_thread(sys.stdin.readline)).strip()


async def main(role: str, url: str, options: dict[str, Any]) -> None:
    # Import only this role, so that other roles do not inflate an agent's memory.
    roles: dict[str, Callable[..., Awaitable[None]]]
    if role in ("bare", "bare-task"):
        from ops.bench import bare_client

        roles = bare_client.ROLES
    elif role == "agent":
        from ops.bench import noop_agent

        roles = noop_agent.ROLES
    elif role in ("flows-agent", "flows"):
        from ops.bench import run_agents

        roles = run_agents.ROLES
    elif role == "dbos":
        from ops.bench import dbos_comparison

        roles = dbos_comparison.ROLES
    elif role in ("gateway", "gateway-agent"):
        from ops.bench import gateway

        roles = gateway.ROLES
    elif role in ("llm-agent", "graph"):
        from ops.bench import graphs, llm_agents

        roles = llm_agents.ROLES | graphs.ROLES
    elif role == "many-types":
        from ops.bench import task_types

        roles = task_types.ROLES
    elif role == "fleet":
        from ops.bench import fleet

        roles = fleet.ROLES
    elif role in ("replica", "panels"):
        from ops.bench.roles import ROLES

        roles = ROLES
    else:
        from ops.bench import timing_clients

        roles = timing_clients.ROLES
    await roles[role](url, say, heard, **options)


def run() -> None:
    try:
        import uvloop
    except ImportError:
        factory = None
    else:
        factory = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))


if __name__ == "__main__":
    run()
