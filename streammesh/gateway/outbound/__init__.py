"""Declares workflows that call a remote MCP tool or A2A agent. Each SDK is imported when it is first declared."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from streammesh.errors import ConfigError
from streammesh.gateway.outbound.remote import RequestHeaders
from streammesh.gateway.outbound.workflows import declare_workflows

if TYPE_CHECKING:
    from streammesh import Agent


def declare_mcp_tool(
    agent: Agent,
    name: str,
    url: str,
    *,
    tool: str | None = None,
    headers: RequestHeaders | None = None,
    to: str = "",
    idempotent: bool = False,
    timeout: float | timedelta = 60.0,
    patience: float | timedelta = 900.0,
) -> Callable[..., Any]:
    """Declare the workflow ``outbound.<name>``, which calls a tool of the MCP server at ``url``, and return it.

    Call it with `Run.child`. Its input is the tool's arguments. ``tool`` defaults to ``name``. If ``idempotent`` is
    false, a call whose reply was lost fails instead of being repeated. The other options are those of
    `declare_a2a_agent`. Raises ConfigError or InvalidName.
    """
    _require("mcp")
    from streammesh.gateway.outbound.mcp_tool import RemoteTool

    remote = RemoteTool(name, url, tool or name, headers, idempotent, timeout, patience)
    return declare_workflows(agent, remote, to)


def declare_a2a_agent(
    agent: Agent,
    name: str,
    url: str,
    *,
    skill: str = "",
    headers: RequestHeaders | None = None,
    to: str = "",
    timeout: float | timedelta = 60.0,
    patience: float | timedelta = 900.0,
) -> Callable[..., Any]:
    """Declare the workflow ``outbound.<name>``, which calls the A2A agent whose card is below ``url``, and return it.

    Call it with `Run.child`. An input of only ``text`` is sent as a text part, and any other input as a data part.

    - ``skill``: sent as ``metadata.skill``.
    - ``headers``: HTTP headers, or a sync or async function that returns them before each step.
    - ``to``: who is asked the remote questions, as in `Run.ask`.
    - ``timeout``: the time limit for one step's requests.
    - ``patience``: how long to keep retrying while the remote server is unavailable.

    Raises ConfigError or InvalidName.
    """
    _require("a2a")
    from streammesh.gateway.outbound.a2a_agent import RemoteAgent

    return declare_workflows(agent, RemoteAgent(name, url, skill, headers, True, timeout, patience), to)


def _require(extra: str) -> None:
    if find_spec(extra) is None:
        raise ConfigError(
            f"outbound {extra.upper()} calls need optional dependencies: pip install '/path/to/streammesh[{extra}]'"
        )
