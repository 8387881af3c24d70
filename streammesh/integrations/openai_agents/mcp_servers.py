"""Makes each request to a local MCP server a step."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Any

from pydantic import BaseModel

from streammesh import current_run
from streammesh.integrations.llm.retries import with_retries
from streammesh.integrations.openai_agents.agent_run import AgentRun
from streammesh.integrations.openai_agents.errors import original_errors
from streammesh.integrations.openai_agents.steps import Proxy, step

_connections: dict[int, _Connection] = {}


class JournaledServer(Proxy):
    """An MCP server whose tool lists and tool results are journaled."""

    _tools: list[Any] | None = None

    @classmethod
    def of(cls, server: Any) -> Any:
        """Wrap a server once."""
        return server if isinstance(server, cls) else cls(server)

    async def list_tools(self, run_context: Any = None, agent: Any = None) -> list[Any]:
        """Return the tools that the server's filter allows."""
        from mcp.types import Tool

        server = self._wrapped

        async def request() -> Any:
            return [*map(_dumped, await server.list_tools(run_context, agent))]

        cached = getattr(server, "cache_tools_list", False) and not callable(getattr(server, "tool_filter", None))
        if self._tools is None or not cached:
            self._tools = await self._step("mcp.list_tools", None, request)
        return [*map(Tool.model_validate, self._tools)]

    async def call_tool(self, tool_name: str, arguments: dict[str, Any] | None, **meta: Any) -> Any:
        from mcp.types import CallToolResult

        async def request() -> Any:
            return _dumped(await self._wrapped.call_tool(tool_name, arguments, **meta))

        # A new answer would call the tool again.
        AgentRun.current().paths = []
        shown = {"tool": tool_name, "arguments": arguments}
        result = await self._step(f"tool.{tool_name}", tool_name, request, fingerprint=shown, shown_input=shown.copy)
        return CallToolResult.model_validate(result)

    async def _step(self, name: str, tool: str | None, request: Callable[[], Awaitable[Any]], **options: Any) -> Any:
        agent_run, server = AgentRun.current(), self._wrapped
        retries, key = agent_run.tool_retries.of(tool), agent_run.key
        options["repeatable"] = tool is None

        async def connected() -> Any:
            async with _connected(server):
                return await request()

        def attempt(number: int) -> Awaitable[Any]:
            data = {"again": number < retries}
            return step(name, connected, lambda _: data, retry_key=lambda: f"{server.name} {key()}", **options)

        with original_errors():
            return await (with_retries(run, attempt, []) if (run := current_run()) else connected())


def _dumped(model: BaseModel) -> Any:
    return model.model_dump(mode="json", by_alias=True, exclude_none=True)


@asynccontextmanager
async def _connected(server: Any) -> AsyncIterator[None]:
    """Connect while steps need the server, unless the application keeps it connected."""
    while (connection := _connections.get(id(server))) is not None and connection.unused.is_set():
        await asyncio.wait([connection.task])
    if connection is None and getattr(server, "session", True) is not None:
        yield
        return
    connection = _connections[id(server)] = connection or _Connection(server)
    connection.users += 1
    try:
        await asyncio.shield(connection.ready)
        yield
    finally:
        connection.users -= 1
        if not connection.users:
            connection.unused.set()
            await asyncio.wait([connection.task])


class _Connection:
    """A connection that concurrent steps share. The SDK needs the same task to open and close it."""

    def __init__(self, server: Any) -> None:
        self.users = 0
        self.unused = asyncio.Event()
        self.ready = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(self._hold(server), context=Context())

    async def _hold(self, server: Any) -> None:
        failure: Exception = ConnectionError("the connection to the MCP server was closed while it was being opened")
        try:
            async with server:
                self.ready.set_result(None)
                await self.unused.wait()
        except Exception as error:
            failure = error
        finally:
            del _connections[id(server)]
            if not self.ready.done():
                self.ready.set_exception(failure)
