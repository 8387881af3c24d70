"""Workflows whose journals have a chosen length and size. Run the agent as `python -m … URL MESH`."""

from __future__ import annotations

import random
import sys

from streammesh import Agent, Run


async def write(seed: str, size: int) -> str:
    return "".join(random.Random(seed).choices('ab é\n\0"\\💡', k=size))


async def report(run: Run, seed: str = "", steps: int = 3, size: int = 200, then: str = "") -> str:
    pages = [await run.step(write, f"{seed} {n}", size) for n in range(steps)]
    if then == "child":
        await run.child("report", seed=f"appendix of {seed}")
    elif then == "wait":
        await run.signal("go")
    elif then == "fail":
        raise ValueError("no paper")
    return pages[-1]


def make_agent(**options) -> Agent:
    agent = Agent("press", **options)
    agent.workflow("report")(report)
    agent.workflow("draft", archive=False)(report)
    return agent


if __name__ == "__main__":
    make_agent(lease=3.0).run(sys.argv[1], namespace=sys.argv[2])
