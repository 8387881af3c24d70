"""`doctor` and the startup check on servers that hide their settings."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.inspection.doctor.server_checks import Finding, examine_server
from streammesh.store.store import Store
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.hosted_proxy import HostedProxy
from tests.support.servers import Server
from tests.support.topologies import ask


async def findings(url: str, *, brief: bool = False) -> dict[str, Finding]:
    store = Store(url)
    try:
        return {one.subject: one for one in await examine_server(store, brief=brief)}
    finally:
        await store.close()


def cli(url: str, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "streammesh", "-u", url, *words]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=60)


@pytest.fixture
def hosted(tmp_path: Path):
    """Starts servers without CONFIG, and with further options."""
    started = []

    def start(**options: str) -> Server:
        folder = tmp_path / str(len(started))
        folder.mkdir()
        named = {name.replace("_", "-"): value for name, value in options.items()}
        started.append(one := Server("valkey", folder, named))
        one.start()
        ask(one, "ACL", "SETUSER", "default", "-config")
        return one

    yield start
    for one in started:
        one.kill()


async def test_hidden_server_settings_are_reported_as_unknown(server: Server) -> None:
    hidden = ["maxmemory_policy", "maxmemory", "aof_enabled", "maxclients", "role"]
    with HostedProxy(server.port, missing=["CONFIG"], hidden=hidden) as proxy:
        found = await findings(proxy.url)
    for subject in ("eviction", "memory", "durability", "clients", "role"):
        assert (found[subject].verdict, "unknown" in found[subject].text) == ("note", True), found[subject]
    assert [one for one in found.values() if one.verdict == "fault" or "CONFIG" in one.cure] == []


def test_doctor_reports_an_unreadable_fsync_policy_as_unknown(hosted) -> None:
    done = cli(hosted(appendfsync="no").url, "doctor", "--json")
    (durability,) = (one for one in json.loads(done.stdout)["findings"] if one["subject"] == "durability")
    assert (done.returncode, done.stderr, durability["verdict"]) == (0, "", "note")
    assert "unknown" in durability["text"]


@pytest.mark.parametrize(("rule", "advice"), [("-config", "provider"), ("+config", "CONFIG SET appendonly")])
async def test_doctor_reports_disabled_aof_as_a_note_instead_of_a_fault_if_redis_has_a_replica(hosted, rule, advice):
    primary = hosted(appendonly="no", repl_diskless_sync_delay="0")
    ask(primary, "ACL", "SETUSER", "default", rule)
    alone = (await findings(primary.url))["durability"]
    assert (alone.verdict, advice in alone.cure) == ("fault", True)
    ask(hosted(), "REPLICAOF", "127.0.0.1", primary.port)

    async def replicated() -> bool:
        return (await findings(primary.url))["durability"].verdict == "note"

    await eventually(replicated)
    assert (await findings(primary.url, brief=True))["durability"].verdict == "note"


async def test_doctor_does_not_suggest_config_set_for_eviction_if_the_provider_disables_config(
    hosted, monkeypatch
) -> None:
    url = hosted(maxmemory_policy="volatile-lru").url
    eviction = (await findings(url))["eviction"]
    assert (eviction.verdict, "parameter group" in eviction.cure, "CONFIG" in eviction.cure) == ("fault", True, False)
    refused = cli(url, "enqueue", "send")
    assert (refused.returncode, "parameter group" in refused.stderr) == (3, True)
    assert "STREAMMESH_UNSAFE=1" in refused.stderr
    assert cli(url, "enqueue", "send", STREAMMESH_UNSAFE="1").returncode == 0
    monkeypatch.setenv("STREAMMESH_UNSAFE", "1")
    async with Mesh.connect(url) as mesh:
        await mesh.enqueue("send")


async def test_doctor_reports_a_fault_if_replica_durability_is_set_but_redis_lacks_the_wait_command(
    server: Server,
) -> None:
    with HostedProxy(server.port, missing=["WAIT"]) as proxy:
        found = (await findings(f"{proxy.url}?durability=replica"))["durability"]
    assert (found.verdict, "needs the WAIT command" in found.text) == ("fault", True)


@pytest.mark.parametrize(("rule", "noted"), [("nopass", True), (">secret", False), ("off", False), ("-@all", False)])
async def test_an_observer_learns_that_the_default_user_has_no_password(hosted, rule, noted) -> None:
    users = Users((server := hosted()).url)
    url = users.role("observer", "mesh")
    users.client.execute_command("ACL", "SETUSER", "default", rule)
    users.client.close()
    found = await findings(url)
    assert ("access" in found and str(server.port) in found["access"].text) == noted


async def test_the_default_user_is_unknown_if_the_server_lacks_reset(hosted, monkeypatch) -> None:
    send = Store.command
    monkeypatch.setattr(
        Store, "command", lambda store, name, *args, **more: send(store, name.replace("RESET", "NONE"), *args, **more)
    )
    assert (await findings(hosted().url))["access"].text.startswith("unknown")
