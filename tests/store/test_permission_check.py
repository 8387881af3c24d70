"""Missing ACL permissions are reported by name before an agent is ready, and when they are revoked later."""

from __future__ import annotations

import ast
import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from streammesh import Agent, Mesh
from streammesh.agent.liveness import heartbeat
from streammesh.errors import Forbidden
from streammesh.store import permission_check, store
from streammesh.store.permission_check import LOOKING, RIGHTS
from tests.cli.all_commands import every, words
from tests.cli.conftest import APP, Cli, Spawner
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.servers import Server

pytestmark = pytest.mark.quick_heartbeats

PACKAGE = Path(permission_check.__file__).parents[1]
CONTAINERS = ("XGROUP", "XINFO", "CLIENT", "CONFIG")


@pytest.fixture
def users(each_server: Server) -> Iterator[Users]:
    users = Users(each_server.url)
    try:
        yield users
    finally:
        users.close()


def worker() -> Agent:
    agent = Agent("worker")

    @agent.capability("sound")
    async def sound() -> int:
        return 1

    return agent


def rule(right: str) -> str:
    return right.lower().replace(" ", "|")


# -- the table


def test_permission_table_has_every_command_that_scripts_call() -> None:
    called: dict[bool, set[str]] = {True: set(), False: set()}
    for path in (PACKAGE / "lua").rglob("*.lua"):
        for function, name, second in re.findall(r"(redis\.p?call|soft|see)\('(\w+)'(?:, *'(\w+)')?", path.read_text()):
            called[function == "see"].add(f"{name} {second}" if name in CONTAINERS else name)
    assert called[False] <= RIGHTS.keys()
    assert called[True] <= RIGHTS.keys() | LOOKING.keys()


def test_no_script_builds_a_command_name_dynamically() -> None:
    odd = [
        f"{path.name}: {line.strip()}"
        for path in (PACKAGE / "lua").rglob("*.lua")
        for line in path.read_text().splitlines()
        if re.search(r"\b(redis\.p?call|try|soft)\((?!')", line) and not line.startswith("--")
    ]
    assert sorted(one for one in odd if "(...)" not in one) == [
        "core.lua: local function soft(command, key, ...)",
        "core.lua: local got = try(command, key, ...)",
        "look.lua: replies[#replies + 1] = redis.pcall(unpack(ARGV, i + 1, i + count))",
        "look.lua: row[#row + 1] = redis.pcall(unpack(command))",
        "newest_entries.lua: local got = try(command, key, ...)",
        "run_commit.lua: local reply = try(unpack(ARGV, place + 1, place + argc))",
        "test_clock.lua: function redis.call(command, ...)",
        "write_when_full.lua: return try(unpack(ARGV))",
    ]


@pytest.mark.everywhere
@pytest.mark.full
def test_permission_table_has_every_command_that_python_code_calls(users: Users) -> None:
    # LATENCY and ROLE are column heads, ASKING the name of a constant, READONLY a refusal; CLUSTER is for clusters,
    # and WAIT for those who ask for a level of durability. RESET needs no permission, and DBSIZE follows it.
    known = {name.decode().upper() for name in users.client.execute_command("COMMAND LIST")} - {
        *("AUTH", "LATENCY", "ROLE", "ASKING", "READONLY", "CLUSTER", "WAIT", "WAITAOF", "RESET", "DBSIZE")
    }
    called: dict[str, str] = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            calls = isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
            found = node.args if calls else node.elts if isinstance(node, ast.Tuple | ast.List) else []  # type: ignore[attr-defined]
            said = [str(one.value) if isinstance(one, ast.Constant) else "" for one in found]
            if said and said[0] in known:
                called[f"{said[0]} {said[1]}" if said[0] in CONTAINERS else said[0]] = path.name
    assert {name: where for name, where in called.items() if name not in {*RIGHTS, *LOOKING, "CLIENT SETNAME"}} == {}
    assert called.keys() >= LOOKING.keys()


async def test_permission_check_changes_no_data(users: Users, namespace: str) -> None:
    async with Mesh.connect(users.url, namespace=namespace) as mesh:
        before = {key: users.client.dump(key) for key in users.client.scan_iter(f"{{{namespace}}}*", count=1000)}
        await mesh.store.check_rights(mesh.keys.prefix())
        assert {
            key: users.client.dump(key) for key in users.client.scan_iter(f"{{{namespace}}}*", count=1000)
        } == before


# -- before ready


#: All of them with --slow, some each time.
EACH = [pytest.param(right, marks=() if n % 6 == 0 else pytest.mark.slow) for n, right in enumerate(RIGHTS)]


@pytest.mark.parametrize("right", EACH)
async def test_missing_permission_is_reported_before_the_agent_is_ready(
    users: Users, namespace: str, right: str
) -> None:
    url = users("+@all", f"-{rule(right)}")
    agent = worker()
    with pytest.raises(Forbidden) as caught:
        async with Mesh.connect(url, namespace=namespace, patience=1) as mesh:
            await agent.serve(mesh, burst=True)
    assert rule(right) in str(caught.value).lower().replace(" ", "|")
    assert users.client.zcard(f"{{{namespace}}}:agents") == 0


async def test_agent_works_without_permission_for_diagnostic_and_admin_commands(users: Users, namespace: str) -> None:
    url = users(
        "+@all", *(f"-{rule(right)}" for right in LOOKING), "-config", "-keys", "-flushall", "-debug", "-shutdown"
    )
    async with Mesh.connect(url, namespace=namespace) as mesh:
        task = await mesh.enqueue("sound")
        await worker().serve(mesh, burst=True)
        assert await task.result(30) == 1


@pytest.mark.everywhere
async def test_agent_works_with_only_the_redis_permissions_listed_as_required(users: Users, namespace: str) -> None:
    url = users("-@all", *(f"+{rule(right)}" for right in RIGHTS))
    async with Mesh.connect(url, namespace=namespace) as mesh:
        task = await mesh.enqueue("sound")
        await worker().serve(mesh, burst=True)
        assert await task.result(30) == 1


async def test_forbidden_key_pattern_is_named_in_the_error(users: Users, namespace: str) -> None:
    async with Mesh.connect(users.url, namespace=namespace):
        pass
    url = users("+@all", "resetkeys", f"~{{{namespace}}}:meta")
    with pytest.raises(Forbidden, match=re.escape(f"keys {{{namespace}}}:*")):
        async with Mesh.connect(url, namespace=namespace) as mesh:
            await worker().serve(mesh, burst=True)


@pytest.mark.parametrize(
    "right",
    ["zrem", pytest.param("xgroup|create", marks=pytest.mark.slow), pytest.param("evalsha", marks=pytest.mark.slow)],
)
@pytest.mark.full
def test_agent_exits_with_code_2_and_names_the_missing_redis_permission(
    users: Users, namespace: str, tmp_path: Path, right: str
) -> None:
    spawn = Spawner(tmp_path, users("+@all", f"-{right}"), namespace)
    try:
        process = spawn("agent", "--app", APP)
        assert process.ends() == 2
        assert right in process.err.lower().replace(" ", "|")
        assert " ready " not in process.err
        assert "pw" not in process.err
        assert "Traceback" not in process.err
    finally:
        spawn.close()


# -- lost later


@pytest.fixture
async def losing(users: Users, namespace: str) -> AsyncIterator[tuple[Mesh, str]]:
    url = users("+@all")
    async with Mesh.connect(url, namespace=namespace, patience=None) as mesh:
        yield mesh, url


@pytest.mark.parametrize(
    "right",
    ["xack", *(pytest.param(right, marks=pytest.mark.slow) for right in ("xreadgroup", "zrangebyscore", "evalsha"))],
)
@pytest.mark.full
async def test_revoked_permission_is_logged_once_and_makes_the_agent_unready(
    users: Users,
    losing: tuple[Mesh, str],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    right: str,
) -> None:
    mesh, url = losing
    monkeypatch.setattr(heartbeat, "PERMISSION_RECOVERY_S", 2.0)
    monkeypatch.setattr(store, "PERMISSION_CHECK_INTERVAL_S", 0.5)
    agent, ready = worker(), tmp_path / "ready"
    serving = asyncio.create_task(agent.serve(mesh, ready_file=ready))
    try:
        await eventually(lambda: ready.exists() and json.loads(ready.read_text())["state"] == "ready")
        users.change(url, f"-{right}")
        await mesh.enqueue("sound") if right != "evalsha" else None
        await eventually(lambda: not ready.exists())
        told = [record.getMessage() for record in caplog.records if right in record.getMessage().lower()]
        assert len(told) == 1 + (right == "evalsha"), told
        users.change(url, f"+{right}")
        await eventually(ready.exists, timeout=20)
        assert await mesh.call("sound", timeout=10) == 1
    finally:
        users.change(url, "+@all")
        agent.stop()
        await asyncio.wait_for(serving, 20)


# -- looking


@pytest.mark.parametrize("name", [name for name, command in every() if command.looks and not name.startswith("rq")])
def test_read_only_user_can_run_inspection_commands(users: Users, namespace: str, name: str) -> None:
    own = Cli(users.url, namespace)
    own.ok("enqueue", "greet", "--id", "t1", "-q")
    own.ok("run", "start", "page", "--id", "r1", "-q")
    own.ok("schedule", "add", "s1", "-w", "page", "--every", "1h", "-q")
    there = {
        "task": "t1",
        "run": "r1",
        "schedule": "s1",
        "vote": "v1",
        "auction": "a1",
        "agent": "e.1",
        "capability": "greet",
        "workflow": "page",
        "key": "k",
        "word": "w",
        "letter": "l1",
        "rq": "q",
    }
    url = users.role("observer", namespace)
    call = words(name, dict(every())[name], there)
    with_all, seen = own(*call), Cli(url, namespace)(*call)
    assert "denied a permission" not in seen.err
    assert (seen.code, len(seen.out.splitlines())) == (with_all.code, len(with_all.out.splitlines())), (seen, with_all)
