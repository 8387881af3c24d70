"""A single server with neither an append-only file nor a replica is rejected, unless the mesh has passed before."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, sync
from streammesh.errors import ServerUnfit
from tests.support.acl_users import Users
from tests.support.deployed import deployed, python
from tests.support.eventually import eventually, eventually_sync
from tests.support.servers import FLAVOURS, Server
from tests.support.serving import seen_ready, serving
from tests.support.skips import require_server
from tests.support.topologies import ask


@pytest.fixture
def stock(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Server]:
    require_server(flavour := getattr(request, "param", "valkey"))
    server = Server(flavour, tmp_path, {"appendonly": "no"})
    server.start()
    yield server
    server.kill()


def enqueue(url: str, id: str = "order-1", **options: Any) -> bool:
    with deployed(), sync.Mesh.connect(url, **options) as mesh:
        return mesh.enqueue("book", {}, id=id).created


def test_new_mesh_is_rejected_and_the_server_is_left_untouched(stock: Server) -> None:
    with pytest.raises(ServerUnfit, match="no append-only file and no replica") as caught:
        enqueue(stock.url.replace("//", "//default:s3cret@"))
    assert "s3cret" not in str(caught.value)
    assert (ask(stock, "DBSIZE"), ask(stock, "CONFIG", "GET", "appendonly")) == (0, ["appendonly", "no"])


@pytest.mark.parametrize("stock", FLAVOURS, indirect=True)
def test_following_the_error_keeps_the_work_of_an_existing_mesh(stock: Server) -> None:
    enqueue(f"{stock.url}?durability=primary")
    with pytest.raises(ServerUnfit, match="empties Redis") as caught:
        enqueue(stock.url)
    (command,) = re.findall(r"First run (.+?),", str(caught.value))
    awaited = re.findall(r"aof_\w+:0", str(caught.value))
    ask(stock, *command.split())
    eventually_sync(lambda: {*awaited} <= {*ask(stock, "INFO", "persistence").split()}, what="the file is written")
    stock.kill()
    stock.start(appendonly="yes")
    assert not enqueue(stock.url), "the task must still exist"


@pytest.mark.parametrize("options", [{"durability": "primary"}, {"unsafe": True}])
def test_accepting_the_risk_applies_only_to_that_client(stock: Server, options: dict[str, Any]) -> None:
    assert enqueue(stock.url, **options)
    with pytest.raises(ServerUnfit):
        enqueue(stock.url)


def test_hidden_config_is_accepted_but_is_no_pass(stock: Server) -> None:
    with closing(Users(stock.url)) as users:
        assert enqueue(users("+@all", "-config"))
    with pytest.raises(ServerUnfit):
        enqueue(stock.url)


def test_mesh_that_has_had_a_replica_opens_without_it(stock: Server, tmp_path: Path) -> None:
    (tmp_path / "replica").mkdir()
    replica = Server("valkey", tmp_path / "replica")
    replica.start(replicaof=f"127.0.0.1 {stock.port}")
    try:
        eventually_sync(lambda: "connected_slaves:1" in ask(stock, "INFO", "replication"))
        assert enqueue(stock.url)
    finally:
        replica.kill()
    eventually_sync(lambda: "connected_slaves:0" in ask(stock, "INFO", "replication"))
    assert enqueue(stock.url, "order-2")
    with pytest.raises(ServerUnfit):
        enqueue(stock.url, namespace="other")


@pytest.mark.parametrize("stock", FLAVOURS, indirect=True)
def test_producer_opens_an_unchecked_mesh_and_an_agent_records_the_pass(stock: Server) -> None:
    enqueue(stock.url, unsafe=True)
    ask(stock, "CONFIG", "SET", "appendonly", "yes")
    with closing(Users(stock.url)) as users:
        assert enqueue(users.role("producer", "mesh"), "order-2")
        assert enqueue(users.role("agent", "mesh"), "order-3")
        assert users.refused() == []
    ask(stock, "CONFIG", "SET", "appendonly", "no")
    assert enqueue(stock.url, "order-4")


@pytest.mark.quick_heartbeats
async def test_agent_restores_the_pass_after_a_loss_of_data(stock: Server) -> None:
    ask(stock, "CONFIG", "SET", "appendonly", "yes")
    agent = Agent("shop")
    agent.capability("book")(lambda: None)
    with deployed():
        async with Mesh.connect(stock.url) as mesh, serving(mesh, agent):
            await seen_ready(mesh, agent)
            ask(stock, "CONFIG", "SET", "appendonly", "no")
            ask(stock, "FLUSHALL")
            await eventually(lambda: mesh.store.command("HGET", mesh.keys.meta, "layout"), what="the mesh is back")
            async with Mesh.connect(stock.url) as client:
                assert (await client.enqueue("book")).created


CASE = """
import unittest
from streammesh.sync import Mesh

mesh = Mesh.connect()

class Case(unittest.TestCase):
    def test_it(self):
        with mesh:
            mesh.enqueue("book")
"""
DJANGO = """
import django, django.conf, django.core.mail, django.test.utils, case
django.conf.settings.configure(EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend")
django.setup()
django.core.mail.get_connection()
"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("words", "variables", "accepted"),
    [
        (["-m", "streammesh", "enqueue", "book"], {}, False),
        (["-m", "streammesh", "enqueue", "book"], {"CI": "false"}, False),
        (["-m", "streammesh", "mcp", "--expose", "book"], {}, False),
        (["-c", f"{DJANGO}case.Case().test_it()"], {}, False),
        (["-m", "streammesh", "enqueue", "book"], {"CI": "true"}, True),
        (["-m", "streammesh", "task", "ls"], {}, True),
        (["-m", "pytest", "case.py"], {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}, True),
        (["-m", "unittest", "case"], {}, True),
        (["-c", f"{DJANGO}from django.core.management import call_command; call_command('test', 'case')"], {}, True),
    ],
    ids=["enqueue", "no-ci", "mcp", "django", "ci", "read-only", "pytest", "unittest", "django-test"],
)
def test_only_tests_ci_and_reading_are_exempt(
    stock: Server, tmp_path: Path, words: list[str], variables: dict[str, str], accepted: bool
) -> None:
    (tmp_path / "case.py").write_text(CASE)
    done = python(tmp_path, *words, STREAMMESH_REDIS_URL=stock.url, **variables)
    assert (done.returncode == 0, "no append-only file" in done.stderr) == (accepted, not accepted), done
    with pytest.raises(ServerUnfit):
        enqueue(stock.url)
