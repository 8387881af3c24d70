"""The cost of idle agents on a hosted Redis: their commands, traffic and connections."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from ops.bench import timing_clients
from ops.bench.figures import Figure
from ops.bench.process import Server, until
from ops.bench.workload_size import Size

__all__ = ["measure"]

#: The number of agents, the server's other connections, and whether it allows CLIENT UNBLOCK.
CASES = {
    "one agent": (1, 0, True),
    "one agent, no CLIENT UNBLOCK": (1, 0, False),
    "two agents": (2, 0, True),
    "two agents, 200 other connections": (2, 200, True),
}
MONTH_S = 30 * 86_400


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure each case once. The figures are totals for all of its agents, which serve tasks and workflows."""
    figures = []
    for name, case in CASES.items():
        say(f"hosted: {name}")
        commands, traffic, connections = _idle(*case, seconds=3 * size.idle)
        figures += [
            Figure.shown(f"{name}: commands", "/s", [commands]),
            Figure.shown(f"{name}: traffic", "GB/month", [traffic * MONTH_S / 1e9]),
            Figure.shown(f"{name}: connections", "open", [connections]),
        ]
    return figures


def _idle(agents: int, others: int, can_unblock: bool, *, seconds: float) -> tuple[float, float, int]:
    """Return the commands and bytes per second, and the open connections. Commands inside scripts do not count."""
    with Server() as server, ExitStack() as stack:
        if not can_unblock:
            server.client.execute_command("ACL", "SETUSER", "default", "-client|unblock")
        for _ in range(others):
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        for _ in range(agents):
            server.child("flows-agent").ready().say("go")
        until(lambda: asyncio.run(timing_clients.ready(server.url)) == agents, 30.0, "the agents are ready", pause=0.1)
        # Let the start pass, in which the agents send their scripts.
        time.sleep(seconds / 2)
        # MONITOR's own output would count as traffic, so the two measurements take turns.
        commands = len(server.overheard(seconds)) / seconds
        before, began = _bytes(server), time.monotonic()
        time.sleep(seconds)
        traffic = (_bytes(server) - before) / (time.monotonic() - began)
        clients: Any = server.client.client_list()
        return commands, traffic, sum(bool(client["name"]) for client in clients)


def _bytes(server: Server) -> int:
    stats: Any = server.client.info("stats")
    return int(stats["total_net_input_bytes"] + stats["total_net_output_bytes"])
