"""Credential providers, against ACL users whose passwords change like short-lived tokens."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from redis.credentials import CredentialProvider

from streammesh import Agent, Mesh, sync
from streammesh.cli.session import Session
from streammesh.cli.supervisor import child_of
from streammesh.client.settings import from_env
from streammesh.errors import ConfigError, InvalidURL, StoreUnavailable
from streammesh.store import credentials
from streammesh.store.sync_redis_client import blocking_client, check_for_rq
from streammesh.store.thread_link import ThreadLink
from tests.conftest import ended
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.topologies import ask

pytestmark = pytest.mark.usefixtures("url")


class Tokens(CredentialProvider):
    """Each `rotate` creates a new user, so ACL WHOAMI shows which token a connection has used."""

    def __init__(self, server: Server, name: str) -> None:
        self._server, self._name, self._count = server, name, 0
        self.error: Exception | None = None
        self.responsive = threading.Event()
        self.responsive.set()
        self.rotate()

    def rotate(self) -> None:
        self._count += 1
        user = f"{self._name}-{self._count}"
        ask(self._server, "ACL", "SETUSER", user, "on", ">token", "~*", "&*", "+@all")
        self.user = user

    def get_credentials(self) -> tuple[str, str]:
        self.responsive.wait()
        if self.error:
            raise self.error
        return self.user, "token"


@pytest.fixture
def tokens(server: Server, namespace: str) -> Tokens:
    return Tokens(server, namespace)


def users_of(server: Server, name: str) -> dict[str, str]:
    """Connection ID -> user, for the connections whose name contains ``name``."""
    listed = [dict(word.split("=", 1) for word in line.split()) for line in ask(server, "CLIENT", "LIST").splitlines()]
    return {one["id"]: one["user"] for one in listed if name in one["name"]}


async def test_open_connections_authenticate_with_a_new_token(server, url, namespace, tokens, monkeypatch) -> None:
    monkeypatch.setattr(credentials, "RECHECK", 0.0)
    async with Mesh.connect(url, namespace=namespace, name=namespace, credential_provider=tokens) as mesh:
        heartbeat = ThreadLink(mesh.store, "beat")

        async def used() -> set[str]:
            await mesh.store.command("TIME")
            heartbeat.run("look", [mesh.keys.prefix()], [1, "TIME"])
            return set(users_of(server, namespace).values())

        async def rotated() -> bool:
            return await used() == {tokens.user}

        assert await rotated()
        connections = users_of(server, namespace).keys()
        tokens.rotate()
        await eventually(rotated)
        assert users_of(server, namespace).keys() == connections
        heartbeat.close()


async def test_an_agent_continues_when_its_token_expires(server, url, namespace, tokens) -> None:
    agent = Agent("mailer")

    @agent.capability("send")
    async def send() -> str:
        expired = tokens.user
        tokens.rotate()
        ask(server, "ACL", "DELUSER", expired)
        return "sent"

    async with Mesh.connect(url, namespace=namespace, credential_provider=tokens) as mesh:
        task = await mesh.enqueue("send")
        await agent.serve(mesh, burst=True)
        assert await task.result(10) == "sent"
        assert await mesh.store.command("ACL", "WHOAMI") == f"{namespace}-2"


async def test_task_result_is_saved_without_a_rerun_once_a_revoked_token_is_replaced(
    server, url, namespace, tokens, caplog
) -> None:
    agent = Agent("mailer")

    @agent.capability("send")
    async def send() -> str:
        ask(server, "ACL", "DELUSER", tokens.user)
        return "sent"

    async with Mesh.connect(url, namespace=namespace, credential_provider=tokens) as mesh:
        task = await mesh.enqueue("send")
        serving = asyncio.create_task(agent.serve(mesh))
        await eventually(lambda: "could not be settled" in caplog.text)
        tokens.rotate()
        assert await task.result(20) == "sent"
        assert await mesh.store.command("HGET", mesh.keys.task(task.id), "attempt") == "1"
        agent.stop()
        await serving


async def test_client_keeps_the_old_token_if_the_credential_provider_fails_or_hangs(
    url, namespace, tokens, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(credentials, "RECHECK", 0.0)
    async with Mesh.connect(url, namespace=namespace, credential_provider=tokens) as mesh:
        tokens.error = RuntimeError("secret=hunter2")
        await eventually(lambda: mesh.store.command("TIME"))
        await eventually(lambda: "using the previous token" in caplog.text)
        tokens.responsive.clear()
        for _ in range(3):
            await mesh.enqueue("send")
        tokens.responsive.set()
    assert "hunter2" not in caplog.text


async def test_provider_error_on_connect_is_reported_by_type_without_leaking_its_message(
    url, namespace, tokens
) -> None:
    tokens.error = RuntimeError("secret=hunter2")
    with pytest.raises(StoreUnavailable, match="the credential provider raised RuntimeError") as caught:
        await Mesh.connect(url, namespace=namespace, patience=0, credential_provider=tokens).open()
    assert "hunter2" not in str(caught.value)


def test_sync_and_rq_clients_use_the_credential_provider(url, namespace, tokens) -> None:
    with sync.Mesh.connect(url, namespace=namespace, credential_provider=tokens) as mesh:
        assert mesh.wait(lambda m: m.store.command("ACL", "WHOAMI")) == tokens.user
    with blocking_client(credentials.with_provider(url, tokens)) as client:
        assert client.acl_whoami() == tokens.user
    with pytest.raises(InvalidURL, match="name the provider in the URL"):
        check_for_rq(credentials.with_provider(url, tokens), workers=True)


def test_supervised_agent_rereads_the_url_file_and_sees_a_rotated_password(tmp_path: Path) -> None:
    file = tmp_path / "url"
    file.write_text("redis://:old@127.0.0.1:1")
    named = {"STREAMMESH_REDIS_URL_FILE": str(file)}
    child = child_of(Session(), "shop:agent", from_env(named).url, "mesh", {})
    file.write_text("redis://:new@127.0.0.1:1")
    assert from_env(child.environment | named).url == "redis://:new@127.0.0.1:1"


PROVIDER = """
class Provider:
    def get_credentials(self):
        return ("token",)

provider = Provider()
"""


def test_agent_run_accepts_a_credential_provider(script, tokens) -> None:
    program = script(f"""{PROVIDER}
from streammesh import Agent
agent = Agent("mailer")
@agent.capability("send")
def send(): ...
url = URL.replace("://", "://{tokens.user}:outdated@")
raise SystemExit(agent.run(url, namespace=SPACE, burst=True, credential_provider=provider))
""")
    code, _, err = ended(program)
    assert (code, " ready " in err) == (0, True), err


def test_cli_loads_the_credential_provider_named_in_the_url(url, namespace, tokens, tmp_path: Path) -> None:
    (tmp_path / "auth.py").write_text(PROVIDER)
    named = url.replace("://", f"://{tokens.user}:outdated@") + "?credential_provider=auth:provider"
    command = [sys.executable, "-P", "-m", "streammesh", "-N", namespace, "enqueue", "send", "--id", "welcome"]
    environment = os.environ | {"STREAMMESH_REDIS_URL": named}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "welcome\n"), done.stderr


class ReturnsText:
    def get_credentials(self) -> str:
        return "hunter2"


@pytest.mark.parametrize(
    ("query", "provider", "error", "message"),
    [
        ("", "token", ConfigError, "is of type str; expected an instance"),
        ("", ReturnsText, ConfigError, "is of type type"),
        ("", ReturnsText(), ConfigError, r"must return \(password,\) or \(username, password\)"),
        ("", CredentialProvider(), ConfigError, "get_credentials_async.. alone is not enough"),
        ("?credential_provider=auth", None, InvalidURL, "must be MODULE:ATTRIBUTE"),
        ("?credential_provider=no_such_module:provider", None, ConfigError, "cannot be imported"),
    ],
)
async def test_unusable_credential_provider_raises_with_the_cause(
    url, namespace, query, provider, error, message
) -> None:
    with pytest.raises(error, match=message):
        await Mesh.connect(url + query, namespace=namespace, credential_provider=provider).open()
