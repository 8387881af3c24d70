"""Shell completion of capabilities, workflows, agents, schedules and IDs, read from the mesh."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from streammesh.client.mesh import Mesh


TIMEOUT_S = 1.0
MAX_SUGGESTIONS = 50
MAX_SCAN_PAGES = 20
#: Parameter name -> the kind of object that it names in every command.
_KINDS = {
    "capability": "capability",
    "capabilities": "capability",
    "workflow": "workflow",
    "agent": "agent",
    "agents": "agent",
    "to": "agent",
    "correlation": "task",
}
#: Command group -> the kind of object that its ID arguments name.
_GROUPS = {"task": "task", "run": "run", "dead": "dead", "vote": "vote", "auction": "auction", "agents": "agent"}


def kind_of(group: str, parameter: click.Parameter) -> str:
    """Return the kind of object that a parameter of a command in ``group`` names, or an empty string."""
    if isinstance(parameter, click.Argument):
        if parameter.name in ("id", "ids"):
            return _GROUPS.get(group, "")
        if parameter.name in ("name", "names") and group == "schedule":
            return "schedule"
    return _KINDS.get(parameter.name or "", "")


class KnownName(click.types.StringParamType):
    """A string that the shell can complete from the mesh, if Redis responds quickly."""

    def __init__(self, kind: str) -> None:
        self.kind = kind

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        import asyncio

        from click.shell_completion import CompletionItem

        from streammesh.store.embedded import Embedded

        session: Any = ctx.find_root().obj
        session.quiet = True
        try:
            url, _ = session.settings(accepts_work=False)
            if url.startswith("embedded://") and not Embedded.at(url).alive():
                return []
            session.log("CRITICAL")
            found = asyncio.run(self._fetch(session, incomplete))
        except Exception:
            # Pressing Tab must never print an error.
            return []
        return [CompletionItem(name) for name in found if name.startswith(incomplete)][:MAX_SUGGESTIONS]

    async def _fetch(self, session: Any, incomplete: str) -> list[str]:
        import asyncio

        async with asyncio.timeout(TIMEOUT_S), session.mesh(looking=True) as mesh:
            return await _names(mesh, self.kind, incomplete)


async def _names(mesh: Mesh, kind: str, incomplete: str) -> list[str]:
    match kind:
        case "capability":
            return await mesh.status.names()
        case "workflow":
            return await mesh.runlist.workflows()
        case "agent":
            return sorted({name for agent in await mesh.agents() for name in (agent.id, agent.name)})
        case "schedule":
            return [record.name for record in await mesh.schedules.all()]
        case "dead":
            return [letter.id for letter in (await mesh.dead.newest(MAX_SUGGESTIONS, payloads=False))[0]]
    found: list[str] = []
    pattern = re.sub(r"([\[\]*?\\])", r"\\\1", incomplete)
    for shard in range(mesh.keys.shards):
        prefix, cursor = f"{mesh.keys.prefix(shard)}{kind}:", "0"
        for _ in range(MAX_SCAN_PAGES):
            cursor, keys = await mesh.store.command("SCAN", cursor, "MATCH", f"{prefix}{pattern}*", "COUNT", 1000)
            found += [str(key).removeprefix(prefix) for key in keys]
            if cursor == "0" or len(found) >= MAX_SUGGESTIONS:
                break
    return sorted(found)
