"""A ledger outside the mesh, in which agent processes record their attempts, and the checks on that ledger."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

__all__ = ["APP", "Ledger"]

#: The source of an agent process. Its arguments are the URL, the namespace and the ledger path.
APP = """
import asyncio, os, sys, time
from streammesh import Agent, Run, TaskContext

url, namespace, ledger = sys.argv[1:]
agent = Agent("caller", slots=4, lease=1.0, grace=1.0)  # no race: any lease may expire
agent.limit("api", concurrency=3)
agent.limit("chat", each="key", strict=True)
book = os.open(ledger, os.O_WRONLY | os.O_APPEND)

def note(word, n, ctx):
    # One write of a line: processes do not mix theirs.
    line = f"{word} {ctx.capability} {n} {ctx.id} {ctx.attempt} {ctx.key or '-'} {time.monotonic()}"
    os.write(book, line.encode() + b"\\n")

@agent.capability("ask", limits=["api"])
async def ask(n: int, ctx: TaskContext) -> int:
    note("begin", n, ctx)
    await asyncio.sleep(0.03)
    note("end", n, ctx)
    return n

@agent.capability("say", limits=["chat"], retries=8)
async def say(n: int, ctx: TaskContext) -> None:
    note("begin", n, ctx)
    await asyncio.sleep(0.01)
    note("end", n, ctx)
    if n % 5 == 0 and ctx.failures == 0:
        raise RuntimeError("once more")

@agent.workflow("survey")
async def survey(run: Run, first: int) -> list[int]:
    return await run.map("ask", [{"n": first + n} for n in range(3)])

agent.run(url, namespace=namespace)
"""


@dataclass
class _Attempt:
    n: int
    key: str
    begun: float
    ended: float = math.inf


class Ledger:
    """The attempts of one capability, in the order in which the handlers recorded them."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def __len__(self) -> int:
        return len(self.path.read_bytes().splitlines())

    def attempts(self, capability: str) -> list[_Attempt]:
        """Return the attempts, each limited to the time in which it owned its task.

        An attempt ends when the next attempt starts. By then its agent was killed, or was frozen and lost the task.
        """
        found: dict[str, dict[int, _Attempt]] = defaultdict(dict)
        for line in self.path.read_text().splitlines():
            word, name, n, id, attempt, key, at = line.split()
            if name == capability and word == "begin":
                found[id][int(attempt)] = _Attempt(int(n), key, float(at))
            elif name == capability:
                found[id][int(attempt)].ended = float(at)
        own = []
        for tries in found.values():
            until = math.inf
            for _, one in sorted(tries.items(), reverse=True):
                one.ended = min(one.ended, until)
                until = min(until, one.begun)
                own += [one] if one.begun < one.ended else []
        assert all(one.ended < math.inf for one in own)
        return own

    def most_at_once(self, capability: str) -> dict[str, int]:
        """Map each key to its highest number of concurrent tasks."""
        events = [event for one in self.attempts(capability) for event in ((one.begun, 1, one), (one.ended, -1, one))]
        now: dict[str, int] = defaultdict(int)
        most: dict[str, int] = defaultdict(int)
        for _, step, one in sorted(events, key=lambda event: event[:2]):
            now[one.key] += step
            most[one.key] = max(most[one.key], now[one.key])
        return most

    def order(self, capability: str) -> dict[str, list[int]]:
        """Map each key to its tasks, in the order in which they first started."""
        order: dict[str, list[int]] = defaultdict(list)
        for one in sorted(self.attempts(capability), key=lambda one: one.begun):
            if one.n not in order[one.key]:
                order[one.key].append(one.n)
        return order
