"""Commands in unusual conditions: several shards, a full server, invalid UTF-8 and unusual locales."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from streammesh import Mesh
from tests.cli.conftest import APP, ROOT, Cli, Spawner
from tests.support.eventually import eventually_sync
from tests.support.servers import Server


@pytest.mark.full
def test_disk_write_failure_exits_3_and_doctor_suggests_a_fix(tmp_path: Path) -> None:
    """The server's data directory is not writable."""
    server = Server("valkey", tmp_path, {"save": "3600 1", "enable-protected-configs": "yes"})
    server.start()
    try:
        cli = Cli(server.url, "mesh")
        cli.ok("enqueue", "greet", "--id", "before", "-q")
        cli.redis("CONFIG", "SET", "dir", "/proc")
        cli.redis("BGSAVE")
        eventually_sync(lambda: cli.redis("INFO", "persistence")["rdb_last_bgsave_status"] == "err")
        refused = cli("enqueue", "greet", "--id", "after")
        assert (refused.code, refused.out) == (3, "")
        assert "cannot write to its disk" in refused.err
        assert "MISCONF" in refused.err
        (disk,) = [item for item in cli("doctor", "--json").json["findings"] if item["subject"] == "disk"]
        assert disk["verdict"] == "fault"
        assert "MISCONF" in disk["text"]
        assert "free disk space on the server" in disk["cure"]
        assert cli.ok("task", "ls", "-q").lines == ["before"]
    finally:
        # The server would not exit until it has saved.
        server.kill()


@pytest.fixture
def sharded(cli: Cli, spawn: Spawner) -> Cli:
    """A mesh of three shards, with an agent."""

    async def create() -> None:
        async with Mesh.connect(cli.url, namespace=cli.namespace, shards=3):
            pass

    asyncio.run(create())
    spawn("agent", "--app", APP).says(" ready ")
    return cli


@pytest.mark.full
def test_commands_combine_results_from_all_shards(sharded: Cli) -> None:
    ids = [f"t{n}" for n in range(12)]
    for id in ids:
        sharded.ok("enqueue", "greet", "name=x", "--id", id, "-q")
    for id in ids:
        assert sharded.ok("task", "wait", id).json == {"hello": "x"}
    for n in range(6):
        sharded.ok("enqueue", "greet", "name=x", "--id", f"later{n}", "--in", "1h", "-q")
        sharded("call", "refuse", "--id", f"refused{n}")
        sharded("call", "broken", "--id", f"broken{n}")
    greet = sharded.ok("info", "--json", "--sample", "0").json["capabilities"]
    assert (greet["greet"]["delayed"], greet["broken"]["dead"]) == (6, 6)
    assert set(sharded.ok("task", "ls", "-q", "-c", "greet").lines) == {*ids, *(f"later{n}" for n in range(6))}
    assert len(sharded.ok("dead", "ls", "-q").lines) == 6
    assert len(sharded.ok("dead", "rm", "--all", "-y").lines) == 6
    assert sharded.ok("agents", "ping", "--json").json["ok"] is True
    assert sharded("doctor", "-q").code == 0
    assert "this mesh has 3 shards" in sharded("keys").err
    for n in range(6):
        assert "starts in" in sharded.ok("task", "explain", f"later{n}").out
        assert sharded.ok("task", "cancel", f"later{n}").code == 0
    assert {item["type"] for item in sharded.ok("task", "tail", "-F", "--json").objects} >= {
        "task.dead",
        "agent.joined",
    }


def test_enqueue_exits_3_if_redis_is_out_of_memory(tmp_path: Path) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    try:
        cli = Cli(server.url, "mesh")
        cli.ok("enqueue", "greet", "--id", "before", "-q")
        with redis.Redis.from_url(server.url) as client:
            client.config_set("maxmemory", 1)
        outcome = cli("enqueue", "greet", "--id", "after")
        assert (outcome.code, outcome.out) == (3, "")
        assert "is out of memory and refused the write; raise maxmemory" in outcome.err
        assert cli.ok("task", "ls", "-q").lines == ["before"]
        assert "fault" in [
            item["verdict"] for item in cli("doctor", "--json").json["findings"] if item["subject"] == "memory"
        ]
    finally:
        server.stop()


@pytest.mark.parametrize("encoding", ["ascii:strict", "utf-8:strict"])
def test_invalid_utf_8_and_control_bytes_are_escaped(cli: Cli, encoding: str) -> None:
    cli.ok("enqueue", "greet", "--id", "t", "-q")
    key = f"{{{cli.namespace}}}:task:t"
    with redis.Redis.from_url(cli.url) as client:
        client.hset(key, mapping={"error": b"\xff\x1b[31m", "payload": b"\xfe{"})
    for arguments in (["task", "show", "t"], ["task", "show", "t", "--json"], ["task", "ls"], ["task", "ls", "--json"]):
        ran = subprocess.run(
            [sys.executable, "-m", "streammesh", "-u", cli.url, "-N", cli.namespace, *arguments],
            capture_output=True,
            cwd=ROOT,
            env={**os.environ, "PYTHONIOENCODING": encoding},
        )
        assert (ran.returncode, ran.stderr) == (0, b"")
        assert b"\x1b" not in ran.stdout
        assert b"[31m" in ran.stdout
        if "--json" in arguments:
            assert json.loads(ran.stdout)["id"] == "t"


@pytest.mark.full
def test_commands_work_on_an_ascii_terminal(cli: Cli) -> None:
    cli.ok("enqueue", "greet", "-q")
    cli.ok("caps", "pause", "greet")
    for arguments in (["info"], ["doctor"], ["caps", "ls"], ["keys"], ["top", "--count", "1", "--interval", "100ms"]):
        ran = subprocess.run(
            [sys.executable, "-m", "streammesh", "-u", cli.url, "-N", cli.namespace, *arguments],
            capture_output=True,
            cwd=ROOT,
            env={**os.environ, "PYTHONIOENCODING": "ascii:strict"},
        )
        assert b"internal error in streammesh" not in ran.stderr


def test_agent_app_name_and_slots_can_be_set_by_environment_variables(cli: Cli, spawn: Spawner) -> None:
    spawn("agent", STREAMMESH_APP=APP, STREAMMESH_AGENT_NAME="clerk", STREAMMESH_AGENT_SLOTS="5").says(" ready ")
    (item,) = eventually_sync(lambda: cli.ok("agents", "ls", "--json").objects)
    assert (item["name"], item["slots"]) == ("clerk", 5)


def test_error_color_follows_the_color_option(cli: Cli) -> None:
    assert "\x1b[" in cli("--color", "always", "task", "show", "nowhere").err
    assert "\x1b[" not in cli("--color", "never", "task", "show", "nowhere").err
    assert "\x1b[" not in cli("task", "show", "nowhere").err
