"""Record the journals of `workflows.py` with the release on PYTHONPATH. See README.md for the command."""

import asyncio
import contextlib
import gzip
import json
import re
import sys
from pathlib import Path
from typing import Any

from workflows import agent

from streammesh import Mesh
from streammesh.errors import UpdateFailed

ENDED = ("succeeded", "failed", "cancelled")
MAX_PLAIN_BYTES = 100_000
#: The directories in tracebacks, which a replay does not read.
DIRECTORY = re.compile(r'(?<=")/[\w./-]*/(?=\w+\.py)')


class Recorder:
    def __init__(self, mesh: Mesh, folder: Path) -> None:
        self.mesh = mesh
        self.folder = folder
        self.index: dict[str, dict[str, str]] = {}

    async def start(self, workflow: str, id: str = "", **input: Any) -> Any:
        return await self.mesh.start(workflow, input, id=id or workflow)

    async def wait(self, run: Any, *states: str) -> Any:
        # A vote without voters waits until its deadline.
        async with asyncio.timeout(120):
            while (head := await run.head()).state not in states:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return head

    async def save(self, run: Any, stage: str = "", state: str = "parked") -> None:
        """Save the journal when the run has ended or, with a `stage` name, when it is in `state`."""
        head = await self.wait(run, *([state] if stage else ENDED))
        name = f"{run.id}.{stage}.jsonl" if stage else f"{run.id}.jsonl"
        lines = [json.dumps(record, separators=(",", ":")) + "\n" for record in await run.history()]
        content = DIRECTORY.sub("", "".join(lines)).encode()
        if len(content) > MAX_PLAIN_BYTES:
            (self.folder / f"{name}.gz").write_bytes(gzip.compress(content, mtime=0))
        else:
            (self.folder / name).write_bytes(content)
        self.index[name] = {"id": run.id, "rested": head.fields.get("rested", "") if stage else ""}

    async def record(self) -> None:
        for name in ("concurrent", "peers", "saga-timeout", "saga-generator"):
            await self.save(await self.start(name))

        # The compensations wait for the sibling of the call that has failed.
        run = await self.start("saga")
        async with asyncio.timeout(120):
            while "failed" not in [record["what"] for record in await run.history()]:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        await self.save(run, "waiting")
        await run.skip(next(record["path"] for record in await run.history() if record.get("name") == "unserved"))
        await self.save(run)

        await self.save(await self.start("error-texts-outcomes"))
        await self.save(await self.start("error-texts-misuse"))

        run = await self.start("steps", payment="p1")
        await self.save(run)
        await self.save(await run.fork("charge.0", id="steps-fork"))

        order = {"lines": [{"sku": "book", "price": "12.00"}], "speed": "express"}
        run = await self.start("typed", order=order, customer={"name": "ACME"})
        await self.save(run, "waiting")
        await run.signal("refund", {"amount": "all"})
        await run.signal("refund", {"amount": 5})
        await self.save(run)
        fork = await run.fork("echo.0", id="typed-fork", input={"order": order, "customer": {"name": "Initech"}})
        await fork.signal("refund", {"amount": 6})
        await self.save(fork)
        await self.save(await self.mesh.run("concurrent").fork("0:echo.0", id="concurrent-fork"))

        for id, second_saga in (("saga-cancelled", False), ("saga-cancelled-twice", True)):
            run = await self.start("saga-cancelled", id, second_saga=second_saga)
            await self.wait(run, "parked")
            await run.cancel()
            await run.signal("go")
            await self.save(run)

        run = await self.start("saga-stuck")
        await self.save(run, "stuck", "stuck")
        await run.skip(next(record["path"] for record in await run.history() if record["what"] == "hold"))
        await run.resume()
        await self.save(run)

        for id, mixed in (("saga-large-dict", False), ("saga-large-dict-mixed", True)):
            run = await self.start("saga-large-dict", id, mixed=mixed)
            await self.save(run, "waiting")
            await run.signal("go")
            await self.save(run)

        run = await self.start("questions", order=7)
        await self.save(run, "waiting")
        for answer in ("refund", {"amount": -1}, {"amount": 480}):
            await self.wait(run, "parked")
            await self.mesh.inbox.answer(run.id, answer, by="finance")
        await self.save(run)

        run = await self.start("updates")
        for amount in (5, 500, "all", 6):
            with contextlib.suppress(UpdateFailed):
                await run.update("add", refund={"amount": amount})
        await self.save(run, "waiting")
        await run.signal("go")
        await self.save(run)

        run = await self.start("generations", left=2)
        await run.signal("carried", "from the first generation")
        for stage in ("first", "second"):
            await self.save(run, stage)
            await run.signal("go")
        await self.wait(run, "parked")
        await self.mesh.inbox.answer(run.id, True)
        await self.save(run)

        (self.folder / "index.json").write_text(json.dumps(self.index, indent=1, sort_keys=True) + "\n")


async def main(url: str, folder: Path) -> None:
    folder.mkdir()
    async with Mesh.connect(url, namespace="corpus") as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        try:
            await Recorder(mesh, folder).record()
        finally:
            agent.stop()
            await serving


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
