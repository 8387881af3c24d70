"""Fills a history in PostgreSQL, and prints its results and views: `python history_writer.py URL DATABASE_URL`.

Every release since 0.8 can run it. The finished runs are then only in the database, as is an open run's large input.
"""

import asyncio
import json
import logging
import sys

from streammesh import Mesh
from tests.releases import reviews_app
from tests.releases.stored_meshes import NAMESPACE
from tests.sql.libraries import query
from tests.support.archived_runs import LARGE, make_agent
from tests.support.eventually import eventually
from tests.support.library import waits_for
from tests.support.serving import serving

VIEWS = ("streammesh_runs", "streammesh_answers", "streammesh_tokens")
FINISHED = (*reviews_app.OPEN_RUNS, "large", "terminated")


def rows(database: str, view: str) -> list[dict]:
    # The times would be shown in the server's time zone.
    found = query(f"{database}?options=-cTimeZone%3DUTC", f"SELECT to_jsonb(v) FROM {view} v")
    return [row for (row,) in found]


async def main(url: str, database: str) -> None:
    async with Mesh.connect(url, namespace=NAMESPACE, storage=database) as mesh:
        await reviews_app.start(mesh)
        results = await reviews_app.finish(mesh)
        async with serving(mesh, make_agent()):
            await (await mesh.start("report", id="large", text="x" * LARGE)).result(60)
            await (await mesh.start("report", id="terminated", text="x", signal=True)).terminate()
            await waits_for(await mesh.start("report", id="open", text="y" * LARGE, signal=True), "more")
            await eventually(lambda: {row["run_id"] for row in rows(database, VIEWS[0])} == {*FINISHED}, 60)
        for id in FINISHED:
            await mesh.store.command("DEL", mesh.keys.run(id), mesh.keys.journal(id), mesh.keys.large(id))
    results = {id: results[id] for id in reviews_app.OPEN_RUNS}
    json.dump({"results": results, "views": {view: rows(database, view) for view in VIEWS}}, sys.stdout)


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(*sys.argv[1:]))
