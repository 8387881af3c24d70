"""Lets a release's agent archive runs with every outcome: `python archive_writer.py URL STORAGE_URL`."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import suppress

from streammesh import Mesh
from streammesh.errors import RunFailed
from tests.support.archived_runs import LARGE, make_agent
from tests.support.eventually import eventually
from tests.support.serving import serving


async def main(url: str, storage: str) -> None:
    async with Mesh.connect(url, namespace="shop", storage=storage) as mesh, serving(mesh, make_agent()):

        async def all_archived() -> bool:
            return not await mesh.store.command("ZCARD", mesh.keys.archive_queue(0))

        await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.archive_state()), what="the archive is on")
        for id, text in (("small", "héllo"), ("large", "x" * LARGE), ("Order:7", "odd ID"), ("reused", "first")):
            await (await mesh.start("report", {"text": text}, id=id)).result(60)
        await (await mesh.start("report", {"text": "second"}, id="reused", on_conflict="replace")).result(60)
        await (await mesh.start("report", {"text": "x", "signal": True}, id="terminated")).terminate()
        failed = await mesh.start("report", {"text": "x", "fail": True}, id="failed")
        with suppress(RunFailed):
            await failed.result(60)
        await failed.retry()
        with suppress(RunFailed):
            await failed.result(60)
        await eventually(all_archived, timeout=60)


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(*sys.argv[1:]))
