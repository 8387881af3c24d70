"""Invalid input causes a typed error or a dead letter that names the cause and the fix, and affects nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, TaskContext
from streammesh.errors import (
    ConfigError,
    InvalidName,
    InvalidPayload,
    PayloadTooLarge,
    ResultTimeout,
    TaskDead,
    UnknownAgent,
)
from streammesh.tasks.dead_letters import DeadLetter
from streammesh.testing.leaks import leaked_keys
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually

MIB = 1024 * 1024


@pytest.fixture(params=[1, 3], ids=["one-shard", "three-shards"])
async def mesh(request: pytest.FixtureRequest, url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=request.param) as mesh:
        yield mesh


@pytest.fixture
async def redis(url: str) -> AsyncIterator[Redis]:
    async with Redis.from_url(url) as redis:
        yield redis


def taker() -> Agent:
    agent = Agent("taker", slots=4)

    @agent.capability("take", retries=3)
    async def take(n: Any, ctx: TaskContext) -> str:
        return f"took {type(n).__name__}"

    @agent.capability("other")
    async def other(**_: Any) -> str:
        return "fine"

    return agent


async def letters(mesh: Mesh) -> list[DeadLetter]:
    return [letter async for letter in mesh.dead.letters()]


# -- entries that somebody typed into redis-cli

BOMBS: dict[str, tuple[bytes, str]] = {
    "no JSON": (b'{"n": ', "not JSON"),
    "two values": (b'{"n": 1} {"n": 2}', "not JSON"),
    "byte order mark": (b'\xef\xbb\xbf{"n": 1}', "not JSON"),
    "an array": (b"[1, 2]", "JSON array; expected an object"),
    "a string": (b'"n"', "JSON string; expected an object"),
    "a number": (b"17", "JSON number; expected an object"),
    "null": (b"null", "JSON null; expected an object"),
    "blank": (b" \n", "is missing n"),
    "another field": (b'{"m": 1}', "is missing n and has unknown fields: m; take takes n"),
    "NaN": (b'{"n": NaN}', "not JSON"),
    "infinity": (b'{"n": -Infinity}', "not JSON"),
    "a float beyond 64 bits": (b'{"n": 1e999}', "beyond 64 bits|not JSON|Infinity"),
    "an integer beyond 64 bits": (b'{"n": 123456789012345678901234567890}', "integer beyond 64 bits"),
    "an endless integer": (b'{"n": ' + b"9" * 100_000 + b"}", "not JSON: number is infinity"),
    "a key twice": (b'{"n": 1, "n": 2}', "key 'n' twice"),
    "a key twice, deep inside": (b'{"n": [{"a": {"b": 1, "b": 1}}]}', "key 'b' twice"),
    "a key twice, once escaped": (b'{"n": 1, "\\u006e": 2}', "key 'n' twice"),
    "not UTF-8": (b'{"n": "\xff\xfe"}', "not UTF-8"),
    "a lone surrogate": (b'{"n": "\\ud800"}', "not JSON"),
    "65 levels": (b'{"n":' + b"[" * 64 + b"]" * 64 + b"}", "deeper than 64"),
    "100,000 levels": (b'{"n":' + b"[" * 100_000 + b"]" * 100_000 + b"}", "deeper than 64"),
    "100,000 levels without an end": (b'{"n":' + b'{"n":' * 100_000, "deeper than 64"),
    "over a MiB": (b'{"n": "' + b"x" * MIB + b'"}', "1048585 bytes, but the limit is 1048576"),
}


@pytest.mark.parametrize("bomb", BOMBS)
async def test_invalid_raw_payload_is_dead_lettered_and_other_tasks_succeed(
    mesh: Mesh, redis: Redis, bomb: str
) -> None:
    text, said = BOMBS[bomb]
    before = await mesh.enqueue("take", n=1)
    await redis.xadd(mesh.keys.tasks("take"), {"payload": text})
    after = await mesh.enqueue("take", n=2)
    report = await run_until_idle(mesh, taker())
    assert [await before.result(30), await after.result(30)] == ["took int"] * 2
    assert (report.succeeded, report.dead, report.attempts) == (2, 1, 3)
    (letter,) = await letters(mesh)
    assert letter.reason == "invalid_payload"
    assert letter.payload.encode(errors="surrogateescape") == text
    with pytest.raises(AssertionError if not said else InvalidPayload, match=said):
        raise InvalidPayload(letter.error)
    assert await leaked_keys(mesh) == []


@pytest.mark.parametrize(
    "text",
    [
        b'{"n": "[[[[' + b"[{" * 500 + b'"}',
        b'{"n": "\\" [[[[' + b"[{" * 500 + b'\\\\"}',
        b'{"n":' + b"[" * 63 + b"]" * 63 + b"}",
        b'{"n": "\\u0000\\ud83d\\ude00"}',
        b'{"n": 18446744073709551615}',
        b'{"n": -9223372036854775808}',
        b'{"n": "' + b"x" * (MIB - 9) + b'"}',
        b'\t{\r\n"n"\n:\n1.50e2}',
    ],
    ids=range(8),
)
async def test_valid_json_payload_near_the_nesting_or_number_limits_is_accepted(
    mesh: Mesh, redis: Redis, text: bytes
) -> None:
    await redis.xadd(mesh.keys.tasks("take"), {"payload": text})
    assert (await run_until_idle(mesh, taker())).succeeded == 1


FLAWS: dict[str, tuple[dict[str, bytes], str, str]] = {
    "an id with braces": ({"id": b"{oops}"}, "invalid_payload", "id '{oops}' is invalid"),
    "an empty id": ({"id": b""}, "invalid_payload", "id '' is invalid"),
    "an endless id": ({"id": b"x" * 5000}, "invalid_payload", "is invalid: expected 1 to 128"),
    "an id that is not UTF-8": ({"id": b"\xff"}, "invalid_payload", "is not UTF-8"),
    "a deadline in words": ({"deadline": b"tomorrow"}, "invalid_payload", "deadline 'tomorrow' is invalid"),
    "a deadline that is NaN": ({"deadline": b"nan"}, "invalid_payload", "deadline 'nan' is invalid"),
    "a deadline without end": ({"deadline": b"inf"}, "invalid_payload", "deadline 'inf' is invalid"),
    "a deadline with a fraction": ({"deadline": b"99999999999999.5"}, "invalid_payload", "is invalid"),
    "a deadline in hex": ({"deadline": b"0xffffffffffff"}, "invalid_payload", "is invalid"),
    "an endless deadline": ({"deadline": b"9" * 400}, "invalid_payload", "is invalid"),
}


@pytest.mark.parametrize("flaw", FLAWS)
async def test_stream_entry_with_an_invalid_field_is_dead_lettered(mesh: Mesh, redis: Redis, flaw: str) -> None:
    reason, said = FLAWS[flaw][1:]
    fields: dict[Any, Any] = {"payload": b'{"n": 1}', **FLAWS[flaw][0]}
    await redis.xadd(mesh.keys.tasks("take"), fields)
    good = await mesh.enqueue("take", n=2)
    await run_until_idle(mesh, taker(), timeout=30)
    assert await good.result(30) == "took int"
    (letter,) = await letters(mesh)
    assert (letter.reason, said in letter.error) == (reason, True), letter.error
    assert await leaked_keys(mesh) == []


async def test_stream_entry_written_with_xadd_cannot_overwrite_internal_task_record_fields(
    mesh: Mesh, redis: Redis
) -> None:
    """A stranger's entry cannot forge the record of its task."""
    fields: dict[Any, Any] = dict.fromkeys(
        (
            "state",
            "agent",
            "attempt",
            "failures",
            "deaths",
            "entry",
            "waiters",
            "to",
            "priority",
            "due",
            "cancel",
            "run",
            "type",
            "flaw",
            "capability",
        ),
        b"forged",
    )
    await redis.xadd(mesh.keys.tasks("take"), {**fields, "payload": b'{"n": 1}'})
    assert (await run_until_idle(mesh, taker(), timeout=30)).succeeded == 1
    assert await leaked_keys(mesh) == []


async def test_entry_with_thousands_of_fields_is_dead_lettered(mesh: Mesh, redis: Redis) -> None:
    await redis.xadd(mesh.keys.tasks("take"), {"payload": b'{"n": 1}', **{f"h{n}": b"x" for n in range(10_000)}})
    good = await mesh.enqueue("take", n=2)
    assert (await run_until_idle(mesh, taker(), timeout=30)).succeeded == 1
    assert await good.result(30) == "took int"
    assert [letter.error for letter in await letters(mesh)] == ["the entry has 10001 fields, but the limit is 1000"]


async def test_stream_entry_without_known_fields_is_dead_lettered(mesh: Mesh, redis: Redis) -> None:
    await redis.xadd(mesh.keys.tasks("take"), {"hello": b"world"})
    await redis.xadd(mesh.keys.tasks("other"), {"hello": b"world"})
    report = await run_until_idle(mesh, taker(), timeout=30)
    assert (report.succeeded, report.dead) == (1, 1)


# -- what the client refuses before anything is sent

DEEP: Any = []
for _ in range(70):
    DEEP = [DEEP]
ENDLESS: list[Any] = []
ENDLESS.append(ENDLESS)

REFUSED: dict[str, tuple[dict[str, Any], type[Exception], str]] = {
    "a name with a blank": ({"capability": "Take It"}, InvalidName, "invalid capability 'Take It': expected"),
    "a name with braces": ({"capability": "{x}"}, InvalidName, "invalid capability"),
    "an empty name": ({"capability": ""}, InvalidName, "invalid capability"),
    "an endless name": ({"capability": "x" * 129}, InvalidName, "1 to 128 characters"),
    "no name": ({"capability": None}, InvalidName, "invalid capability None"),
    "an id with a newline": ({"id": "a\n"}, InvalidName, "task id"),
    "an empty id": ({"id": ""}, InvalidName, "invalid task id ''"),
    "an endless id": ({"id": "x" * 129}, InvalidName, "1 to 128"),
    "a number as id": ({"id": 17}, InvalidName, "invalid task id 17"),
    "a list": ({"payload": [1]}, InvalidPayload, "the payload is a list; expected a mapping"),
    "a string": ({"payload": "n"}, InvalidPayload, "the payload is a str"),
    "NaN": ({"payload": {"n": float("nan")}}, InvalidPayload, "NaN or an infinity"),
    "infinity": ({"payload": {"n": [{"a": (1, float("-inf"))}]}}, InvalidPayload, "NaN or an infinity"),
    "bytes": ({"payload": {"n": b"x"}}, InvalidPayload, "not JSON"),
    "bytes in a set": ({"payload": {"n": {b"x"}}}, InvalidPayload, "not JSON: the value at 'n' is of type bytes"),
    "an object": ({"payload": {"n": object()}}, InvalidPayload, "not JSON"),
    "a pair as key": (
        {"payload": {"n": {(1, 2): 3}}},
        InvalidPayload,
        "not JSON: the value at 'n' is of type dict: its key",
    ),
    "two keys that are one": ({"payload": {"n": {1: 2, "1": 3}}}, InvalidPayload, "two of its keys become '1'"),
    "an integer beyond 64 bits": ({"payload": {"n": 2**64}}, InvalidPayload, "not JSON"),
    "a lone surrogate": ({"payload": {"n": "\ud800"}}, InvalidPayload, "not JSON"),
    "a lone surrogate as key": ({"payload": {"\ud800": 1}}, InvalidPayload, "not JSON"),
    "65 levels": ({"payload": {"n": DEEP}}, InvalidPayload, "deeper than 64 levels"),
    "endless levels": ({"payload": {"n": ENDLESS}}, InvalidPayload, "not JSON|deeper"),
    "over 64 MiB": ({"payload": {"n": ["x" * MIB] * 64}}, PayloadTooLarge, "store it elsewhere and pass a reference"),
    "an unknown priority": ({"priority": "urgent"}, InvalidPayload, "expected one of high, normal, low"),
    "a negative delay": ({"delay": -1}, InvalidPayload, "invalid delay=-1"),
    "a delay that is NaN": ({"delay": float("nan")}, InvalidPayload, "invalid delay=nan"),
    "a delay without end": ({"delay": float("inf")}, InvalidPayload, "invalid delay=inf"),
    "a delay in words": ({"delay": "5"}, InvalidPayload, "invalid delay='5'"),
    "delay and at": ({"delay": 1, "at": datetime.now(UTC)}, InvalidPayload, "not both"),
    "at without a zone": ({"at": datetime(2030, 1, 1)}, InvalidPayload, "no time zone"),  # noqa: DTZ001
    "at in words": ({"at": "2030-01-01"}, InvalidPayload, "invalid at='2030-01-01'"),
    "a header of the wire": ({"headers": {"payload": "x"}}, InvalidPayload, "the header name 'payload' is reserved"),
    "a header's odd name": ({"headers": {"a b": "x"}}, InvalidName, "invalid header name 'a b'"),
    "a header that is no text": ({"headers": {"a": None}}, InvalidPayload, "invalid value .* for header 'a'"),
    "a header that is not UTF-8": ({"headers": {"a": "\ud800"}}, InvalidPayload, "invalid value .* for header 'a'"),
    "an endless header": ({"headers": {"a": "x" * MIB}}, InvalidPayload, "headers"),
    "endless headers": ({"headers": {f"h{n}": "x" for n in range(5000)}}, InvalidPayload, "headers"),
    "no such agent": ({"to": "nobody"}, UnknownAgent, "'nobody'; live agents: none"),
}


@pytest.mark.parametrize("case", REFUSED)
async def test_client_rejects_invalid_input_before_sending(url: str, namespace: str, case: str) -> None:
    options, error, said = REFUSED[case]
    options = {"capability": "take", "payload": {"n": 1}, **options}
    capability, payload = options.pop("capability"), options.pop("payload")
    async with Mesh.connect(url, namespace=namespace) as mesh:
        with pytest.raises(error, match=said):
            await mesh.enqueue(capability, payload, **options)
        if "to" not in options:
            ids: dict[str, Any] = {"ids": [options.pop("id")]} if "id" in options else {}
            with pytest.raises(error, match=said):
                await mesh.enqueue_many(capability, [payload], **ids, **options)
        assert [one async for one in mesh.dead.letters()] == []
        assert await mesh.status.capabilities() == []


async def test_conflicting_enqueue_arguments_raise_invalid_payload(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload, match="got both a payload and the keyword field 'dealy'"):
        await mesh.enqueue("take", {"n": 1}, dealy=5)
    with pytest.raises(InvalidPayload, match=r"1 IDs for 2 payloads.*Nothing was enqueued"):
        await mesh.enqueue_many("take", [{"n": 1}, {"n": 2}], ids=["one"])


async def test_enqueue_many_raises_invalid_payload_if_one_payload_is_not_a_dict(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload, match="the payload is a str"):
        await mesh.enqueue_many("take", [{"n": 1}, "n", {"n": 2}])  # type: ignore[list-item]


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: Agent("Bad Name"), "agent name 'Bad Name'"),
        (lambda: Agent("a", slots=0), "slots=0"),
        (lambda: Agent("a", lease=3601), "lease=3601"),
        (lambda: Agent("a").capability("Bad Name")(lambda: None), "capability 'Bad Name'"),
        (lambda: Agent("a").on("two words")(lambda m: None), "message type 'two words'"),
        (lambda: Agent("a").capability("x", retries=-1)(lambda: None), "retries=-1"),
        (lambda: Agent("a").capability("x", timeout=0)(lambda: None), "timeout=0"),
        (lambda: Agent("a").capability("x")(lambda *words: None), "positional"),
        (lambda: Mesh.connect("memory://x", namespace="a{b}"), r"namespace 'a\{b\}'"),
        (lambda: Mesh.connect("memory://x", shards=0), "shards.*got 0"),
    ],
)
def test_invalid_names_and_options_raise_config_error_at_declaration(make: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        make()


async def test_unopened_mesh_raises_config_error_with_a_hint(namespace: str) -> None:
    mesh = Mesh.connect("memory://unopened", namespace=namespace)
    for call in (lambda: mesh.enqueue("take"), lambda: mesh.agents(), lambda: mesh.send("a", "b")):
        with pytest.raises(ConfigError, match="not open; use `async with"):
            await call()
    await mesh.close()
    with pytest.raises(AttributeError, match="'enquue'"):
        mesh.enquue  # type: ignore[attr-defined]  # noqa: B018


# -- results

RESULTS: dict[str, tuple[Any, str]] = {
    "bytes": (b"x", "the result is not JSON"),
    "an object": (object(), "the result is not JSON"),
    "NaN": ({"a": [float("nan")]}, "the result contains NaN"),
    "a lone surrogate": ("\udcff", "the result is not JSON"),
    "70 levels": (DEEP, "the result is nested deeper than 64 levels"),
    "over 64 MiB": (["x" * MIB] * 64, "the limit is 67108864"),
}


@pytest.mark.everywhere
@pytest.mark.parametrize("isolation", ["inline", "process"])
@pytest.mark.parametrize("case", RESULTS)
async def test_unserializable_result_is_dead_lettered_without_a_retry(mesh: Mesh, case: str, isolation: Any) -> None:
    if isolation == "process" and (mesh.keys.shards > 1 or case not in ("bytes", "over 64 MiB")):
        pytest.skip("not applicable: another case covers this input")
    result, said = RESULTS[case]
    agent = Agent("giver")
    if isolation == "process":
        agent.capability("give", isolation="process", retries=3)(give_bytes if case == "bytes" else give_too_much)
    else:

        @agent.capability("give", retries=3)
        async def give() -> Any:
            return result

    task = await mesh.enqueue("give")
    assert (await run_until_idle(mesh, agent)).attempts == 1
    with pytest.raises(TaskDead, match=said):
        await task.result(30)
    assert [letter.reason for letter in await letters(mesh)] == ["invalid_result"]


def give_bytes() -> Any:
    return b"x"


def give_too_much() -> str:
    return "x" * 64 * MIB


# -- capabilities that nobody has


async def test_task_for_an_unknown_capability_stays_queued(mesh: Mesh) -> None:
    """A misspelt name and an agent that starts later look alike, so nothing is lost: whoever waits is told in time."""
    with pytest.raises(ResultTimeout, match="did not finish"):
        await mesh.call("tkae", {"n": 1}, timeout=0.5)
    (about,) = await mesh.status.capabilities()
    assert (about.capability, about.waiting, about.agents) == ("tkae", 1, 0)


async def test_task_sent_to_an_agent_without_its_capability_is_dead_lettered(mesh: Mesh) -> None:
    agent = taker()
    serving = asyncio.create_task(agent.serve(mesh))
    await eventually(mesh.agents)
    task = await mesh.enqueue("sing", {}, to="taker")
    with pytest.raises(TaskDead, match=r"taker.* has no handler for capability 'sing'"):
        await task.result(30)
    agent.stop()
    await serving
    assert [letter.reason for letter in await letters(mesh)] == ["no_capable_agent"]
