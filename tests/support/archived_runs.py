"""A workflow whose values can be large, and a way to leave its runs only in the archive."""

from __future__ import annotations

from streammesh import Agent, Mesh, Run

#: A string of this length is a large value.
LARGE = 1_500_000


def make_agent() -> Agent:
    agent = Agent("reports")

    @agent.capability("echo", retries=0)
    async def echo(text: str, fail: bool = False, token: str = "") -> str:
        if fail:
            raise ValueError("unreadable")
        return text

    @agent.workflow("report")
    async def report(run: Run, text: str, fail: bool = False, signal: bool = False) -> str:
        if signal:
            text += await run.signal("more")
        await run.call("echo", text=text)
        return await run.call("echo", text=text + "!", fail=fail)

    return agent


agent = make_agent()


async def move_to_archive(mesh: Mesh, id: str) -> None:
    """Archive a finished run, and delete it from Redis as the end of its retention does."""
    run = await (await mesh.journal.copy(id)).inlined(mesh.journal.values.inline)
    assert mesh.store.external is not None
    await mesh.store.external.put(run.key, run.lines())
    await mesh.store.command("DEL", mesh.keys.run(id), mesh.keys.journal(id), mesh.keys.large(id))
