"""A secret reaches no file that streammesh or its servers write, across a crash and a key rotation."""

from __future__ import annotations

import base64
import os

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from streammesh import Encrypted, Mesh
from streammesh.sql import Database
from tests.cli.conftest import Spawner
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import evict

SECRET, CONTROL = "MARKER-4242", "CONTROL-1717"


async def test_a_secret_appears_in_no_append_only_file_archive_table_or_log(request, tmp_path, monkeypatch):
    old, new = (base64.b64encode(os.urandom(32)).decode() for _ in range(2))
    for name in ("redis", "storage"):
        (tmp_path / name).mkdir()
    request.addfinalizer((redis := Server("valkey", tmp_path / "redis", {"appendonly": "yes"})).kill)
    redis.start()
    request.addfinalizer((spawn := Spawner(tmp_path, redis.url, "mesh")).close)
    request.addfinalizer((engine := create_engine(f"sqlite:///{tmp_path}/shop.db")).dispose)
    (db := Database(engine)).create_tables()

    def deploy(keys):
        monkeypatch.setenv("STREAMMESH_ENCRYPTION_KEYS", keys)
        settings = {"DATABASE_URL": str(engine.url), "STREAMMESH_STORAGE_URL": (tmp_path / "storage").as_uri()}
        words = "-vv", "agent", "--app", "tests.sql.encrypted_app:agent"
        return spawn(*words, STREAMMESH_ENCRYPTION_KEYS=keys, **settings)

    async with Mesh.connect(redis.url) as mesh:
        agent, run = deploy(old), mesh.run("order")
        with Session(engine) as session, session.begin():
            db.outbox(session).start("pay", {"card": Encrypted.of(SECRET), "control": CONTROL}, id="order")
        await eventually(lambda: mesh.runs(limit=1), 60)
        await eventually(run.status, 60)
        agent.popen.kill()
        agent.ends()
        await evict(mesh, "shop")
        deploy(f"{new},{old}")
        with Session(engine) as session, session.begin():
            db.outbox(session).signal("order", "code", Encrypted.of(f"{SECRET} code"))
        first, last = (Encrypted(**value) for value in await run.result(90))
        assert first.reveal() == f"{SECRET} charged, {SECRET}"
        monkeypatch.setenv("STREAMMESH_ENCRYPTION_KEYS", new)
        assert last.reveal() == f"{SECRET} charged, {SECRET} code"
        await eventually(lambda: [*tmp_path.rglob("order/*.jsonl")])
    spawn.close()

    def files_with(text):
        return {path.suffix for path in tmp_path.rglob("*") if path.is_file() and text.encode() in path.read_bytes()}

    assert files_with(CONTROL) >= {".aof", ".jsonl", ".db"}
    assert ".err" in files_with("agent=shop")
    assert files_with(SECRET) | files_with(old) | files_with(new) == set()
