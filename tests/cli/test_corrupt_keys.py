"""Every read-only command handles every kind of corruption of every key."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import pytest
import redis

from tests.cli.all_commands import every, words
from tests.cli.conftest import APP, PRESS, Cli, Outcome, Spawner
from tests.support.eventually import eventually_sync
from tests.support.servers import Server

#: `archive ls` reads the external storage, which this mesh does not have.
LOOKS = {name: command for name, command in every() if command.looks and name != "archive ls"}
WAYS = ("other", "garbled", "huge")
#: Only one in this many combinations runs by default. The rest run with --slow.
SAMPLE = 29


@dataclass(frozen=True)
class Mesh:
    """A mesh with every kind of object, which can be restored after each corruption."""

    cli: Cli
    client: redis.Redis
    there: Mapping[str, str]
    kept: Mapping[bytes, bytes]

    def spoil(self, key: bytes, way: str) -> None:
        kind = self.client.type(key).decode()  # type: ignore[union-attr]
        bad = b"\xff\x1b[2J{" if way == "garbled" else b"9" * 400
        self.client.delete(key) if way == "other" or kind != "hash" else None
        if way == "other":
            self.client.rpush(key, "x") if kind == "string" else self.client.set(key, "x")
        elif kind == "hash":
            self.client.hset(key, mapping=dict.fromkeys(self.client.hkeys(key), bad))
        elif kind == "zset":
            self.client.zadd(
                key, {bad: float("inf"), b"task:" + bad: float("-inf"), b"run " + bad: 1, b"e.1": float("inf")}
            )
        elif kind == "set":
            self.client.sadd(key, bad, b"")
        elif kind == "list":
            self.client.rpush(key, bad, b"[]", b'{"what":7}')
        elif kind == "stream":
            self.client.xadd(key, {"type": bad, bad: bad, "agent": bad, "payload": bad, "attempts": bad})
        else:
            self.client.set(key, bad)

    def mend(self, key: bytes) -> None:
        self.client.restore(key, 0, self.kept[key], replace=True)

    def look(self, name: str) -> Outcome:
        return self.cli(*words(name, LOOKS[name], self.there))


@pytest.fixture(scope="module")
def mesh(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    namespace = f"t-{secrets.token_hex(5)}"
    cli = Cli(server.url, namespace)
    spawner = Spawner(tmp_path_factory.mktemp("mesh"), server.url, namespace)
    try:
        for app in (APP, PRESS):
            spawner("agent", "--app", app, "--lease", "60").says(" ready ")
        cli.ok("enqueue", "greet", "name=x", "--id", "task-1", "--in", "1h", "-q")
        cli.ok("call", "greet", "name=x", "--id", "task-2")
        cli("call", "broken", "--id", "letter-1")
        cli.ok("run", "start", "page", 'words:=["a"]', "--id", "run-1", "-q")
        cli.ok("run", "start", "dry", "--id", "run-2", "-q")
        cli.ok("schedule", "add", "often", "-w", "page", "--every", "1h", "-q")
        cli.ok("vote", "open", "Which?", "one", "two", "--topic", "taste", "-p", '"one"', "--id", "vote-1", "-q")
        cli("auction", "open", "greet", "name=x", "--id", "auction-1", "--window", "10m", "--no-wait", "-q")
        cli.ok("caps", "pause", "refuse", "-q")
        eventually_sync(lambda: cli("run", "show", "run-1", "-q").out == "parked\n")
        for process in spawner._running:
            process.popen.kill()
            process.popen.wait(30)
        client = redis.Redis.from_url(server.url)
        keys = sorted(client.scan_iter(f"{{{namespace}}}:*", count=1000))
        # No key may expire during the test.
        for key in keys:
            client.persist(key)
        keys = [key for key in keys if client.exists(key)]
        agent = cli.ok("agents", "ls", "-q").lines[-1]
        there = {
            "task": "task-1",
            "run": "run-1",
            "vote": "vote-1",
            "auction": "auction-1",
            "schedule": "often",
            "agent": agent,
            "capability": "greet",
            "workflow": "page",
            "key": "mood",
            "word": "word",
            "letter": "letter-1",
            "rq": "queue",
        }
        yield Mesh(cli, client, there, {key: client.dump(key) for key in keys})  # type: ignore[misc]
        client.delete(*client.scan_iter(f"{{{namespace}}}:*", count=1000))
        client.close()
    finally:
        spawner.close()


def judged(mesh: Mesh, name: str, key: bytes, way: str, good: Mapping[str, Outcome]) -> str:
    """Describe what is wrong with a command's outcome, or return an empty string."""
    seen = mesh.look(name)
    known = key.decode().partition("}:")[2]
    what = f"{name} with {known} {way}: {seen.code} {seen.out[-200:]} {seen.err[-400:]}"
    if "internal error in streammesh" in seen.err or seen.code not in (0, 1, 2, 4):
        return what
    if known == "meta":
        return "" if seen.code in (0, 1, 2) and (seen.code == 0 or "meta" in seen.err + seen.out) else what
    # A command that does not read the corrupt key must still work.
    listing = name.endswith(" ls") or name in ("info", "keys", "top")
    if listing and seen.code and known.encode() not in (seen.err + seen.out).encode():
        return what
    return ""


def test_corruption_tests_cover_every_read_only_command() -> None:
    wanted = {
        "doctor",
        "info",
        "top",
        "keys",
        "events",
        "trace",
        "caps ls",
        "agents ls",
        "dead ls",
        "task ls",
        "run ls",
        "vote ls",
        "schedule ls",
        "auction ls",
    }
    assert wanted <= LOOKS.keys()


def pairs(mesh: Mesh) -> list[tuple[str, bytes, str]]:
    return [(name, key, way) for key in mesh.kept for way in WAYS for name in LOOKS]


def tried(mesh: Mesh, some: list[tuple[str, bytes, str]]) -> list[str]:
    wrong = []
    for key, way in dict.fromkeys((key, way) for _, key, way in some):
        mesh.spoil(key, way)
        try:
            wrong += [judged(mesh, name, key, way, {}) for name, other, how in some if (other, how) == (key, way)]
        finally:
            mesh.mend(key)
    return [item for item in wrong if item]


@pytest.mark.costly
@pytest.mark.full
def test_read_only_commands_survive_a_sample_of_key_corruptions_without_internal_errors(mesh: Mesh) -> None:
    assert tried(mesh, pairs(mesh)[::SAMPLE]) == []


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_no_corrupt_key_causes_an_internal_error(mesh: Mesh) -> None:
    assert tried(mesh, pairs(mesh)) == []


def _every_key(client: redis.Redis, namespace: str) -> dict[bytes, Any]:
    return {key: client.dump(key) for key in client.scan_iter(f"{{{namespace}*", count=1000)}


@pytest.mark.parametrize("name", LOOKS)
def test_read_only_commands_create_no_keys(mesh: Mesh, name: str) -> None:
    cli = Cli(mesh.cli.url, f"typo-{secrets.token_hex(4)}")
    seen = cli(*words(name, LOOKS[name], mesh.there))
    assert "internal error in streammesh" not in seen.err
    assert _every_key(mesh.client, cli.namespace) == {}
