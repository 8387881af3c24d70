"""For any commands and faults, the direct socket gives the same replies and errors as redis-py's ordinary client."""

from __future__ import annotations

import asyncio
import gc
import shutil
import socket
import struct
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import hiredis
import pytest
import uvloop
from redis._parsers import _AsyncRESP2Parser
from redis.asyncio.connection import AbstractConnection
from redis.exceptions import ConnectionError as RedisConnectionError

from streammesh.store import direct_socket
from streammesh.store.credentials import with_provider
from streammesh.store.link import Link
from streammesh.store.server_errors import is_transient, translate_error
from streammesh.store.store import Store
from tests.conftest import ended
from tests.store.test_connections import FINAL, PASSING
from tests.store.test_tls import Certificates, at
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.skips import require_server
from tests.support.topologies import Sentinels, ask

#: The timeout of calls that must not time out, and of calls that never get a reply.
LONG, SHORT = 120.0, 0.005
ERRORS = [*PASSING, *FINAL, "NOSCRIPT gone", "MOVED 1 127.0.0.1:1", "ERR max number of clients reached", "no code"]


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Iterator[Callable[..., Any]]:
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@asynccontextmanager
async def connected(url: str, *, direct: bool = True) -> AsyncIterator[Link]:
    """An open link. Without ``direct``, redis-py appears to have renamed the attribute with its transport."""
    store = Store(url, prefix="{direct}:")
    with pytest.MonkeyPatch.context() as patch:
        if not direct:
            patch.setattr(direct_socket, "transport_of", lambda _: None)
        try:
            link = store.link("test")
            await link.call("PING", timeout=LONG)
            assert (link._direct is not None) == direct
            yield link
        finally:
            await store.close()


def comparable(value: object) -> object:
    """Replace each error with its class and everything that the store derives from it."""
    if isinstance(value, BaseException):
        text = str(value) if getattr(value, "status_code", None) else ""
        return type(value), text, is_transient(value), type(translate_error(value, "there"))
    return [*map(comparable, value)] if isinstance(value, list) else value


async def outcome(call: Awaitable[object]) -> tuple[str, object]:
    (result,) = await asyncio.gather(call, return_exceptions=True)
    return "raised" if isinstance(result, BaseException) else "returned", comparable(result)


class Puppet:
    """A server that takes its replies and faults from the commands.

    ``SAY data size fault`` writes ``data`` in chunks of ``size``. ``NOTHING`` gets no reply. ``WHO`` returns the number
    of its connection. After the fault ``stall``, the data is written late, when the next command arrives.
    """

    def __init__(self) -> None:
        self.stalled = asyncio.Event()
        self.writers: list[asyncio.StreamWriter] = []
        self._tasks: list[Any] = []

    async def __aenter__(self) -> Puppet:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"redis://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for writer in self.writers:
            writer.transport.abort()
        await asyncio.gather(*self._tasks)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        self._tasks.append(asyncio.current_task())
        number, parser, late = len(self.writers), hiredis.Reader(), b""
        with suppress(OSError, RuntimeError):
            while data := await reader.read(1 << 16):
                parser.feed(data)
                while command := parser.gets():
                    if command[0] == b"SAY":
                        late = await self._say(writer, late + command[1], int(command[2]), command[3])
                    elif command[0] != b"NOTHING":
                        writer.write(late + (b":%d\r\n" % number if command[0] == b"WHO" else b"+OK\r\n"))
        writer.close()

    async def _say(self, writer: asyncio.StreamWriter, data: bytes, size: int, fault: bytes) -> bytes:
        if fault == b"stall":
            self.stalled.set()
            return data
        if fault == b"reset":
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
            return b""
        for start in range(0, len(data), size):
            writer.write(data[start : start + size])
            await writer.drain()
            await asyncio.sleep(0)
        if fault == b"close":
            writer.close()
        return b""


def any_reply(random: Random, depth: int = 0) -> bytes:
    kind = random.choice("$$+:-0**" if depth < 3 else "$:")
    if kind == "$":
        value = random.choice([b"", b"\r\n", "grüße".encode(), b"-ERR\r\n", random.randbytes(random.randrange(60))])
        return b"$%d\r\n%s\r\n" % (len(value), value)
    if kind == "*":
        items = [any_reply(random, depth + 1) for _ in range(random.randrange(4))]
        return b"*%d\r\n%s" % (len(items), b"".join(items))
    lines = {"+": ["+OK", "+"], ":": [":0", ":-7", f":{2**63 - 1}"], "0": ["$-1", "*-1"]}
    return random.choice(lines.get(kind) or [f"-{error}" for error in ERRORS]).encode() + b"\r\n"


async def any_exchange(random: Random, link: Link, puppet: Puppet) -> tuple[str, tuple[str, object]]:
    """Make a call or a pipeline with generated replies and perhaps a fault. Returns the fault and the outcome."""
    fault = random.choice(["", "", "", "", "close", "reset", "garbage", "timeout", "cancel", "disconnect", "argument"])
    replies = [any_reply(random) for _ in range(random.choice([1, 1, 2, 5]))]
    if fault == "garbage":
        replies[random.randrange(len(replies))] = b"HTTP/1.1 400 Bad Request\r\n"
    data = b"".join(replies)
    data = data[: random.randrange(len(data))] if fault == "close" else data
    stalls = fault in ("timeout", "cancel", "disconnect")
    say = ("SAY", data, random.choice([1, 7, 10_000]), "stall" if stalls else None if fault == "argument" else fault)
    timeout = SHORT if fault == "timeout" else LONG
    puppet.stalled.clear()
    if len(replies) == 1 and random.random() < 0.7:
        call = asyncio.create_task(link.call(*say, timeout=timeout))
    else:
        call = asyncio.create_task(link.pipeline([*[("NOTHING",)] * (len(replies) - 1), say], timeout))
    if stalls:
        await puppet.stalled.wait()
    if fault == "cancel":
        call.cancel()
    elif fault == "disconnect":
        await link.close()
    return fault, await outcome(call)


@pytest.mark.parametrize(("seed", "count"), [(1, 150), pytest.param(2, 5000, marks=pytest.mark.slow)])
def test_direct_socket_matches_redis_py_for_random_replies_and_faults(run, seed: int, count: int) -> None:
    async def outcomes(direct: bool) -> list[tuple[str, object, int]]:
        random, found = Random(seed), []
        async with Puppet() as puppet, connected(puppet.url, direct=direct) as link:
            for _ in range(count):
                fault, result = await any_exchange(random, link, puppet)
                connection = await link.call("WHO", timeout=LONG)
                # A late or partial reply would arrive here instead.
                assert connection == len(puppet.writers)
                assert result[0] == "raised" or not fault
                found.append((fault, result, connection))
        return found

    assert run(outcomes(True)) == run(outcomes(False))


# -- real servers


async def any_commands(link: Link, seed: int) -> list[object]:
    """Run generated commands, including large values, timeouts and closed connections, and return the outcomes."""
    random, found = Random(seed), list[object]()
    keys = [f"{{direct}}:{n}" for n in range(3)]
    await link.call("DEL", *keys, timeout=LONG)

    def command() -> tuple[Any, ...]:
        key, value = random.choice(keys), random.choice(["", "ü", 1, 2.5, "\udcff", random.randbytes(20)])
        name = random.choice(["SET", "APPEND", "RPUSH", "INCRBY", "ECHO", "NOSUCH"])
        reads = [("GET", key), ("LRANGE", key, 0, -1), ("DEL", key), ("EVALSHA", "0" * 40, 1, key)]
        return random.choice([(name, key, value)] * 4 + reads + [("EVAL", "return {1, {err='X y'}, {}}", 1, key)])

    for step in range(60):
        if step % 20 == 5:
            found.append(await outcome(link.call("BLPOP", "{direct}:empty", 0, timeout=SHORT)))
        elif step % 20 == 10:
            found.append(await outcome(link.call("QUIT", timeout=LONG)))
            await eventually(link._is_closed_by_peer)
            await link.close()
        elif step == 15:
            # Larger than the socket buffers, so the transport has to pause writing.
            large = "x" * 6_000_000
            assert await link.pipeline([("ECHO", large), ("ECHO", "next")], LONG) == [large, "next"]
        elif random.random() < 0.5:
            found.append(await outcome(link.call(*command(), timeout=LONG)))
        else:
            found.append(await outcome(link.pipeline([command() for _ in range(random.randrange(1, 6))], LONG)))
    return [*found, await link.call("ACL", "WHOAMI", timeout=LONG)]


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The URLs of one server, by the way of connecting."""
    require_server("redis")
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl (apt-get install openssl)")
    certificates = Certificates(tmp_path_factory.mktemp("tls"))
    certificates.sign("DNS:localhost")
    with TemporaryDirectory() as short_path, ExitStack() as stack:
        server = certificates.server(unixsocket=f"{short_path}/socket")
        server.start()
        stack.callback(server.kill)
        ask(server, "ACL", "SETUSER", "worker", "on", ">secret", "~*", "+@all", "-append")
        provider: Any = SimpleNamespace(get_credentials=lambda: ("worker", "secret"))
        yield {
            "tls": at(server, ssl_ca_certs=str(certificates.folder / "ca.crt")).replace("127.0.0.1", "localhost"),
            "unix": f"unix://{short_path}/socket?db=2",
            "acl": server.url.replace("://", "://worker:secret@"),
            "provider": with_provider(server.url, provider),
            "resp2": f"{server.url}?protocol=2",
            "resp3": f"{server.url}?protocol=3",
        }


async def assert_same_outcomes(url: str) -> None:
    async with connected(url) as link:
        found = await any_commands(link, seed=3)
        assert link._direct is not None
    async with connected(url, direct=False) as link:
        assert await any_commands(link, seed=3) == found


@pytest.mark.parametrize("kind", ["tls", "unix", "acl", "provider", "resp2", "resp3"])
def test_direct_socket_matches_redis_py_for_random_commands_on_every_connection_type(run, urls, kind: str) -> None:
    run(assert_same_outcomes(urls[kind]))


async def test_direct_socket_matches_redis_py_without_hiredis(server: Server, url, monkeypatch) -> None:
    set_parser = AbstractConnection.set_parser
    monkeypatch.setattr(AbstractConnection, "set_parser", lambda self, _: set_parser(self, _AsyncRESP2Parser))
    async with connected(server.scratch) as link:
        assert isinstance(link._connection._parser, _AsyncRESP2Parser)
    await assert_same_outcomes(server.scratch)


@pytest.mark.full
async def test_direct_socket_matches_redis_py_on_redis_cluster(cluster) -> None:
    cluster.settled()
    await assert_same_outcomes(cluster.url)
    async with connected(cluster.url) as link:
        await link.call("DEL", *(f"{{direct}}:{n}" for n in range(3)))


@pytest.mark.full
async def test_direct_socket_matches_redis_py_with_redis_sentinel(tmp_path: Path) -> None:
    with Sentinels("valkey", tmp_path, replicas=1) as sentinels:
        await assert_same_outcomes(sentinels.url)


# -- single cases


@pytest.mark.parametrize("turns", range(8))
async def test_cancelled_call_never_passes_its_reply_to_the_next_caller(server: Server, turns: int) -> None:
    async with connected(server.url) as link:
        for _ in range(20):
            first, second = (asyncio.create_task(link.call("ECHO", word, timeout=LONG)) for word in ("one", "two"))
            for _ in range(turns):
                await asyncio.sleep(0)
            first.cancel()
            assert await second == "two"
            assert first.cancelled() or first.result() == "one"


async def test_each_call_has_its_own_deadline() -> None:
    async with Puppet() as puppet, connected(puppet.url) as link:
        # The timer is set for the first call's distant deadline.
        with pytest.raises(TimeoutError):
            await link.call("NOTHING", timeout=SHORT)
        await link.call("PING", timeout=LONG)
        direct = link._direct
        assert direct is not None
        # The timer of an earlier call fires during this one.
        call = asyncio.create_task(link.call("SAY", "+late\r\n", 1, "stall", timeout=2 * LONG))
        await puppet.stalled.wait()
        direct._check_deadline()
        puppet.writers[-1].write(b"+late\r\n")
        assert await call == "late"


@pytest.mark.parametrize("direct", [True, False])
def test_reply_that_is_read_after_its_deadline_is_a_timeout(run, server: Server, url, direct: bool) -> None:
    async def blocked() -> None:
        async with connected(server.scratch, direct=direct) as link:
            call = asyncio.create_task(link.call("INCR", "calls", timeout=SHORT))
            await asyncio.sleep(0)
            # Blocks the event loop until both the reply and the deadline are due.
            ask(server, "DEBUG", "SLEEP", 10 * SHORT, timeout=LONG)
            with pytest.raises(TimeoutError):
                await call

    run(blocked())


@pytest.mark.parametrize("with_reply", [True, False])
async def test_reply_without_a_request_is_never_returned(with_reply: bool) -> None:
    async with Puppet() as puppet, connected(puppet.url) as link:
        if with_reply:
            assert await link.call("SAY", "+asked\r\n+stray\r\n", 100, "") == "asked"
        else:
            puppet.writers[0].write(b"+stray\r\n")
        await eventually(link._is_closed_by_peer)
        with suppress(RedisConnectionError):
            assert await link.call("WHO") == 2
        assert await link.call("WHO") == 2


async def test_write_to_a_server_that_does_not_read_times_out() -> None:
    async with Puppet() as puppet, connected(puppet.url) as link:
        puppet.writers[0].transport.pause_reading()  # type: ignore[attr-defined]
        with pytest.raises(TimeoutError):
            await link.call("ECHO", b"x" * 20_000_000, timeout=SHORT)
        assert await link.call("WHO", timeout=LONG) == 2


async def test_error_message_for_a_connection_reset_suggests_a_tls_url() -> None:
    async with Puppet() as puppet, connected(puppet.url) as link:
        with pytest.raises(RedisConnectionError) as caught:
            await link.call("SAY", "", 1, "reset")
        assert "expect rediss://" in str(translate_error(caught.value, puppet.url))


async def test_timeout_timer_does_not_keep_context_variables_of_a_finished_call_alive(server: Server) -> None:
    variable, value = ContextVar[object]("variable"), partial(print)
    alive = weakref.ref(value)

    async def call(value: object) -> None:
        variable.set(value)
        await link.call("PING", timeout=LONG / 2)

    async with connected(server.url) as link:
        await asyncio.create_task(call(value))
        del value
        await asyncio.sleep(0)
        gc.collect()
        assert alive() is None


FORK_AND_EXIT = """
import asyncio, os, sys, uvloop
from streammesh.errors import ConfigError
from streammesh.store.store import Store

async def main():
    store = Store(URL)
    link, blocked = store.link("call"), store.link("blocked")
    before = await link.call("CLIENT", "ID")
    await blocked.call("PING")
    waiting = asyncio.create_task(blocked.call("BLPOP", SPACE, 0, timeout=100))
    await asyncio.sleep(0)
    if not (child := os.fork()):
        try:
            link.call("ECHO", "child").send(None)
        except ConfigError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert await link.call("CLIENT", "ID") == before
    await link.call("RPUSH", SPACE, "parent")
    assert await waiting == [SPACE, "parent"]
    main.waiting = asyncio.create_task(blocked.call("BLPOP", SPACE, 0, timeout=100))
    await asyncio.sleep(0)
    return store, link

for run in (asyncio.run, uvloop.run):
    # The loop closes with a call in progress, an open connection and its timer.
    store, link = run(main())
    try:
        run(link.call("PING"))
    except ConfigError as error:
        print("has ended" in str(error))
    run(store.close())
"""


@pytest.mark.full
def test_call_after_a_fork_or_event_loop_close_raises_config_error_without_using_the_socket(script) -> None:
    assert ended(script(FORK_AND_EXIT)) == (0, "True\nTrue\n", "")
