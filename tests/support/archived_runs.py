"""A workflow whose values can be large, and a way to leave its runs only in the archive."""

from __future__ import annotations

from streammesh import Agent, Mesh, Run
from streammesh.runs.archive.file_format import RunCopy, key_of, open_run
from streammesh.runs.archive.run_writer import RunLines
from streammesh.runs.record import RunRecord
from streammesh.store.storage.external_storage import ExternalStorage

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
    run, storage = await mesh.journal.streamed(await mesh.journal.head(id), id), mesh.store.external
    assert storage is not None
    await storage.put(key_of(run.head, run.life), RunLines(mesh.store, mesh.keys, storage).of(run))
    await mesh.store.command("DEL", mesh.keys.run(id), mesh.keys.journal(id), mesh.keys.large(id))


async def fetch_run(storage: ExternalStorage, id: str) -> RunCopy | None:
    """Return the newest archived run with this ID, as its object has it."""
    async with open_run(storage, id, result=True) as run:
        if run is None:
            return None
        fields = {name: text for name, text in run.head.fields.items() if name != "from_archive"}
        return RunCopy(RunRecord(id, fields), [text async for text in run.texts])
