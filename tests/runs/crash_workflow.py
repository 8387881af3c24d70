"""A small workflow that uses every feature, and an agent process that kills itself at a chosen commit.

python -m tests.runs.crash_workflow URL NAMESPACE before|after|never COMMIT
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import redis

from streammesh import Agent, Mesh, Run
from streammesh.store.link import Link, ServerLinks
from streammesh.store.store import Store

#: A claim whose reply is lost returns after half a lease, and one test loses a dozen in turn.
LEASE = 5.0
RESULT = [2, "done", "told", {"kid": 4}]


def make_agent(url: str, namespace: str) -> Agent:
    agent = Agent("teller", slots=4, lease=LEASE, grace=1.0)

    def deed(name: str) -> str:
        with redis.Redis.from_url(url) as client:
            client.rpush(f"deeds:{namespace}", name)
        return name

    @agent.capability("double")
    async def double(n: int) -> int:
        return 2 * n

    @agent.workflow("kid")
    async def kid(run: Run, n: int) -> Mapping[str, int]:
        return {"kid": await run.call("double", n=n)}

    @agent.workflow("tale")
    async def tale(run: Run) -> Sequence[Any]:
        doubled = await run.call("double", n=1)
        done = await run.step(deed, "done")
        await run.sleep(0.02)
        said = await run.signal("word")
        child = await run.child("kid", n=2)
        return [doubled, done, said, child]

    @agent.workflow("wide")
    async def wide(run: Run) -> Sequence[Any]:
        """For forks: something is open all the time."""
        waiting = asyncio.create_task(run.call("nobody"))
        return [await run.call("double", n=1), await run.call("double", n=2), await waiting]

    return agent


def die_at(when: str, commit: int) -> None:
    """SIGKILL to this process around one run_commit."""
    run = Store.run
    seen = 0

    async def counted(
        self: Store,
        name: str,
        keys: Sequence[Any],
        args: Sequence[Any],
        link: Link | ServerLinks | None = None,
        *rest: Any,
        **options: Any,
    ) -> Any:
        nonlocal seen
        if name != "run_commit" or link is None:
            return await run(self, name, keys, args, link, *rest, **options)
        seen += 1
        mine = seen == commit
        if mine and when == "before":
            os.kill(os.getpid(), signal.SIGKILL)
        reply = await run(self, name, keys, args, link, *rest, **options)
        if mine and when == "after":
            os.kill(os.getpid(), signal.SIGKILL)
        return reply

    Store.run = counted  # type: ignore[method-assign]


async def main(url: str, namespace: str, when: str, commit: str) -> None:
    if when != "never":
        die_at(when, int(commit))
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await make_agent(url, namespace).serve(mesh)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
