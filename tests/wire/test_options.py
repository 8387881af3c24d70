"""Every call validates its options the same way. Nothing is sent, and the error names the option and the fix."""

from __future__ import annotations

import asyncio
import enum
import math
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from functools import partial
from typing import Any, cast

import pytest

from streammesh import Agent, Defer, Mesh, Refuse, Retry, Run, TaskContext, errors
from streammesh.errors import ConfigError, MeshError, RunFailed
from streammesh.testing.until_idle import working
from streammesh.wire.option_checks import seconds, sent_headers, whole
from tests.support.eventually import eventually

BAD_SECONDS = ["5m", "5", math.nan, math.inf, -math.inf, 1e12, True, object(), int, lambda: 5, [5], {}]
BAD_WHOLE = ["2", 1.5, 0, -1, None, True, math.nan, int, object()]
BAD_WORDS = ["fial", "", None, 5, int, ["attach"]]
BAD_NAMES = ["Bad Name", "", "a" * 129, None, 5, "a/b", "\udce9", object()]
BAD_IDS = ["a b", "", "a" * 129, 5, "a/b", "{a}", "\udce9", object()]
BAD_HEADERS: list[Any] = [
    ["user"],
    "user=1",
    5,
    {"user": None},
    {"user": 1},
    {"user": "\udce9"},
    {"payload": "{}"},
    {"deadline": "1"},
    {"a b": "x"},
    {5: "x"},
    {"x": "y" * 70_000},
    {f"h{n}": "" for n in range(65)},
]
BAD_SWITCHES: list[Any] = ["yes", "", 1, 0, None, bool, []]
NOT_SEVERAL: list[Any] = ["ab", b"ab", 5, object(), list]
BAD_SIGNAL_NAMES = ["caf\udce9", None, 5, "x" * 2000]

#: door -> {option: its bad values}; each door takes one keyword.
DOORS: dict[str, tuple[Callable[..., Any], dict[str, list[Any]]]] = {
    "enqueue": (
        lambda mesh, **options: mesh.enqueue(options.pop("capability", "x"), {}, **options),
        {
            "capability": BAD_NAMES,
            "id": BAD_IDS,
            "delay": [*BAD_SECONDS, -1],
            "deadline": BAD_SECONDS,
            "priority": BAD_WORDS,
            "headers": BAD_HEADERS,
            "to": [5, "\udce9"],
            "at": [5, "soon", datetime(2026, 12, 1)],  # noqa: DTZ001
        },
    ),
    "enqueue_many": (
        lambda mesh, **options: mesh.enqueue_many(options.pop("capability", "x"), [{}], **options),
        {
            "capability": BAD_NAMES,
            "delay": BAD_SECONDS,
            "deadline": BAD_SECONDS,
            "priority": BAD_WORDS,
            "headers": BAD_HEADERS,
            "ids": [*NOT_SEVERAL, ["b1", "b2"], []],
            "idz": [["a"]],
            "wiat": [1],
        },
    ),
    "call": (
        lambda mesh, **options: mesh.call("x", {}, **{"timeout": 0.2, **options}),
        {"timeout": BAD_SECONDS, "id": BAD_IDS, "delay": BAD_SECONDS, "priority": BAD_WORDS, "headers": BAD_HEADERS},
    ),
    "map": (lambda mesh, **options: anext(mesh.map("x", [{}], **options)), {"limit": BAD_WHOLE}),
    "result": (lambda mesh, **options: mesh.task("a").result(**options), {"timeout": BAD_SECONDS}),
    "start": (
        lambda mesh, **options: mesh.start(options.pop("workflow", "w"), {}, **options),
        {
            "workflow": BAD_NAMES,
            "id": BAD_IDS,
            "version": BAD_WHOLE,
            "on_conflict": BAD_WORDS,
            "signals": [5, ["go"], [("go",)], *([(name, 1)] for name in BAD_SIGNAL_NAMES)],
        },
    ),
    "signal": (
        lambda mesh, **options: mesh.run("r").signal(**{"name": "go", **options}),
        {"name": BAD_SIGNAL_NAMES, "id": ["a b", 5]},
    ),
    "run.result": (lambda mesh, **options: mesh.run("r").result(**options), {"timeout": BAD_SECONDS}),
    "run.cancel": (lambda mesh, **options: mesh.run("r").cancel(**options), {"by": BAD_SIGNAL_NAMES}),
    "run.pause": (lambda mesh, **options: mesh.run("r").pause(**options), {"by": BAD_SIGNAL_NAMES}),
    "run.skip": (
        lambda mesh, **options: mesh.run("r").skip(**{"path": "x.0", **options}),
        {"path": BAD_SIGNAL_NAMES, "by": BAD_SIGNAL_NAMES},
    ),
    "inbox.answer": (
        lambda mesh, **options: mesh.inbox.answer(**{"id": "r/ask.0", "answer": 1, **options}),
        {"id": BAD_SIGNAL_NAMES, "by": BAD_SIGNAL_NAMES, "note": BAD_SIGNAL_NAMES, "via": BAD_SIGNAL_NAMES},
    ),
    "inbox.questions": (
        lambda mesh, **options: mesh.inbox.questions(**options),
        {"to": [one for one in BAD_SIGNAL_NAMES if one is not None], "limit": [*BAD_WHOLE, 0]},
    ),
    "run.fork": (
        lambda mesh, **options: mesh.run("r").fork(**{"from_step": "x.0", **options}),
        {"from_step": BAD_SIGNAL_NAMES, "input": ["a", 5, [1]]},
    ),
    "schedule": (
        lambda mesh, **options: mesh.schedule(
            options.pop("name", "s"),
            **{
                **({} if {"workflow", "task"} & options.keys() else {"task": "x"}),
                **({} if {"cron"} & options.keys() else {"every": 60}),
                **options,
            },
        ),
        {
            "name": BAD_NAMES,
            "workflow": [one for one in BAD_NAMES if one is not None],
            "task": [one for one in BAD_NAMES if one is not None],
            "every": [*BAD_SECONDS, 0, -5],
            "jitter": [*BAD_SECONDS, -1, 90_000],
            "version": [one for one in BAD_WHOLE if one is not None],
            "overlap": BAD_WORDS,
            "missed": BAD_WORDS,
            "tz": ["Mars", 5, None],
            "cron": ["* *", 5, "\udce9"],
            "start": [5, "soon", datetime(2026, 12, 1)],  # noqa: DTZ001
            "input": ["a", 5, [1]],
        },
    ),
    "request": (
        lambda mesh, **options: mesh.request(**{"type": "ping", "timeout": 0.2, **options}),
        {"timeout": BAD_SECONDS, "to": [5, "\udce9"], "type": BAD_IDS, "retries": ["2", 1.5, -1, None]},
    ),
    "send": (lambda mesh, **options: mesh.send(**{"to": "a", "type": "ping", **options}), {"to": [5, None, "\udce9"]}),
    "broadcast": (lambda mesh, **options: mesh.broadcast(**options), {"type": BAD_IDS}),
    "publish": (
        lambda mesh, **options: mesh.publish(**{"topic": "news", **options}),
        {"topic": BAD_NAMES, "id": BAD_IDS},
    ),
    "vote": (
        lambda mesh, **options: mesh.vote("q", ["a", "b"], voters=["x"], **options),
        {
            "deadline": [*BAD_SECONDS, 0],
            "method": BAD_WORDS,
            "basis": BAD_WORDS,
            "change": BAD_WORDS,
            "quorum": ["2", 1.5],
            "threshold": ["x", 0.2],
            "timeout": [5],
            "veto": BAD_SWITCHES,
            "barred": ["a", 5, ["a"], {"x": "a"}, {"x": 5}],
            "dead_line": [5],
        },
    ),
    "vote's options": (
        lambda mesh, **options: mesh.vote("q", options["options"], voters=["x"]),
        {"options": [*NOT_SEVERAL, None, "ab", [], [1, 2]]},
    ),
    "vote's voters": (
        lambda mesh, **options: mesh.vote("q", ["a", "b"], **options),
        {"voters": [5, b"x", object(), [5], [None], [["x"]]]},
    ),
    "collect": (
        lambda mesh, **options: mesh.collect("t", **options),
        {
            "timeout": [*BAD_SECONDS, 0],
            "stall": [*BAD_SECONDS, 0],
            "at_least": ["1", 1.5],
            "expected": ["1", 1.5, 0],
            "to": [5, b"x", [5]],
            "deadline": [5],
            "stal": [5],
        },
    ),
    "auction": (
        lambda mesh, **options: mesh.auction("x", {}, bidders=[], **options),
        {
            "window": [*BAD_SECONDS, 0],
            "confirm": [*BAD_SECONDS, 0],
            "deadline": [*BAD_SECONDS, 0],
            "fallback": [word for word in BAD_WORDS if word is not None],
            "min_score": ["x", math.nan],
            "score": [{"eta": "x"}, {"eta": math.nan}, {"nothing": 1}, 5, "eta", ["eta"], True],
            "id": BAD_IDS,
        },
    ),
    "auction's bidders": (lambda mesh, **options: mesh.auction("x", {}, **options), {"bidders": NOT_SEVERAL}),
    "tasks.cancel": (lambda mesh, **options: mesh.queue.cancel(**options), {"ids": [*NOT_SEVERAL, None]}),
    "tasks.retry": (lambda mesh, **options: mesh.queue.retry(**options), {"ids": [*NOT_SEVERAL, None]}),
}


class _Shop:
    def pack(self, box: int = 0) -> int:
        return box


#: The things that are declared: they need no mesh.
DECLARED: dict[str, tuple[Callable[..., Any], dict[str, list[Any]]]] = {
    "Agent": (
        lambda **options: Agent(**{"name": "a", **options}),
        {
            "name": BAD_NAMES,
            "lease": [*BAD_SECONDS, 0, -1],
            "grace": [*BAD_SECONDS, -1],
            "slots": BAD_WHOLE,
            "gossip": [one for one in BAD_SWITCHES if one is not None],
        },
    ),
    "workflow": (
        lambda **options: Agent("a").workflow(**{"name": "w", **options})(_workflow),
        {"name": BAD_NAMES, "version": BAD_WHOLE, "retention": [*BAD_SECONDS, -1]},
    ),
    "Retry": (Retry, {"after": [*BAD_SECONDS, -5, None]}),
    "Defer": (Defer, {"seconds": [*BAD_SECONDS, -5, None]}),
    "Refuse": (lambda **options: Refuse("no", **options), {"retry_after": [*BAD_SECONDS, -5]}),
    "a capability's function": (
        lambda **options: Agent("a").capability("c")(options["function"]),
        {"function": [partial(_Shop.pack), partial(partial(_Shop.pack), box=1), _Shop.pack]},
    ),
    "capability": (lambda **options: Agent("a").capability(**{"name": "c", **options}), {"name": BAD_NAMES}),
    "on": (lambda **options: Agent("a").on(**options), {"type": BAD_IDS}),
    "bids": (lambda **options: Agent("a").bids(**options), {"capability": BAD_NAMES}),
    "votes": (lambda **options: Agent("a").votes(**options), {"topic": BAD_IDS}),
}


async def _workflow(run: Run) -> None: ...


async def records(mesh: Mesh) -> list[str]:
    return [
        key
        for key in await mesh.store.command("KEYS", f"{{{mesh.namespace}}}:*")
        if ":task:" in key or ":run:" in key or ":schedule:" in key
    ]


@pytest.mark.anyio
@pytest.mark.parametrize("door", DOORS)
async def test_invalid_option_is_rejected_by_every_call_before_sending(mesh: Mesh, door: str) -> None:
    call, options = DOORS[door]
    faults = []
    for option, values in options.items():
        for value in values:
            try:
                got = await asyncio.wait_for(call(mesh, **{option: value}), 10)
                faults.append(f"{option}={value!r:.40} was taken: {got!r:.60}")
            except (ConfigError, errors.PayloadError) as error:
                if option not in str(error) and option not in (
                    "type",
                    "capability",
                    "name",
                    "workflow",
                    "task",
                    "signals",
                    "input",
                    "headers",
                    "from_step",
                    "score",
                    "expected",
                ):
                    faults.append(f"{option}={value!r:.40} is not named: {error}")
            except errors.NoCapableAgent:
                faults.append(f"{option}={value!r:.40} came through")
            except Exception as error:
                faults.append(f"{option}={value!r:.40}: {type(error).__name__}: {error}")
    assert not faults, "\n".join(faults)
    assert await records(mesh) == []


@pytest.mark.parametrize("door", DECLARED)
def test_invalid_option_raises_config_error_at_declaration(door: str) -> None:
    declare, options = DECLARED[door]
    for option, values in options.items():
        for value in values:
            with pytest.raises(ConfigError):
                declare(**{option: value})


@pytest.mark.anyio
async def test_workflow_can_catch_the_error_for_an_invalid_option(mesh: Mesh) -> None:
    agent = Agent("refusing")
    verbs: dict[str, tuple[Callable[..., Awaitable[Any]], dict[str, list[Any]]]] = {
        "call": (
            lambda run, **options: run.call(options.pop("capability", "x"), {}, **options),
            {
                "capability": BAD_NAMES,
                "headers": BAD_HEADERS,
                "priority": BAD_WORDS,
                "deadline": BAD_SECONDS,
                "to": [5, "a b", ""],
            },
        ),
        "child": (
            lambda run, **options: run.child(options.pop("workflow", "w"), **options),
            {
                "workflow": BAD_NAMES,
                "version": BAD_WHOLE,
                "close": [one for one in BAD_WORDS if one is not None],
                "id": [one for one in BAD_IDS if one is not None],
            },
        ),
        "signal": (
            lambda run, **options: run.signal(**{"name": "go", **options}),
            {"name": BAD_SIGNAL_NAMES, "timeout": BAD_SECONDS},
        ),
        "sleep": (lambda run, **options: run.sleep(**options), {"seconds": BAD_SECONDS}),
        "sleep_until": (
            lambda run, **options: run.sleep_until(**options),
            {"when": [5, "soon", datetime(2026, 12, 1), datetime(9999, 1, 1, tzinfo=UTC)]},  # noqa: DTZ001
        ),
        "map": (lambda run, **options: run.map("x", [{}], **options), {"limit": ["2", 1.5, -1, None]}),
        "asyncio.sleep": (lambda run, **options: asyncio.sleep(**options), {"delay": [1e12]}),
    }

    @agent.workflow("refused")
    async def refused(run: Run) -> list[str]:
        faults = []
        for verb, (call, options) in verbs.items():
            for option, values in options.items():
                for value in values:
                    try:
                        async with asyncio.timeout(0.05):
                            await call(run, **{option: value})
                        faults.append(f"{verb} {option}={value!r:.40} was taken")
                    except (MeshError, ValueError):
                        continue
                    except BaseException as error:
                        faults.append(f"{verb} {option}={value!r:.40}: {type(error).__name__} {error}")
        return faults

    @agent.workflow("poisoned")
    async def poisoned(run: Run) -> int:
        return int(await run.call("x", headers={"user": None}))  # type: ignore[dict-item]

    async with working(mesh, agent):
        assert await (await mesh.start("refused")).result(30) == []
        run = await mesh.start("poisoned")
        with pytest.raises(RunFailed, match="invalid value None for header 'user'"):
            await run.result(30)


def test_valid_option_values_are_accepted() -> None:
    for value in (0, 1, 0.5, timedelta(minutes=5), Fraction(1, 2), 10**9):
        assert seconds(value, "x") == (value.total_seconds() if isinstance(value, timedelta) else float(value))
    assert whole(3, "x") == 3
    assert Retry(timedelta(minutes=5)).after == 300
    assert (Defer(Fraction(1, 2)).seconds, Refuse("no").retry_after, Refuse("no", 0).retry_after) == (0.5, None, 0)  # type: ignore[arg-type]
    agent = Agent("a", gossip=False)
    for name, function in (
        ("one", partial(_Shop.pack, _Shop())),
        ("two", partial(_Shop.pack, self=_Shop())),
        ("three", partial(_Shop().pack, box=2)),
    ):
        agent.capability(name)(function)
    assert sent_headers({"user": "ada"}) == ("header.user", "ada")


# -- a str subclass is its value


class Name(str, enum.Enum):  # noqa: UP042
    """As people wrote it before StrEnum."""

    ECHO = "echo"
    FLOW = "flow"
    HIGH = "high"
    TYPE = "ping"
    GO = "go"
    ID = "id-1"


class Text(str):
    __slots__ = ()

    def __str__(self) -> str:
        return "something else"

    def __format__(self, _: str) -> str:
        return "something else"


@pytest.mark.anyio
async def test_enum_members_work_as_question_names_and_shard_counts(url: str, namespace: str) -> None:
    agent, counts = Agent("asks"), cast(Any, enum.Enum)("Counts", {"TWO": 2}, type=int)

    @agent.workflow("flow")
    async def flow(run: Run) -> Any:
        return await run.ask("go on?")

    async with Mesh.connect(url, namespace=namespace, shards=counts.TWO) as mesh, working(mesh, agent):
        run = await mesh.start("flow", id=Name.ID)
        await eventually(mesh.inbox.questions)
        await mesh.inbox.answer(Name.ID, "yes")
        assert (await run.result(30), mesh.keys.shards) == ("yes", 2)


@pytest.mark.anyio
@pytest.mark.parametrize("of", [Name, lambda text: Text(Name(text).value)], ids=["an enum", "a subclass"])
async def test_str_subclass_is_treated_as_its_string_value_everywhere(mesh: Mesh, of: Callable[[str], Any]) -> None:
    agent = Agent("named")

    @agent.capability(of("echo"))
    async def echo(x: str, ctx: TaskContext) -> list[Any]:
        return [x, dict(ctx.headers)]

    @agent.workflow(of("flow"))
    async def flow(run: Run) -> list[Any]:
        said = await run.signal(of("go"))
        return [said, await run.call(of("echo"), x="run", priority=of("high"), headers={of("go"): of("go")})]

    @agent.on(of("ping"))
    async def ping(_: object) -> str:
        return "pong"

    async with working(mesh, agent):
        for priority in (of("high"), "normal"):
            task = await mesh.enqueue(
                of("echo"), x="a", priority=priority, id=f"{priority!s:.4}1", headers={of("go"): of("go")}
            )
            assert await task.result(30) == ["a", {"go": "go"}]
        assert (await mesh.enqueue(of("echo"), x="b", id=of("id-1"))).id == "id-1"
        assert await mesh.request(of("ping"), timeout=30) == "pong"
        run = await mesh.start(of("flow"), id=of("id-1"), signals=[(of("go"), 1)])
        assert await run.result(30) == [1, ["run", {"go": "go"}]]
        assert {
            key.rpartition(":")[2] for key in await mesh.store.command("KEYS", "*:tasks:*") if mesh.namespace in key
        } <= {"echo", "high", "streammesh.named.on.ping"}
        await mesh.schedule(of("flow"), task=of("echo"), every=3600, input={"x": "s"}, overlap="allow")
        assert (await mesh.schedules.named("flow").record()).target == "echo"


# -- what an id identifies
