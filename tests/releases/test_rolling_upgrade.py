"""A rolling upgrade and a rollback neither lose nor double work, while runs, votes and outbox rows are open."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import ExitStack

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from streammesh import Mesh, __version__
from streammesh.sql import Database
from tests.releases.release_code import HERE, PREVIOUS_RELEASE, release_python, unpack_release
from tests.support.eventually import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ORDERS, EFFECTS = 6, ("charged", "mailed", "reserved", "shipped")


@pytest.mark.parametrize("stop", ["terminate", "kill"])
async def test_each_effect_happens_once_through_an_upgrade_and_a_rollback(request, url, namespace, tmp_path, stop):
    environments = {"old": unpack_release(PREVIOUS_RELEASE, tmp_path / "release"), "new": None}
    request.addfinalizer((stack := ExitStack()).close)
    stack.callback((engine := create_engine(f"sqlite:///{tmp_path}/shop.db?timeout=60")).dispose)
    (db := Database(engine)).create_tables()
    batches = [[f"order-{batch}-{n}" for n in range(ORDERS)] for batch in range(5)]

    def sql(statement):
        with engine.begin() as connection:
            return result.all() if (result := connection.execute(text(statement))).returns_rows else None

    async def start(role, release):
        command = release_python(str(HERE / "rolling_app.py"), role, url, namespace, str(tmp_path))
        stack.callback((process := stack.enter_context(subprocess.Popen(command, env=environments[release]))).kill)

        async def ready():
            return any((one.fields["pid"], one.state) == (str(process.pid), "ready") for one in await mesh.agents())

        await eventually(ready, 60)
        return process

    def commit(starts=(), signals=()):
        with Session(engine) as session, session.begin():
            for id in starts:
                db.outbox(session).start("order", id=id)
            for id in signals:
                db.outbox(session).signal(id, "packed")

    sql("CREATE TABLE ledger (id, what, version)")
    async with Mesh.connect(url, namespace=namespace) as mesh:
        for release in environments:
            await start("judge", release)
        workers = [await start("worker", "old") for _ in range(2)]
        for number, release in enumerate(["new", "new", "old", "old", "old"]):
            voting, fresh = batches[number][: ORDERS // 2], batches[number][ORDERS // 2 :]
            commit(starts=voting)
            await eventually(lambda ids=voting: all((tmp_path / f"{id}.asked").exists() for id in ids), 90)
            workers.append(await start("worker", release))
            # These rows are in flight when the worker stops. Their runs end two replacements after they began.
            commit(starts=fresh, signals=batches[number - 2] if number >= 2 else ())
            getattr(leaving := workers.pop(0), stop)()
            await asyncio.to_thread(leaving.wait, 90)
            for id in batches[number - 1] if number else ():
                (tmp_path / f"{id}.decide").touch()
        for id in batches[-1]:
            (tmp_path / f"{id}.decide").touch()
        commit(signals=batches[-2] + batches[-1])
        expected = [(id, what) for batch in batches for id in batch for what in EFFECTS]
        await eventually(lambda: len(sql("SELECT * FROM ledger")) >= len(expected), 120)
        assert {await mesh.run(id).result(60) for batch in batches for id in batch} == {"yes"}
        await eventually(lambda: not sql("SELECT * FROM streammesh_outbox"))
    assert sql("SELECT id, what FROM ledger ORDER BY id, what") == expected
    moves = sql(
        "SELECT a.version, b.version FROM ledger a JOIN ledger b USING (id) "
        "WHERE a.what = 'reserved' AND b.what = 'shipped'"
    )
    assert {(began == __version__, ended == __version__) for began, ended in moves} >= {(False, True), (True, False)}
