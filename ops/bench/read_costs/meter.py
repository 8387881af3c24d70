"""Runs one read with a new client, and counts what Redis did for it."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from html import unescape
from typing import Any

from ops.bench.read_costs import reads
from ops.bench.read_costs.stock import PROTOCOLS, TOKEN, client_of, command_output, gateway_client
from streammesh import Mesh

_MCP_VERSION = "2026-07-28"
_MCP_META = {"io.modelcontextprotocol/protocolVersion": _MCP_VERSION, "io.modelcontextprotocol/clientCapabilities": {}}


@dataclass(frozen=True, slots=True)
class Cost:
    """The commands including those in scripts, the bytes that Redis sent, and the bytes of the answer."""

    commands: int
    sent: int
    answer: int
    #: Whether a console page does not refresh itself.
    final: bool = False


async def _follow(client: Any, route: str) -> str:
    """Return the path at the end of a route of `reads.CONSOLE`."""
    path, *steps = route.split(" > ")
    for text, _, word in (step.partition(" : ") for step in steps):
        main = (await client.get(path)).text.partition("<main")[2]
        links = [link for link in map(unescape, re.findall(r'href="([^"]*)"', main)) if text in link]
        found = [link for link in dict.fromkeys(links) if not word or word in (await client.get(link)).text]
        if not found:
            raise RuntimeError(f"{path} has no link with {text} {word}")
        path = found[0]
    return path


class Meter:
    """Measures reads on a server that has no other clients. The environment names the mesh."""

    def __init__(self, redis: Any) -> None:
        self._redis = redis

    def rows(self) -> Iterator[tuple[str, str, Callable[[], Cost]]]:
        """Yield the interface, the name and the measurement of each read."""
        for name, read in reads.API.items():
            yield "Python API", name, partial(self._with_mesh, partial(self._api, read))
        for request in reads.GATEWAY:
            if isinstance(request, str) or request[0] in PROTOCOLS:
                name = request if isinstance(request, str) else " ".join(map(str, filter(None, request)))
                yield "Gateway", name, partial(self._with_mesh, partial(self._gateway, request))
        for line in reads.CLI:
            yield "CLI", line, partial(self._cli, line)
        for route in reads.CONSOLE:
            yield "Console", route, partial(self._with_mesh, partial(self._console, route))

    def _start(self) -> None:
        self._redis.config_resetstat()

    def _cost(self, answer: str) -> Cost:
        info = self._redis.info("all")
        own = ("cmdstat_config", "cmdstat_config|resetstat")
        commands = sum(row["calls"] for name, row in info.items() if name.startswith("cmdstat_") and name not in own)
        return Cost(commands, info["total_net_output_bytes"] - len("+OK\r\n"), len(answer.encode()))

    def _with_mesh(self, measure: Callable[[Mesh], Awaitable[Cost]]) -> Cost:
        async def connected() -> Cost:
            async with Mesh.connect() as mesh:
                return await measure(mesh)

        return asyncio.run(connected())

    async def _api(self, read: Callable[[Mesh], Awaitable[Any]], mesh: Mesh) -> Cost:
        self._start()
        return self._cost(repr(await read(mesh)))

    async def _gateway(self, request: str | tuple[str, str, dict[str, Any]], mesh: Mesh) -> Cost:
        async with gateway_client(mesh) as client:
            if isinstance(request, str):
                path, following, _ = request.partition(" > next")
                query = {"limit": 5, "cursor": (await client.get(path)).json()["cursor"]} if following else None
                send = partial(client.get, path, params=query)
            else:
                protocol, method, params = request
                params = {**params, "_meta": _MCP_META} if protocol == "mcp" else params
                headers = {"MCP-Protocol-Version": _MCP_VERSION, "Mcp-Method": method}
                headers["Accept"] = "application/json, text/event-stream"
                body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
                send = partial(client.post, f"/{protocol}", json=body, headers=headers)
            self._start()
            response = (await send()).raise_for_status()
            if "error" in response.json():
                raise RuntimeError(response.text[:200])
            return self._cost(response.text)

    def _cli(self, line: str) -> Cost:
        first, paged, _ = line.partition(" --cursor CURSOR")
        if paged:
            line = f"{first} {re.findall(r'--cursor [^ ]+', command_output(first))[0]}"
        self._start()
        return self._cost(command_output(line))

    async def _console(self, route: str, mesh: Mesh) -> Cost:
        from streammesh.web import create_app

        # A separate client follows the links, so that nothing is cached.
        async with Mesh.connect() as other, client_of(create_app(other, token=TOKEN)) as client:
            path = await _follow(client, route)
        async with client_of(create_app(mesh, token=TOKEN)) as client:
            before = asyncio.all_tasks()
            self._start()
            page = (await client.get(path)).raise_for_status().text
            # A page does not wait for its optional reads.
            if unfinished := asyncio.all_tasks() - before:
                await asyncio.wait(unfinished, timeout=10)
            return replace(self._cost(page), final="data-final" in page)
