"""Unsuitable servers and malformed URLs raise typed errors that give the cause and the fix, but no password."""

from __future__ import annotations

import asyncio
import logging
import socket
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh
from streammesh.client.services import LAYOUT
from streammesh.errors import (
    ConfigError,
    InvalidURL,
    MeshError,
    MeshMismatch,
    ServerFull,
    ServerUnfit,
    StoreUnavailable,
)
from streammesh.store.connections import redacted
from streammesh.store.server_fitness import known_bugs
from streammesh.testing.until_idle import run_until_idle
from streammesh.wire.durability import Durability
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually
from tests.support.fake_server import Answer, FakeServer, bulk, info
from tests.support.servers import Server

CANARY = "s3cr3t-canary"


@pytest.fixture(scope="module")
def _own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server("valkey", tmp_path_factory.mktemp("own"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
def own(_own: Server) -> Iterator[Server]:
    """A server whose settings the test may change: they are put back afterwards."""
    yield _own

    async def put_back() -> None:
        async with Redis.from_url(_own.url, password=CANARY) as redis:
            await redis.execute_command("REPLICAOF", "NO", "ONE")
            await redis.config_set("maxmemory", 0)
            await redis.config_set("maxmemory-policy", "noeviction")
            await redis.config_set("requirepass", "")
            await redis.execute_command("ACL", "DELUSER", "limited")
            await redis.flushall()

    asyncio.run(put_back())


# -- servers that would lose work


@pytest.mark.parametrize(
    ("said", "error"),
    [
        ({"redis_version": "6.2.14"}, r"is version 6\.2\.14; Redis 7\.0 or Valkey 8 is needed"),
        ({"redis_version": "2.8.4"}, r"is version 2\.8\.4"),
        ({"role": "slave"}, "read-only replica; use the URL of its primary"),
        ({"maxmemory_policy": "allkeys-lru"}, "allkeys-lru.*CONFIG SET maxmemory-policy noeviction"),
        ({"maxmemory_policy": "volatile-ttl"}, "would silently delete tasks"),
        ({"dragonfly_version": "df-v1.25.0"}, r"is Dragonfly df-v1\.25\.0, which does not run scripts as Redis does"),
    ],
)
async def test_unsuitable_server_raises_server_unfit_before_any_write(said: dict[str, str], error: str) -> None:
    async with FakeServer({"INFO": info(**said)}) as server:
        with pytest.raises(ServerUnfit, match=error):
            await Mesh.connect(server.url, patience=0).open()
        assert not [command for command in server.asked if command[0].startswith(b"EVAL")]


@pytest.mark.parametrize(
    ("refusal", "why"),
    [
        (b"-ERR unknown command 'EVALSHA', with args beginning with: 'x'\r\n", "does not support Lua scripts"),
        (b"-ERR Unexpected flag in script shebang: allow-oom\r\n", "the script header"),
        (b"-ERR Error compiling script: user_script:1: unexpected symbol near '#'\r\n", "the script header"),
        (b"-ERR script tried accessing undeclared key\r\n", "access undeclared keys"),
    ],
)
async def test_server_without_scripting_raises_server_unfit_on_connect(refusal: bytes, why: str) -> None:
    async with FakeServer({"INFO": info(), "EVALSHA": refusal}) as server:
        with pytest.raises(ServerUnfit, match=why):
            await Mesh.connect(server.url, patience=10).open()
        # Every client sends these commands when it connects: the check needs no others.
        assert [command[0] for command in server.asked if command[0] != b"CLIENT"] == [b"INFO", b"EVALSHA"]


@pytest.mark.parametrize(
    ("said", "durability", "warning"),
    [
        ({"redis_version": "7.2.6", "redis_mode": "cluster"}, "primary", "may crash when a slot moves"),
        ({"redis_version": "7.2.7", "redis_mode": "cluster"}, "primary", ""),
        ({"redis_version": "7.2.4", "valkey_version": "8.1.1", "redis_mode": "cluster"}, "primary", ""),
        ({"redis_version": "7.4.1"}, "disk:1", "up to a second too soon"),
        ({"redis_version": "7.2.4", "valkey_version": "9.1.2"}, "disk:1", "appendfsync always on the replicas"),
        ({"redis_version": "8.0.6"}, "disk:1", ""),
        ({"redis_version": "7.4.1"}, "replica", ""),
    ],
)
def test_server_version_with_known_bugs_causes_a_warning(said: dict[str, str], durability: str, warning: str) -> None:
    told = ["; ".join(one) for one in known_bugs(said, Durability.named(durability))]
    assert [warning in one for one in told] == ([True] if warning else [])


async def test_durability_level_unsupported_by_the_server_raises_config_error() -> None:
    async with FakeServer({"INFO": info(redis_version="7.0.15")}) as server:
        with pytest.raises(ConfigError, match=r"durability=disk:1 is unavailable.*WAITAOF needs Redis 7\.2"):
            await Mesh.connect(server.url, patience=0, durability="disk:1").open()


async def test_server_with_eviction_is_accepted_only_on_opt_in(own: Server, namespace: str) -> None:
    async with Redis.from_url(own.url) as redis:
        await redis.config_set("maxmemory-policy", "allkeys-lru")
    with pytest.raises(ServerUnfit):
        await Mesh.connect(own.url, namespace=namespace).open()
    async with Mesh.connect(own.url, namespace=namespace, unsafe=True) as mesh:
        assert (await mesh.enqueue("take")).created


async def test_client_waits_for_a_server_that_is_loading_its_dataset() -> None:
    answers = iter(
        [b"-LOADING Redis is loading the dataset in memory\r\n"] * 3
        + [b"*6\r\n+ok\r\n+%d\r\n+1\r\n+\r\n+\r\n+\r\n" % LAYOUT]
    )
    answering: dict[str, Answer] = {"INFO": info(loading="1"), "EVALSHA": lambda _: next(answers)}
    async with FakeServer(answering) as server, Mesh.connect(server.url, patience=5) as mesh:
        assert mesh.keys.shards == 1


@pytest.mark.parametrize(
    ("refusal", "cause"),
    [
        (b"-LOADING Redis is loading the dataset in memory\r\n", "loading"),
        (
            b"-MISCONF Redis is configured to save RDB snapshots, but it's unable to persist to disk\r\n",
            "unable to persist",
        ),
        (b"-READONLY You can't write against a read only replica.\r\n", "read only replica"),
        (b"-MASTERDOWN Link with MASTER is down\r\n", "MASTER is down"),
        (b"-BUSY Redis is busy running a script.\r\n", "busy running a script"),
        (b"-ERR max number of clients reached\r\n", "max number of clients"),
    ],
)
async def test_redis_error_that_outlasts_the_retries_raises_store_unavailable_with_its_cause(
    refusal: bytes, cause: str
) -> None:
    async with FakeServer({"INFO": info(), "EVALSHA": refusal}) as server:
        with pytest.raises(StoreUnavailable, match=cause) as caught:
            await Mesh.connect(server.url, patience=0.2).open()
        assert "is it running" not in str(caught.value)
        assert len([command for command in server.asked if command[0] == b"EVALSHA"]) > 1


async def test_non_redis_server_raises_mesh_error_with_its_address() -> None:
    async with FakeServer({}, raw=b"HTTP/1.1 400 Bad Request\r\n\r\n") as server:
        with pytest.raises(MeshError, match=r"127\.0\.0\.1:\d+"):
            await Mesh.connect(server.url, patience=0.2).open()


async def test_unreachable_server_error_includes_the_address(tmp_path_factory, monkeypatch) -> None:
    with pytest.raises(StoreUnavailable, match=CLOSED):
        await Mesh.connect(f"redis://{CLOSED}", patience=0.2).open()
    with pytest.raises(StoreUnavailable, match=r"/nowhere\.sock"):
        await Mesh.connect(f"unix://{tmp_path_factory.mktemp('s')}/nowhere.sock", patience=0).open()

    def unknown_host(*args, **kwargs):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown_host)
    with pytest.raises(StoreUnavailable, match=r"no-such-host\.invalid"):
        await Mesh.connect("redis://no-such-host.invalid", patience=0).open()


async def test_empty_info_reply_raises_server_unfit() -> None:
    async with FakeServer({"INFO": bulk("")}) as server:
        with pytest.raises(ServerUnfit, match="version 0"):
            await Mesh.connect(server.url, patience=0).open()


async def test_full_server_rejects_new_tasks_but_lets_queued_tasks_finish(own: Server, namespace: str) -> None:
    agent = Agent("finisher")

    @agent.capability("take")
    async def take(n: int) -> int:
        return n

    async with Redis.from_url(own.url) as redis, Mesh.connect(own.url, namespace=namespace, patience=0.2) as mesh:
        tasks = await mesh.enqueue_many("take", [{"n": n} for n in range(20)])
        await redis.config_set("maxmemory", 1)
        with pytest.raises(ServerFull, match=r"out of memory.*raise maxmemory"):
            await mesh.enqueue("take", n=99)
        report = await run_until_idle(mesh, agent, timeout=30)
        assert report.succeeded == len(tasks)
        await redis.config_set("maxmemory", 0)
        assert (await mesh.enqueue("take", n=99)).created


async def test_client_waits_while_the_primary_is_demoted_to_a_replica(own: Server, namespace: str) -> None:
    async with Redis.from_url(own.url) as redis, Mesh.connect(own.url, namespace=namespace, patience=5) as mesh:
        await redis.execute_command("REPLICAOF", "127.0.0.1", "1")
        with pytest.raises(ServerUnfit, match="replica"):
            await Mesh.connect(own.url, namespace=namespace).open()
        enqueueing = asyncio.create_task(mesh.enqueue("take"))
        await asyncio.wait({enqueueing}, timeout=0.1)
        assert not enqueueing.done()
        await redis.execute_command("REPLICAOF", "NO", "ONE")
        assert (await enqueueing).created


async def test_shards_created_by_an_earlier_version_raise_mesh_mismatch(own: Server, namespace: str) -> None:
    """Their keys have other hash tags: this version would find them empty."""
    async with Mesh.connect(own.url, namespace=namespace, shards=3) as mesh:
        await mesh.store.command("HDEL", mesh.keys.meta, "tags")
        for looking in (False, True):
            later = Mesh(own.url, namespace, shards=None, patience=5, name="t", unsafe=False, looking=looking)
            with pytest.raises(MeshMismatch, match="was created by an earlier version"):
                await later.open()


async def test_different_shard_count_or_layout_raises_mesh_mismatch(own: Server, namespace: str) -> None:
    async with Mesh.connect(own.url, namespace=namespace, shards=3) as mesh:
        with pytest.raises(MeshMismatch, match="created with 3 shards, not 2; omit shards="):
            await Mesh.connect(own.url, namespace=namespace, shards=2).open()
        async with Mesh.connect(own.url, namespace=namespace) as same:
            assert same.keys.shards == 3
        await mesh.store.command("HSET", mesh.keys.meta, "layout", 99)
        with pytest.raises(MeshMismatch, match=r"layout '99'.*upgrade streammesh"):
            await Mesh.connect(own.url, namespace=namespace).open()


# -- who may not


async def test_wrong_password_raises_config_error_without_leaking_it(own: Server, namespace: str) -> None:
    async with Redis.from_url(own.url) as redis:
        await redis.config_set("requirepass", CANARY)
    port = own.port
    for url in (
        f"redis://127.0.0.1:{port}",
        f"redis://:wrong-{CANARY}@127.0.0.1:{port}",
        f"redis://ada:{CANARY}@127.0.0.1:{port}",
    ):
        with pytest.raises(ConfigError, match="check the username and password in the URL") as caught:
            await Mesh.connect(url, namespace=namespace, patience=10).open()
        assert CANARY not in _everything(caught.value)
    async with Mesh.connect(f"redis://:{CANARY}@127.0.0.1:{port}", namespace=namespace) as mesh:
        assert (await mesh.enqueue("take")).created


@pytest.mark.parametrize(
    "rights",
    ["+@all -info ~* &*", "+@all -evalsha -eval ~* &*", "+@all -xadd ~* &*", "+@all ~another:* &*"],
)
async def test_missing_acl_permission_raises_config_error(own: Server, namespace: str, rights: str) -> None:
    async with Redis.from_url(own.url) as redis:
        await redis.execute_command("ACL", "SETUSER", "limited", "reset", "on", f">{CANARY}", *rights.split())
    mesh = Mesh.connect(f"redis://limited:{CANARY}@127.0.0.1:{own.port}", namespace=namespace, patience=1)
    with pytest.raises(ConfigError, match="the ACL") as caught:
        async with mesh:
            await mesh.enqueue("take")
    assert CANARY not in _everything(caught.value)


# -- URLs

TYPOS = {
    "no scheme": "{secret}127.0.0.1:6379",
    "one slash": "redis:/{secret}127.0.0.1:6379",
    "no colon": "redis//{secret}127.0.0.1:6379",
    "a letter too few": "reds://{secret}127.0.0.1:6379",
    "the other name": "valkey://{secret}127.0.0.1:6379",
    "another world": "http://{secret}127.0.0.1:6379",
    "port in words": "redis://{secret}127.0.0.1:port",
    "port too large": "redis://{secret}127.0.0.1:99999",
    "database in words": "redis://{secret}127.0.0.1:6379/zero",
    "half an IPv6": "redis://{secret}[::1:6379",
    "a blank": " redis://{secret}127.0.0.1:6379",
    "an unknown option": "redis://{secret}127.0.0.1:6379?socket_timeot=5",
    "an option without sense": "redis://{secret}127.0.0.1:6379?socket_timeout=long",
    "folder missing": "embedded://",
}


@pytest.mark.parametrize("typo", TYPOS)
@pytest.mark.parametrize("secret", ["", f"ada:{CANARY}@", f":{CANARY}@"], ids=["open", "user", "password"])
async def test_malformed_url_raises_config_error_without_leaking_the_password(typo: str, secret: str) -> None:
    with pytest.raises(ConfigError) as caught:
        await Mesh.connect(TYPOS[typo].format(secret=secret), patience=0).open()
    assert CANARY not in _everything(caught.value)


@pytest.mark.parametrize("odd", ["/", "#", "?", "@", ":", "[", "%", " ", "/?#@:["])
async def test_url_error_does_not_leak_a_password_that_contains_unescaped_special_characters(odd: str) -> None:
    """Such a character should have been percent-encoded; half of the password must not end up in an error."""
    url = f"redis://ada:{CANARY}{odd}{CANARY}@{CLOSED}/0"
    with pytest.raises(MeshError) as caught:
        await Mesh.connect(url, patience=0).open()
    assert CANARY not in _everything(caught.value)


@pytest.mark.parametrize(
    "query",
    [
        f"?token={CANARY}",
        f"?db={CANARY}",
        f"?{CANARY}",
        f"#{CANARY}",
        f"?db=1&token=x&key={CANARY}",
        f"?PASSWORD={CANARY}&a",
        f"?socket_timeout={CANARY}",
    ],
)
@pytest.mark.parametrize("who", ["", "ada:secret@"])
async def test_unknown_url_query_values_are_redacted(query: str, who: str) -> None:
    with pytest.raises(MeshError) as caught:
        await Mesh.connect(f"redis://{who}{CLOSED}/0{query}", patience=0).open()
    assert CANARY not in _everything(caught.value)
    assert redacted("redis://h:1/0?db=3&port=7&x=1") == "redis://h:1/0?db=3&port=7&x=***"


def test_invalid_url_error_suggests_the_correct_url() -> None:
    for wrong, hint in (("reds", "redis://"), ("valkey", "redis://"), ("redis+ssl", "rediss://")):
        with pytest.raises(InvalidURL, match=f"did you mean {hint}"):
            Mesh.connect(f"{wrong}://127.0.0.1")
    with pytest.raises(InvalidURL, match="did you mean redis://localhost:6379"):
        Mesh.connect("localhost:6379")
    with pytest.raises(
        InvalidURL,
        match=r"supported: redis:// rediss:// unix:// redis\+sentinel:// redis\+cluster:// memory:// embedded://",
    ):
        Mesh.connect("amqp://localhost")


async def test_unusable_embedded_directory_raises_mesh_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(MeshError, match="file"):
        await Mesh.connect(f"embedded://{tmp_path}/file").open()


@pytest.mark.full
async def test_password_never_appears_in_errors_or_logs_when_the_server_dies(
    tmp_path: Path, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    """An agent and a client at work, the server killed under them: reprs, errors and logs of all levels are clean."""
    caplog.set_level(logging.DEBUG)
    server = Server("valkey", tmp_path)
    server.start()
    async with Redis.from_url(server.url) as redis:
        await redis.config_set("requirepass", CANARY)
    url = f"redis://:{CANARY}@127.0.0.1:{server.port}/0"
    agent = Agent("witness")
    agent.capability("take")(lambda: None)
    said = []
    async with Mesh.connect(url, namespace=namespace, patience=0.2) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        task = await mesh.enqueue("take")
        await task.result(30)
        said += [repr(mesh), repr(task), repr(agent), repr(mesh.store), str(mesh.store.where), repr(mesh.queue)]
        server.kill()
        for attempt in (mesh.enqueue("take"), mesh.agents(), task.result(), mesh.broadcast("x")):
            with pytest.raises(StoreUnavailable) as caught:
                await attempt
            said.append(_everything(caught.value))
        await eventually(lambda: "heartbeat failed" in caplog.text)
        agent.stop()
        await asyncio.wait({serving}, timeout=10)
    assert CANARY not in "\n".join(said)
    assert CANARY not in caplog.text


def _everything(error: BaseException) -> str:
    """The text that a log, a crash report or a terminal could show of an error."""
    return "".join(traceback.format_exception(error)) + repr(error) + str(error)
