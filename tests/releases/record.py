"""Records what a release offers and stores, by running its code: `python -m tests.releases.record COMMIT`.

The recordings are committed, so that even a shallow clone can test them. Existing files are never replaced.
"""

from __future__ import annotations

import gzip
import json
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.releases.public_surface import USER_DOCS
from tests.releases.release_code import HERE, ROOT, git, release_python, unpack_release
from tests.releases.stored_meshes import connect, dump, wait_until_leases_expire
from tests.support.postgres import Postgres, find_program
from tests.support.servers import Server

CORPUS = ROOT / "tests" / "runs" / "corpus"
SHARDS = 3
ACL_RULES = """
import json
from streammesh.inspection.acl_roles import ROLES, acl_rule
print(json.dumps({role: acl_rule(role, "NAMESPACE", (7, 0)) for role in ROLES}, indent=0))
"""


def sql_of(database: str) -> list[str]:
    script = subprocess.check_output([find_program("pg_dump"), "--inserts", "--no-owner", database], text=True)
    # The settings and psql commands depend on the server's version.
    return [line for line in script.splitlines() if line and not line.startswith(("--", "SET ", "\\"))]


class Recorder:
    def __init__(self, commit: str, folder: Path) -> None:
        self.commit, self.folder = commit, folder
        self.environment = unpack_release(commit, folder / "release")

    def python(self, script: Path, *arguments: object) -> str:
        """Run a script with the release's code, and return its output."""
        environment = self.environment | {"PYTHONPATH": f"{self.environment['PYTHONPATH']}:{script.parent}"}
        command = release_python(str(script), *map(str, arguments))
        return subprocess.check_output(command, env=environment, cwd=self.folder, text=True, timeout=600)

    @contextmanager
    def server(self) -> Iterator[str]:
        server = Server("valkey", Path(tempfile.mkdtemp(dir=self.folder)))
        server.start()
        try:
            yield server.url
        finally:
            server.stop()

    def without_local_paths(self, text: str) -> str:
        """Tracebacks in error details name the folders of this machine."""
        for path, short in (
            (f"{self.folder}/release/", ""),
            (sys.prefix, "venv"),
            (sys.base_prefix, "python"),
            (f"{ROOT}/", ""),
        ):
            # Lua's JSON encoder escapes slashes, and a dump escapes them again.
            for slash in ("/", r"\/", r"\\/"):
                text = text.replace(path.replace("/", slash), short)
        return text

    def surface(self) -> bytes:
        docs = git("grep", "-h", "", self.commit, "--", *USER_DOCS).stdout
        (self.folder / "docs.md").write_bytes(docs)
        return self.python(HERE / "public_surface.py", self.folder / "docs.md").encode()

    def acl_rules(self) -> bytes:
        """The rule of each role, in the form that every supported server accepts."""
        return subprocess.check_output(release_python("-c", ACL_RULES), env=self.environment, cwd=self.folder)

    def snapshot(self, url: str) -> dict[str, object]:
        wait_until_leases_expire(url)
        with connect(url) as client:
            return {"at": int(client.execute_command("TIME")[0]) * 1000, "keys": dump(url)}

    def as_json(self, recording: dict[str, object]) -> bytes:
        """Each entry of a section gets one line."""

        def lines(section: object) -> str:
            if not isinstance(section, dict):
                return json.dumps(section, indent=0)
            entries = (f"{json.dumps(key)}: {json.dumps(one, separators=(',', ':'))}" for key, one in section.items())
            return "{\n" + ",\n".join(entries) + "\n}"

        text = ", ".join(f'"{name}": {lines(section)}' for name, section in recording.items())
        return self.without_local_paths(f"{{{text}}}\n").encode()

    def mesh(self, writer: str, *arguments: object) -> bytes:
        with self.server() as url:
            self.python(HERE / writer, url, *arguments)
            return self.as_json(self.snapshot(url))

    def finished_mesh(self, app: str) -> bytes:
        """A mesh, and the results, digests and keys with which the release itself then finished its work."""
        with self.server() as url:
            self.python(HERE / app, "start", url)
            recording = self.snapshot(url)
            recording["finished"] = json.loads(self.python(HERE / app, "finish", url))
        return gzip.compress(self.as_json(recording), mtime=0)

    def derived(self) -> bytes:
        """A mesh, the results with which the release finished its work, and the outbox rows that it kept."""
        database = self.folder / "billing.db"
        with self.server() as url, closing(sqlite3.connect(database)) as connection:
            self.python(HERE / "derived_app.py", "start", url, database)
            recording = self.snapshot(url)
            recording["finished"] = json.loads(self.python(HERE / "derived_app.py", "finish", url, database))
            return self.as_json(recording | {"sql": list(connection.iterdump())})

    def sqlite_tables(self) -> bytes:
        database = self.folder / "shop.db"
        with self.server() as url, closing(sqlite3.connect(database)) as connection:
            self.python(HERE / "sql_app.py", url, database)
            return self.as_json(self.snapshot(url) | {"sql": list(connection.iterdump())})

    def postgres_tables(self) -> bytes:
        with self.server() as url, Postgres() as postgres:
            self.python(HERE / "sql_app.py", url, database := postgres.create_database())
            return self.as_json(self.snapshot(url) | {"sql": sql_of(database)})

    def history(self) -> bytes:
        """A mesh, its history in PostgreSQL, and the results and rows that the release read from that."""
        with self.server() as url, Postgres() as postgres:
            seen = json.loads(self.python(HERE / "history_writer.py", url, database := postgres.create_database()))
            return gzip.compress(self.as_json(self.snapshot(url) | {"sql": sql_of(database)} | seen), mtime=0)

    def archive(self) -> bytes:
        """The storage's files by path. They are compressed because they include values of several megabytes."""
        storage = self.folder / "storage"
        storage.mkdir()
        with self.server() as url:
            self.python(HERE / "archive_writer.py", url, storage.as_uri())
        paths = sorted(storage.glob("*/runs/*/*"))
        files = {str(path.relative_to(storage)): self.without_local_paths(path.read_text()) for path in paths}
        return gzip.compress(json.dumps(files, indent=0).encode(), mtime=0)

    def record(self) -> None:
        for path, content in {
            HERE / "surface" / f"{self.commit}.json": self.surface,
            HERE / "acl_rules" / f"{self.commit}.json": self.acl_rules,
            HERE / "meshes" / f"{self.commit}-{SHARDS}.json": lambda: self.mesh("stored_writer.py", SHARDS),
            HERE / "llm_runs" / f"{self.commit}.json": lambda: self.mesh("llm_runs_writer.py"),
            HERE / "archives" / f"{self.commit}.json.gz": self.archive,
            HERE / "keys" / f"{self.commit}.json.gz": lambda: self.finished_mesh("keys_app.py"),
            HERE / "features" / f"{self.commit}.json.gz": lambda: self.finished_mesh("features_app.py"),
            HERE / "panels" / f"{self.commit}.json.gz": lambda: self.finished_mesh("panels_app.py"),
            HERE / "reviews" / f"{self.commit}.json.gz": lambda: self.finished_mesh("reviews_app.py"),
            HERE / "histories" / f"{self.commit}.json.gz": self.history,
            HERE / "derived" / f"{self.commit}.json": self.derived,
            HERE / "tables" / f"{self.commit}-sqlite.json": self.sqlite_tables,
            HERE / "tables" / f"{self.commit}-postgres.json": self.postgres_tables,
        }.items():
            if not path.exists():
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(content())
        if not (CORPUS / self.commit).exists():
            with self.server() as url:
                self.python(CORPUS / "record.py", url, CORPUS / self.commit)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        Recorder(sys.argv[1], Path(temporary)).record()
