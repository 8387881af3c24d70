"""A 20 MiB payload and result: the longest Redis command, and the agent's memory."""

from __future__ import annotations

import asyncio
import random
import sys
import uuid
from collections.abc import Callable
from pathlib import Path

from ops.bench.figures import Figure
from ops.bench.process import Server, quiet
from ops.bench.workload_size import Size
from streammesh import Mesh

MIB = 1024 * 1024
LARGE = 20 * MIB
AGENT = """
import sys
from streammesh import Agent
agent = Agent("echo")
@agent.capability("echo")
async def echo(text: str) -> str:
    return text
agent.run(sys.argv[1], namespace=sys.argv[2])
"""


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Echo strings of 1 MiB and 20 MiB. They consist of random hex digits, which compress to about half."""
    rounds = []
    for turn in range(size.rounds):
        say(f"large values, round {turn + 1} of {size.rounds}")
        quiet(size.patience)
        with Server() as server:
            rounds.append(asyncio.run(_round(server.url)))
    return [
        Figure.at_most("longest command, 20 MiB task over 1 MiB task", "times", [ratio for ratio, _ in rounds], 2),
        Figure.at_most("agent's peak memory growth over a 20 MiB value", "times", [grown for _, grown in rounds], 6),
    ]


async def _round(url: str) -> tuple[float, float]:
    namespace = f"large-{uuid.uuid4().hex[:8]}"
    async with Mesh.connect(url, namespace=namespace) as mesh:
        agent = await asyncio.create_subprocess_exec(
            sys.executable, "-c", AGENT, url, namespace, stderr=asyncio.subprocess.DEVNULL
        )
        try:
            await mesh.store.command("CONFIG", "SET", "slowlog-log-slower-than", 0, "slowlog-max-len", 10_000)
            await _longest_command(mesh, 100)
            before = _memory(agent.pid, "VmRSS")
            inline = await _longest_command(mesh, MIB - 100)
            large = await _longest_command(mesh, LARGE)
            return large / inline, (_memory(agent.pid, "VmHWM") - before) / LARGE
        finally:
            agent.kill()
            await agent.wait()


async def _longest_command(mesh: Mesh, size: int) -> int:
    """Echo a string of ``size`` bytes, and return the microseconds of the longest Redis command during the call."""
    text = random.randbytes(size // 2).hex()
    await mesh.store.command("SLOWLOG", "RESET")
    assert await mesh.call("echo", text=text, timeout=120) == text
    return max(int(entry[2]) for entry in await mesh.store.command("SLOWLOG", "GET", -1))


def _memory(pid: int, field: str) -> int:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(status[field].split()[0]) * 1024
