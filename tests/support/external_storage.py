"""Fixtures for external storage: a directory, a SQLite file, and PostgreSQL and SeaweedFS on loopback.

Every S3 URL has explicit credentials and a loopback endpoint, so the client never contacts a cloud service.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh.client.storage_url import open_storage
from streammesh.errors import StorageUnavailable
from tests.support.servers import free_port

KEY, SECRET = "test-key", "test-secret-7f3a"


def s3_url_at(address: str, path: str = "bucket/prefix", secret: str = SECRET) -> str:
    assert address.startswith("127.0.0.1:")
    return f"s3://{KEY}:{secret}@{path}?endpoint=http://{address}&region=us-east-1"


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The ``host:port`` of an S3 server that has a bucket named ``bucket``. It uses CPU time even when idle."""
    pytest.importorskip("obstore")
    if not (weed := shutil.which("weed")):
        pytest.skip("needs weed on the PATH (conda-forge: seaweedfs)")
    folder = tmp_path_factory.mktemp("s3")
    user = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    names = [f"-{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    options = {name: free_port() for name in names}
    command = [weed, "server", "-s3", f"-dir={folder}", f"-s3.config={folder}/s3.json", "-master.telemetry=false"]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1", "-s3.port.iceberg=0", "-s3.iam=false"]
    command += [f"-filer.localSocket={folder}/filer.sock", f"-s3.localSocket={folder}/s3.sock"]
    command += ["-master.volumeSizeLimitMB=1024", "-volume.max=32", "-volume.minFreeSpace=0", "-master.peers=none"]
    command += [f"{name}={port}" for name, port in options.items()]
    address = f"127.0.0.1:{options['-s3.port']}"
    with (folder / "log").open("wb") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server:
        try:
            _wait_for_bucket(server, address, options["-filer.port"], folder / "log")
            yield address
        finally:
            server.kill()


def _wait_for_bucket(server: subprocess.Popen[bytes], address: str, filer_port: int, log: Path) -> None:
    from http.client import HTTPConnection

    deadline = time.monotonic() + 50
    while True:
        filer = HTTPConnection("127.0.0.1", filer_port, timeout=5)
        try:
            # A bucket is a directory of the filer.
            filer.request("POST", "/buckets/bucket/")
            filer.getresponse().read()
            asyncio.run(open_storage(s3_url_at(address), "ready").put("probe", b"x" * 4096))
            return
        except (OSError, StorageUnavailable):
            assert server.poll() is None, log.read_text()[-2000:]
            assert time.monotonic() < deadline, log.read_text()[-2000:]  # no race: hang guard
            time.sleep(0.1)
        finally:
            filer.close()


@pytest.fixture
def s3_url(seaweedfs: str) -> str:
    return s3_url_at(seaweedfs, f"bucket/{secrets.token_hex(4)}")


@pytest.fixture
def directory_url(tmp_path: Path) -> str:
    (tmp_path / "storage").mkdir()
    return (tmp_path / "storage").as_uri()


@pytest.fixture(scope="session")
def postgres():
    pytest.importorskip("psycopg")
    from tests.support.postgres import Postgres, find_program

    if find_program("postgres") is None:
        pytest.skip("needs PostgreSQL")
    with Postgres() as server:
        yield server


@pytest.fixture
async def closing_storages(monkeypatch):
    """Close the connections of each database storage that the test opens without a client."""
    from streammesh.sql_storage.backend import SqlStorage

    opened, init = [], SqlStorage.__init__
    monkeypatch.setattr(SqlStorage, "__init__", lambda self, *args: (init(self, *args), opened.append(self))[0])
    yield
    for storage in opened:
        await storage.close()


@pytest.fixture
def sqlite_url(tmp_path, closing_storages):
    return f"sqlite:///{tmp_path}/history.db"


@pytest.fixture
def postgres_url(postgres, closing_storages):
    return postgres.create_database()


@pytest.fixture
def pgbouncer_url(postgres, postgres_url):
    from tests.support.postgres import PgBouncer

    with PgBouncer(postgres) as pooler:
        yield pooler.url(postgres_url.rpartition("/")[2])


@pytest.fixture
def asyncpg_url(pgbouncer_url):
    """Also through PgBouncer, because asyncpg prepares every statement."""
    return pgbouncer_url.replace("postgresql", "postgresql+asyncpg")


DATABASES = ("sqlite", "postgres", "pgbouncer", "asyncpg")


@pytest.fixture(params=["directory", *(pytest.param(kind, marks=pytest.mark.full) for kind in ("s3", *DATABASES))])
def storage_url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))
