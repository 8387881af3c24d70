"""Which Redis errors are transient, and which streammesh error each one becomes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from redis._parsers.base import BaseParser

from streammesh import Mesh
from streammesh.errors import ConfigError, Forbidden, MeshError, ServerFull, StoreUnavailable
from streammesh.store.server_errors import is_transient, translate_error
from streammesh.store.thread_link import ThreadLink

PASSING = [
    "LOADING Redis is loading the dataset in memory",
    "BUSY Redis is busy running a script",
    "READONLY You can't write against a read only replica.",
    "NOREPLICAS Not enough good replicas to write.",
    "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to disk.",
    "MASTERDOWN Link with MASTER is down",
    "CLUSTERDOWN The cluster is down",
    "TRYAGAIN Multiple keys request during rehashing of slot",
]
FINAL = {
    "OOM command not allowed when used memory > 'maxmemory'.": ServerFull,
    "NOPERM this user has no permissions to run the 'evalsha' command": Forbidden,
    "NOAUTH Authentication required.": ConfigError,
    "WRONGPASS invalid username-password pair or user is disabled.": ConfigError,
    "WRONGTYPE Operation against a key holding the wrong kind of value": MeshError,
    "ERR unknown command": MeshError,
}


def parsed(line: str) -> BaseException:
    """As redis-py hands it out: it takes the first word off where it has a class of its own."""
    return BaseParser.parse_error(line)


@pytest.mark.parametrize("line", PASSING, ids=lambda line: line.partition(" ")[0])
def test_transient_error_becomes_store_unavailable(line: str) -> None:
    assert is_transient(parsed(line))
    assert type(translate_error(parsed(line), "there")) is StoreUnavailable


@pytest.mark.parametrize(("line", "expected"), FINAL.items(), ids=lambda line: str(line).partition(" ")[0])
def test_permanent_error_becomes_its_specific_exception(line: str, expected: type[MeshError]) -> None:
    assert not is_transient(parsed(line))
    assert type(translate_error(parsed(line), "there")) is expected


@pytest.mark.anyio
async def test_connection_lost_between_two_calls_does_not_mix_up_replies(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        link = ThreadLink(mesh.store, "test", timeout=5)
        send, sent = link._send, list[object]()

        def breaks(server: Any, words: Sequence[Any]) -> None:
            sent.append(words)
            if len(sent) == 2:
                link._open[server].disconnect()
                raise ConnectionResetError
            send(server, words)

        # The server knows the script from now on.
        await asyncio.to_thread(link.run, "due_fire", [mesh.keys.prefix()], [0, 0])
        monkeypatch.setattr(link, "_send", breaks)
        calls = [("due_fire", [mesh.keys.prefix()], [0, 0])] * 3
        first, second, third = await asyncio.to_thread(link.run_all, calls)
        link.close()
    assert isinstance(first, StoreUnavailable)
    assert isinstance(second, StoreUnavailable)
    assert third == [0, ""]
