"""Completes what a mesh knows: capabilities, workflows, agents, schedules, and ids."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from streammesh.client.mesh import Mesh


#: A shell waits at most so long, in seconds.
PATIENCE = 1.0
#: At most so many are offered, and so many pages of keys are read for them.
OFFERED, PAGES = 50, 20
#: Name of a parameter -> what it names, in every command.
_KINDS = {
    "capability": "capability",
    "capabilities": "capability",
    "workflow": "workflow",
    "agent": "agent",
    "agents": "agent",
    "to": "agent",
    "correlation": "task",
}
#: Group of commands -> what its arguments ID and NAME are.
_GROUPS = {"task": "task", "run": "run", "dead": "dead", "vote": "vote", "auction": "auction", "agents": "agent"}


def kind_of(group: str, parameter: click.Parameter) -> str:
    """The kind of name that a parameter of a command in ``group`` takes; '' for anything else."""
    if isinstance(parameter, click.Argument):
        if parameter.name in ("id", "ids"):
            return _GROUPS.get(group, "")
        if parameter.name in ("name", "names") and group == "schedule":
            return "schedule"
    return _KINDS.get(parameter.name or "", "")


class KnownName(click.types.StringParamType):
    """A text that a shell can complete from the mesh, where its server answers at once."""

    def __init__(self, kind: str) -> None:
        self.kind = kind

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        import asyncio

        from click.shell_completion import CompletionItem

        from streammesh.store.embedded import Embedded

        session: Any = ctx.find_root().obj
        session.quiet = True
        try:
            url, _ = session.settings()
            if url.startswith("embedded://") and not Embedded.at(url).alive():
                return []
            session.log("CRITICAL")
            found = asyncio.run(self._found(session, incomplete))
        except Exception:
            # Nobody who presses Tab wants an error.
            return []
        return [CompletionItem(name) for name in found if name.startswith(incomplete)][:OFFERED]

    async def _found(self, session: Any, begun: str) -> list[str]:
        import asyncio

        async with asyncio.timeout(PATIENCE), session.mesh(looking=True) as mesh:
            return await _names(mesh, self.kind, begun)


async def _names(mesh: Mesh, kind: str, begun: str) -> list[str]:
    match kind:
        case "capability":
            return await mesh.status.names()
        case "workflow":
            return await mesh.runlist.workflows()
        case "agent":
            return sorted({name for one in await mesh.agents() for name in (one.id, one.name)})
        case "schedule":
            return [record.name for record in await mesh.schedules.all()]
        case "dead":
            return [letter.id for letter in (await mesh.dead.newest(OFFERED, payloads=False))[0]]
    found: list[str] = []
    pattern = re.sub(r"([\[\]*?\\])", r"\\\1", begun)
    for shard in range(mesh.keys.shards):
        prefix, cursor = f"{mesh.keys.prefix(shard)}{kind}:", "0"
        for _ in range(PAGES):
            cursor, keys = await mesh.store.command("SCAN", cursor, "MATCH", f"{prefix}{pattern}*", "COUNT", 1000)
            found += [str(key).removeprefix(prefix) for key in keys]
            if cursor == "0" or len(found) >= OFFERED:
                break
    return sorted(found)
