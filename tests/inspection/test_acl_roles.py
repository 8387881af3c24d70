"""On a real server, each ACL role has the permissions that its work needs, and no others."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import redis
from redis.exceptions import NoPermissionError

from streammesh import Agent, Ballot, Bid, CallForBids, Mesh, Message, Retry, Run, TaskContext
from streammesh.inspection.acl_roles import ROLES, acl_rule
from streammesh.store.scripts import load_script
from streammesh.testing import working
from tests.cli.conftest import Cli
from tests.releases.release_code import HERE as RELEASES
from tests.releases.release_code import PREVIOUS_RELEASE
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.servers import Server

CONTAINERS = ("XGROUP", "XINFO", "OBJECT")
#: Scripts check this permission before they use it.
OPTIONAL = "object|encoding"


@pytest.fixture
def users(each_server: Server) -> Iterator[Users]:
    users = Users(each_server.scratch)
    try:
        yield users
    finally:
        users.close()
        each_server.clear()


def user_of(users: Users, release: str, role: str, namespace: str) -> str:
    """Return the URL of a new user with the rule that ``release`` printed for a role."""
    if release == "current":
        return users.role(role, namespace)
    return users(*released_rule(release, role).replace("NAMESPACE", namespace).split())


def released_rule(release: str, role: str) -> str:
    return str(json.loads((RELEASES / "acl_rules" / f"{release}.json").read_text(encoding="utf-8"))[role])


# -- the table


def reached(script: str) -> str:
    """The text of a script without the functions that it never calls."""
    functions: dict[str, str] = {"": ""}
    name = ""
    for line in load_script(script).text.splitlines():
        begun = re.match(r"(?:local )?function ([\w.]+)\(", line)
        name = begun[1] if begun else name
        functions[name] = functions.get(name, "") + line.partition("--")[0] + "\n"
        if re.match(r"end\b", line) or (begun and line.endswith(" end")):
            name = ""
    seen, todo = set(), [""]
    while todo:
        one = todo.pop()
        if one not in seen:
            seen.add(one)
            todo += [other for other in functions if other and re.search(rf"(?<![\w.]){other}\b", functions[one])]
    return "".join(functions[one] for one in seen)


@pytest.mark.parametrize("role", [name for name, one in ROLES.items() if one.scripts])
def test_each_acl_role_allows_every_command_and_key_used_by_its_lua_scripts(role: str) -> None:
    # Only an agent's scripts reach this call of `expire_chunks`. The next test has a producer's way there.
    text = "".join(map(reached, ROLES[role].scripts)).replace("kept_ms or tonumber(try('PTTL'", "")
    commands = {
        f"{name}|{second}".lower() if name in CONTAINERS else name.lower()
        for name, second in re.findall(r"(?:redis\.p?call|soft|see|try)\('(\w+)'(?:, *'(\w+)')?", text)
    }
    assert len(commands) >= 20
    assert commands - {*ROLES[role].commands, OPTIONAL} == set()
    keys = {f"{word}*" if word.endswith(":") else word for word in re.findall(r"TAG \.\. '([a-z-]+:?)'", text)}
    assert "*" in ROLES[role].reads or keys - {*ROLES[role].writes, *ROLES[role].reads} == set()


async def test_a_producer_can_cancel_a_task_that_has_chunks(users: Users, each_server: Server, namespace: str) -> None:
    agent = Agent("writer", gossip=False)

    @agent.capability("write", retention=1800)
    async def write(ctx: TaskContext) -> None:
        ctx.emit("draft")
        raise Retry(after=3600)

    async with Mesh.connect(each_server.scratch, namespace=namespace) as mesh, working(mesh, agent):
        task = await mesh.enqueue("write")
        async for record in task.watch():
            if record.state == "delayed":
                break
        async with Mesh.connect(user_of(users, PREVIOUS_RELEASE, "producer", namespace), namespace=namespace) as own:
            assert await own.task(task.id).cancel() == "ok"
        assert 0 < await mesh.store.command("PTTL", mesh.keys.chunks(task.id)) <= 1_800_000


@pytest.mark.parametrize("release", sorted(path.stem for path in (RELEASES / "acl_rules").iterdir()))
def test_released_rules_lack_only_the_permissions_that_the_upgrading_page_names(release: str) -> None:
    gateway_permissions = {"producer": {"attached:*"}, "caller": {"attached:*", "+pttl"}}
    for role in ROLES:
        lacks = set(acl_rule(role, "NAMESPACE", (7, 0)).split()) - set(released_rule(release, role).split())
        spare = {*ROLES[role].spare_writes, *ROLES[role].spare_reads, f"+{OPTIONAL}"}
        needed = {word.rpartition("}:")[2] for word in lacks} - spare
        assert needed == (gateway_permissions.get(role, set()) if release == "53baeb4f" else set()), role


# -- their work


def crew() -> Agent:
    """An agent with something of everything."""
    agent = Agent("crew")
    agent.limit("scarce", concurrency=2)

    @agent.capability("count", limits=["scarce"])
    async def count(text: str = "") -> int:
        return len(text)

    @agent.capability("measure")
    async def measure(text: str) -> int:
        return len(text)

    @agent.capability("fail", retries=1)
    async def fail() -> None:
        raise ValueError("no")

    @agent.workflow("sale")
    async def sale(run: Run) -> Any:
        await run.redis(("INCRBY", run.key("stock"), -1), ("APPEND", run.key("log"), "x"))
        await run.signal("go")
        said = await run.ask("Really?", options=["yes", "no"])
        return [await run.call("count", text="four"), said]

    @agent.on("hello")
    async def hello(message: Message) -> str:
        return f"hello {message.payload}"

    @agent.votes("taste")
    async def taste(ballot: Ballot) -> str:
        return ballot.options[0]

    @agent.bids("measure")
    async def bid(call: CallForBids) -> Bid:
        return Bid(eta=1.0)

    return agent


@pytest.mark.parametrize("release", ["current", PREVIOUS_RELEASE])
async def test_every_role_can_do_its_work_without_a_permission_error(
    users: Users, namespace: str, release: str
) -> None:
    agent = crew()
    async with (
        Mesh.connect(user_of(users, release, "agent", namespace), namespace=namespace) as own,
        working(own, agent),
    ):
        async with Mesh.connect(user_of(users, release, "producer", namespace), namespace=namespace) as mesh:
            assert await mesh.call("count", text="four", timeout=30) == 4
            later = await mesh.enqueue("count", id="later", delay=60, priority="high", headers={"a": "b"})
            assert await later.cancel() == "ok"
            assert len(await mesh.enqueue_many("count", [{"text": "a"}, {"text": "b"}])) == 2
            assert await (await mesh.enqueue("measure", to="crew", text="abc")).result(30) == 3
            failing = await mesh.enqueue("fail")
            await eventually(lambda: _ended(failing))
            await mesh.start("sale", id="r1", signals=[("go", 1)])
            second = await mesh.start("sale", id="r2")
            await second.signal("go", 1)
            await second.cancel()
            unclaimed = await mesh.start("unserved")
            assert (await unclaimed.cancel(), (await unclaimed.head()).state) == ("ok", "cancelled")
        async with Mesh.connect(user_of(users, release, "caller", namespace), namespace=namespace) as mesh:
            await eventually(lambda: _asked(mesh))
            (question,) = await mesh.inbox.questions()
            await mesh.inbox.answer(question.id, "yes", by="ada")
            assert await (await mesh.start("sale", id="r1")).result(30) == [4, "yes"]
            assert await mesh.request("hello", "you", timeout=30) == "hello you"
            assert (await mesh.vote("Which?", ["a", "b"], topic="taste", deadline=10)).winner == "a"
            roles = [*{agent.name for agent in await mesh.agents()}]
            assert (await mesh.vote("Which?", ["a", "b"], topic="taste", roles=roles)).winner == "a"
            assert await (await mesh.auction("measure", text="ab", window=1)).result(30) == 2
            await mesh.broadcast("hello", 1)
            for group in (None, "readers"):
                async with mesh.subscribe("news", group) as messages:
                    await mesh.publish("news", 1)
                    assert (await anext(aiter(messages))).payload == 1
            assert [peer.name for peer in await mesh.peers()] == ["crew"]
    assert users.refused() == []


async def _ended(task: Any) -> bool:
    return bool((await task.record()).state.final)


async def _asked(mesh: Mesh) -> bool:
    return bool(await mesh.inbox.questions())


#: Role -> commands that it must not call; K stands for the prefix of its mesh.
REFUSED = {
    "observer": ("SET K:task:a 1", "XADD K:tasks:x * a b", "EVAL return 0", "CONFIG GET requirepass", "CLIENT LIST"),
    "producer": (
        *("HSET K:agent:a.1 state ready", "HSET K:cap:x paused 1", "XREADGROUP GROUP agents a STREAMS K:tasks:x >"),
        *("XADD K:control * type drain", "HSET K:limit:x concurrency 0", "XADD K:topic:x * a b", "SCAN 0"),
    ),
    "caller": (
        "HSET K:agent:a.1 state ready",
        "XADD K:control * type drain",
        "HSET K:meta shards 2",
        "ZADD K:agents 1 a",
    ),
    "agent": ("CONFIG GET requirepass", "INCRBY K:task:a 1"),
    "operator": ("CONFIG SET requirepass x",),
}
NOBODY = (
    *("FLUSHALL", "FLUSHDB", "KEYS *", "MONITOR", "ACL LIST", "SHUTDOWN", "SCRIPT FLUSH", "CLIENT KILL ID 1"),
    *("DEBUG SLEEP 0", "REPLICAOF NO ONE", "GET other", "HGETALL {other}:meta", "HGETALL K2:meta", "PUBLISH a b"),
)


@pytest.mark.parametrize("role", ROLES)
def test_each_role_gets_a_permission_error_for_commands_and_keys_that_it_does_not_need(
    users: Users, namespace: str, role: str
) -> None:
    with redis.Redis.from_url(users.role(role, namespace)) as client:
        for words in (*REFUSED[role], *NOBODY):
            command = words.replace("K2:", f"{{{namespace}2}}:").replace("K:", f"{{{namespace}}}:").split(" ")
            with pytest.raises(NoPermissionError):
                client.execute_command(*command)


#: Role -> its access to `by-producer:`, `by-caller:` and `by-agent:`.
SPARE_ACCESS = {
    "observer": ["r", "r", "r"],
    "producer": ["rw", "", "r"],
    "caller": ["rw", "rw", "r"],
    "agent": ["rw", "rw", "rw"],
    "operator": ["rw", "rw", "rw"],
}


def test_spare_prefixes_are_writable_only_from_their_role_upward(users: Users, namespace: str) -> None:
    def access(client: redis.Redis, key: str) -> str:
        allowed = ""
        with suppress(NoPermissionError):
            client.hget(key, "field")
            allowed += "r"
        with suppress(NoPermissionError):
            client.hset(key, "field", "value")
            allowed += "w"
        return allowed

    for role in ROLES:
        with redis.Redis.from_url(users.role(role, namespace)) as client:
            for tag, expected in (
                (namespace, SPARE_ACCESS[role]),
                (f"{namespace}/1b", SPARE_ACCESS[role]),
                (f"{namespace}2", ["", "", ""]),
            ):
                keys = [f"{{{tag}}}:by-{writer}:x" for writer in ("producer", "caller", "agent")]
                assert [access(client, key) for key in keys] == expected, (role, tag)


# -- the command line


def test_acl_command_prints_a_rule_with_waitaof_only_if_the_redis_version_supports_it(
    users: Users, namespace: str
) -> None:
    cli = Cli(users.url, namespace)
    rule = cli.ok("acl", "--role", "producer").out.strip()
    old = users.client.info("server")["redis_version"].startswith("7.0")
    assert ("+waitaof" in rule) != old
    assert cli.ok("acl", "--role", "producer", "--json").json["rule"] == rule
    assert rule == acl_rule("producer", namespace, (7, 0) if old else (7, 2))
    assert cli("acl", "--role", "king").code == 2


def test_doctor_reports_the_roles_for_which_the_redis_user_has_enough_permissions(users: Users, namespace: str) -> None:
    Cli(users.url, namespace).ok("enqueue", "x", "-q")

    def judged(url: str) -> dict[str, str]:
        return {
            one["subject"]: one["verdict"] for one in Cli(url, namespace)("doctor", "--acl", "--json").json["findings"]
        }

    assert set(judged(users.url).values()) == {"ok"}
    enough = {
        "observer": {"observer"},
        "producer": {"producer"},
        "caller": {"producer", "caller"},
        "agent": {"producer", "caller", "agent"},
        "operator": {*ROLES},
    }
    for role, roles in enough.items():
        said = judged(users.role(role, namespace))
        assert {name for name, verdict in said.items() if verdict == "ok"} == roles, role
    poor = Cli(
        users("resetkeys", "-@all", "+client|setname", "+select", "+info", "+hmget", f"~{{{namespace}}}:meta"),
        namespace,
    )("doctor", "--acl")
    assert poor.code == 1
    assert "streammesh acl --role producer" in poor.out


@pytest.mark.parametrize("role", ["producer", "caller"])
def test_doctor_accepts_a_rule_without_the_spare_prefixes_and_suggests_the_new_rule(
    users: Users, namespace: str, role: str
) -> None:
    Cli(users.url, namespace).ok("enqueue", "x", "-q")

    def findings(release: str) -> dict[str, Any]:
        report = Cli(user_of(users, release, role, namespace), namespace).ok("doctor", "--acl", "--json").json
        return {finding["subject"]: finding for finding in report["findings"]}

    released = findings("2e11b89d")
    assert (released[role]["verdict"], released["spare keys"]["verdict"]) == ("ok", "note")
    assert f"streammesh acl --role {role}" in released["spare keys"]["cure"]
    assert "spare keys" not in findings("current")
