"""Connections behave alike on every version of redis-py. The release check runs this on the oldest."""

from __future__ import annotations

import socket

import pytest
from redis.connection import Connection

from streammesh.inspection.doctor import server_checks
from streammesh.store.connections import connections_for
from streammesh.store.redis_internals import error_parser_of, transport_of
from streammesh.store.redis_py_versions import as_moved, server_message
from streammesh.store.server_errors import is_transient, is_wrong_server
from streammesh.store.sync_redis_client import blocking_client
from tests.support.closed_port import CLOSED


@pytest.mark.parametrize(
    ("reply", "transient", "wrong_server"),
    [
        ("MOVED 3999 10.0.0.7:6381", True, True),
        ("ASK 3999 10.0.0.7:6381", True, False),
        ("TRYAGAIN Multiple keys request during rehashing of slot", True, False),
        ("CLUSTERDOWN The cluster is down", True, False),
        ("MASTERDOWN Link with MASTER is down", True, True),
        ("READONLY You can't write against a read only replica.", True, True),
        ("LOADING Redis is loading the dataset in memory", True, False),
        ("OOM command not allowed when used memory > 'maxmemory'.", False, False),
        ("NOPERM this user has no permissions to run the 'get' command", False, False),
        ("WRONGTYPE Operation against a key holding the wrong kind of value", False, False),
    ],
)
def test_an_error_reply_keeps_its_code_and_meaning(reply, transient, wrong_server):
    error = error_parser_of(connections_for("redis://127.0.0.1").asynchronous("test"))(reply)
    assert (server_message(error), is_transient(error), is_wrong_server(error)) == (reply, transient, wrong_server)
    moved = as_moved(error)
    assert (moved and (moved.slot_id, moved.host, moved.port)) == (
        (3999, "10.0.0.7", 6381) if reply.startswith("MOVED") else None
    )


async def test_a_connection_is_named_uses_keepalive_and_sends_no_library_name(server):
    connections = connections_for(server.url)
    waiting, blocking = connections.asynchronous("waiting"), connections.synchronous("blocking")
    await waiting.connect()
    blocking.connect()
    try:
        await waiting.send_command("CLIENT", "INFO")
        blocking.send_command("CLIENT", "INFO")
        for name, info in (("waiting", await waiting.read_response()), ("blocking", blocking.read_response())):
            assert f" name={name} " in info
            assert "redis-py" not in info
        assert transport_of(waiting).get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    finally:
        blocking.disconnect()
        await waiting.disconnect()


@pytest.mark.parametrize(
    ("version", "verdict"), [("4.6.0", "fault"), ("5.2.1", "ok"), ("8.2.1", "ok"), ("9.0", "fault")]
)
def test_doctor_accepts_the_supported_versions(version, verdict, monkeypatch):
    monkeypatch.setattr(server_checks.metadata, "version", lambda name: version)
    assert [found.verdict for found in server_checks.examine_client() if found.subject == "redis-py"] == [verdict]


def test_a_patient_blocking_client_retries_a_refused_connection(monkeypatch):
    refusals = []

    def refuse(self):
        refusals.append(1)
        raise ConnectionRefusedError if len(refusals) < 3 else LookupError("the third attempt")

    monkeypatch.setattr(Connection, "_connect", refuse)
    with blocking_client(f"redis://{CLOSED}", patient=True) as client, pytest.raises(LookupError, match="third"):
        client.ping()
