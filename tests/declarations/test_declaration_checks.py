"""An invalid declaration raises immediately, naming the option and the fix. Awaitables from handlers are awaited."""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, cast

import pytest
import tenacity
from pydantic import JsonValue

from streammesh import Agent, Mesh, Message, Run, TaskContext
from streammesh.errors import ConfigError, TaskDead
from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of
from streammesh.testing.until_idle import run_until_idle, working

pytestmark = pytest.mark.sharded


async def double(x: int) -> int:
    await asyncio.sleep(0)
    return 2 * x


class Shop:
    async def method(self, x: int) -> int:
        return x

    def plain(self, x: int) -> int:
        return x

    @staticmethod
    def static(x: int) -> int:
        return x


class Doubling:
    async def __call__(self, x: int) -> int:
        return await double(x)


def generator(x: int) -> Iterator[int]:
    yield x


async def async_generator(x: int) -> AsyncIterator[int]:
    yield x


# -- functions

WRONG: dict[str, tuple[Any, str]] = {
    "a generator": (generator, "is a generator"),
    "an async generator": (async_generator, "is a generator"),
    "a partial of a generator": (functools.partial(generator), "is a generator"),
    "a class": (Shop, "is a class"),
    "a method of no object": (Shop.method, "is an unbound method"),
    "a plain method of no object": (Shop.plain, "is an unbound method"),
    "a staticmethod": (Shop.__dict__["static"], "above the decorator"),
    "a text": ("double", "expected a function"),
    "nothing": (None, "expected a function"),
    "a coroutine": (42, "expected a function"),
}
DECORATORS: dict[str, Callable[[Agent], Any]] = {
    "capability": lambda agent: agent.capability("x"),
    "workflow": lambda agent: agent.workflow("x"),
    "on": lambda agent: agent.on("x"),
    "votes": lambda agent: agent.votes("x"),
    "bids": lambda agent: agent.bids("x"),
    "can_handle": lambda agent: agent.can_handle("x"),
    "on_join": lambda agent: agent.on_join,
    "on_leave": lambda agent: agent.on_leave,
}


@pytest.mark.parametrize("wrong", WRONG)
@pytest.mark.parametrize("decorator", DECORATORS)
def test_unusable_handler_raises_config_error(decorator: str, wrong: str) -> None:
    function, said = WRONG[wrong]
    if said == "is a generator" and decorator == "capability":
        # It gives out what it yields.
        DECORATORS[decorator](Agent("confused"))(function)
        return
    with pytest.raises(ConfigError, match=said):
        DECORATORS[decorator](Agent("confused"))(function)


@pytest.mark.parametrize(
    ("function", "options", "said"),
    [
        (
            generator,
            {"isolation": "rq"},
            "a handler that RQ runs cannot yield chunks; use isolation='process'",
        ),
        (async_generator, {"isolation": "thread"}, "an async def cannot run in a thread"),
        (generator, {"isolation": "inline"}, "a plain def cannot run inline"),
        (generator, {"result": ", "}, "invalid result=', '; expected a plain function"),
        (generator, {"result": double}, "expected a plain function that takes a list"),
        (double, {"result": "".join}, "result= is for a handler that yields"),
    ],
)
def test_invalid_generator_handler_raises_config_error(function: Any, options: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(said)):
        Agent("confused").capability("x", **options)(function)


@pytest.mark.parametrize("decorator", ["capability", "workflow", "on", "votes", "bids", "can_handle"])
def test_decorator_without_a_name_raises_config_error(decorator: str) -> None:
    with pytest.raises(ConfigError, match=rf"@agent\.{decorator} on double needs a name; write @agent"):
        getattr(Agent("confused"), decorator)(double)


@pytest.mark.parametrize("decorator", ["on", "votes", "bids", "can_handle", "on_join", "on_leave"])
def test_callback_with_the_wrong_parameter_count_raises_config_error(decorator: str) -> None:
    with pytest.raises(ConfigError, match=r"expected a function that takes (one|two) parameter"):
        DECORATORS[decorator](Agent("confused"))(lambda: None)


@pytest.mark.parametrize("isolation", [None, "process", "rq"])
def test_positional_only_parameters_raise_config_error(isolation: Any) -> None:
    def positional(x: int, /) -> None: ...
    def variable(*x: int) -> None: ...

    for function in (positional, variable):
        with pytest.raises(ConfigError, match="is positional"):
            Agent("confused").capability("x", isolation=isolation)(function)


def test_function_without_a_signature_raises_config_error() -> None:
    with pytest.raises(ConfigError, match="the function's parameters cannot be read, as with some built-in"):
        Agent("confused").capability("x")(max)


def test_workflow_must_take_the_run_as_its_first_parameter() -> None:
    async def nothing() -> None: ...
    def plain(run: Run) -> None: ...

    for function in (nothing, plain):
        with pytest.raises(ConfigError, match="first parameter"):
            Agent("confused").workflow("x")(function)  # type: ignore[arg-type]


@pytest.mark.parametrize("version", [0, "2", 1.5, True, None])
def test_version_must_be_an_integer(version: Any) -> None:
    async def flow(run: Run) -> None: ...

    with pytest.raises(ConfigError, match="expected an integer"):
        Agent("confused").workflow("x", version=version)(flow)
    with pytest.raises(ConfigError, match="expected an integer"):
        Agent("confused").capability("x", version=version)(double)


# -- options

NO_SECONDS = [-1, float("nan"), float("inf"), "5m", "5", True, [1], timedelta(seconds=-1), 1e300, double]
WRONG_OPTIONS: list[tuple[str, Any, str]] = [
    *[("timeout", value, "expected") for value in (0, timedelta(0), *NO_SECONDS)],
    *[("retention", value, "expected") for value in NO_SECONDS],
    *[("retries", value, "expected an integer") for value in ("3", -1, 1.5, True, None, timedelta(1))],
    ("retry", 3, "did you mean retries=3"),
    ("retry", "3", "is not a retry policy"),
    ("retry", tenacity.Retrying(stop=cast(Any, 3)), "invalid stop argument, 3; expected a value such as"),
    ("retry", tenacity.Retrying(retry=cast(Any, OSError)), "expected a value such as tenacity.retry_if_exception_type"),
    ("retry", tenacity.Retrying, "is the class Retrying"),
    ("retry", tenacity.AsyncRetrying, "is the class AsyncRetrying"),
    ("retry", tenacity.retry(stop=tenacity.stop_after_attempt(3)), "decorator is not supported"),
    ("retry", tenacity.retry, "decorator is not supported"),
    ("retry", tenacity.stop_after_attempt(3), "is not a retry policy"),
    ("retry", tenacity.Retrying(retry=tenacity.retry_if_result(bool)), "is never retried; raise Retry"),
    ("retry", tenacity.Retrying(before_sleep=print), "before_sleep=…, but tenacity hooks are never called"),
    (
        "retry",
        tenacity.Retrying(retry_error_callback=print),
        "retry_error_callback=…, but tenacity hooks are never called",
    ),
    (
        "retry",
        tenacity.Retrying(retry=tenacity.retry_unless_exception_type() | tenacity.retry_if_not_result(bool)),
        "never retried",
    ),
    ("metadata", [1], "expected a dict of strings"),
    ("metadata", {"a": 1}, "keys and values must be strings"),
    ("isolation", "fiber", "is unknown"),
]


@pytest.mark.parametrize(
    ("option", "value", "said"),
    WRONG_OPTIONS,
    ids=[f"{o}={v!r}".partition(" at 0x")[0][:40] for o, v, _ in WRONG_OPTIONS],
)
def test_invalid_capability_option_raises_config_error(option: str, value: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=rf"(?s)capability 'x'.*{re.escape(option)}.*{said}"):
        Agent("confused").capability("x", **{option: value})(double)


async def asked(*_: Any) -> bool:
    return True


ASYNC_POLICIES = {
    "a predicate": tenacity.AsyncRetrying(retry=asked),
    "in a condition": tenacity.Retrying(retry=tenacity.retry_if_exception(asked)),  # type: ignore[arg-type]
    "in one of two": tenacity.Retrying(
        retry=tenacity.retry_any(
            tenacity.retry_never,
            tenacity.retry_if_exception(asked),  # type: ignore[arg-type]
        )
    ),
    "a stop": tenacity.AsyncRetrying(stop=asked),  # type: ignore[arg-type]
    "a wait": tenacity.AsyncRetrying(wait=asked),  # type: ignore[arg-type]
}
if hasattr(tenacity, "asyncio"):  # since 8.4
    ASYNC_POLICIES["an async condition"] = tenacity.AsyncRetrying(retry=tenacity.asyncio.retry_if_exception(asked))


@pytest.mark.parametrize("policy", ASYNC_POLICIES)
def test_async_retry_policy_raises_config_error(policy: str) -> None:
    with pytest.raises(ConfigError, match="never awaited"):
        Agent("confused").capability("x", retry=ASYNC_POLICIES[policy])(double)


async def test_task_error_blames_the_retry_policy_if_the_policy_returns_an_awaitable(mesh: Mesh) -> None:
    agent = Agent("odd")
    policy = tenacity.Retrying(retry=tenacity.retry_if_exception(lambda error: asked(error)))  # type: ignore[arg-type,return-value]

    @agent.capability("fail", retry=policy)
    async def fail() -> None:
        raise ValueError

    task = await mesh.enqueue("fail")
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskDead, match="retry policy of fail"):
        await task.result()


@pytest.mark.parametrize(
    "policy",
    [
        tenacity.AsyncRetrying(stop=tenacity.stop_after_attempt(3)),
        tenacity.Retrying(
            retry=tenacity.retry_if_exception_type(OSError) | tenacity.retry_if_exception_message("busy"),
            stop=tenacity.stop_after_attempt(3) | tenacity.stop_after_delay(60),
            wait=tenacity.wait_fixed(timedelta(seconds=1)) + tenacity.wait_random(0, 1),
        ),
    ],
)
def test_synchronous_retry_policies_are_accepted(policy: tenacity.BaseRetrying) -> None:
    Agent("clear").capability("x", retry=policy)(double)


def test_schedule_arguments_are_validated_at_declaration() -> None:
    agent = Agent("shop")
    with pytest.raises(ConfigError, match=r"@agent\.every takes numbers, such as minutes=5"):
        agent.every(minutes="5")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match=r"@agent\.every takes keyword arguments"):
        agent.every(print)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match=r"@agent\.cron takes no option jiter=; did you mean jitter=\?"):
        agent.cron("@daily", jiter=5)  # type: ignore[call-arg]


def test_duration_options_accept_timedeltas() -> None:
    agent = Agent("clear", lease=timedelta(seconds=5), grace=timedelta(minutes=1))
    agent.capability("x", timeout=timedelta(seconds=1.5), retention=timedelta(hours=1))(double)
    handler = agent.handlers["x"]
    assert (agent.lease, agent.grace, handler.timeout, handler.retention) == (5.0, 60.0, 1.5, 3600.0)


@pytest.mark.parametrize(
    "options",
    [
        {"slots": 0},
        {"slots": "3"},
        {"slots": 2.0},
        {"lease": "10s"},
        {"lease": float("nan")},
        {"lease": 0.1},
        {"grace": "1m"},
        {"grace": -1},
    ],
)
def test_invalid_agent_option_raises_config_error(options: dict[str, Any]) -> None:
    (name,) = options
    with pytest.raises(ConfigError, match=f"{name}="):
        Agent("confused", **options)


# -- what gives an awaitable


def plainly(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def in_a_future(x: int) -> Any:
    class Later:
        def __await__(self) -> Any:
            return double(x).__await__()

    return Later()


AWAITED: dict[str, Callable[..., Any]] = {
    "a wrapper": plainly(double),
    "wrappers in wrappers": plainly(plainly(double)),
    "an object": Doubling(),
    "a lambda": lambda x: double(x),
    "a partial": functools.partial(double),
    "a partial of an object": functools.partial(Doubling()),
    "a method": Shop().method,
    "an awaitable": in_a_future,
}


@pytest.mark.parametrize("way", AWAITED)
async def test_awaitable_returned_by_a_handler_is_awaited(mesh: Mesh, way: str) -> None:
    agent = Agent("odd")
    agent.capability("double", timeout=5)(AWAITED[way])
    task = await mesh.enqueue("double", x=4)
    await run_until_idle(mesh, agent)
    assert await task.result() == (4 if way == "a method" else 8)


async def test_task_timeout_cancels_an_async_handler_wrapped_in_a_sync_decorator(mesh: Mesh) -> None:
    agent, ended = Agent("odd"), []

    async def dream() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    agent.capability("dream", timeout=0.05)(plainly(dream))
    task = await mesh.enqueue("dream")
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskDead, match="took longer"):
        await task.result()
    assert ended == [True]


async def test_decorated_handler_still_receives_its_payload_and_context_arguments(mesh: Mesh) -> None:
    agent = Agent("odd")

    async def who(x: int, ctx: TaskContext) -> str:
        return f"{x} {ctx.capability}"

    agent.capability("who")(plainly(who))
    task = await mesh.enqueue("who", x=1)
    await run_until_idle(mesh, agent)
    assert await task.result() == "1 who"


async def test_unawaited_coroutine_result_fails_the_task_with_a_hint(mesh: Mesh) -> None:
    agent = Agent("odd")

    @agent.capability("forget")
    async def forget() -> Any:
        return double(1)

    task = await mesh.enqueue("forget")
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskDead, match=r"the result is a coroutine \(double\); write await"):
        await task.result()


async def test_async_generator_hidden_by_a_wrapper_fails_the_task_with_a_hint(mesh: Mesh) -> None:
    agent = Agent("odd")

    async def words() -> Any:
        yield "one"

    agent.capability("hidden")(lambda: words())
    task = await mesh.enqueue("hidden")
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskDead, match=r"the result is an async generator .*a decorator hides that the handler yields"):
        await task.result()


async def test_declaring_a_capability_on_a_running_agent_raises(mesh: Mesh) -> None:
    """Nobody would offer it: its tasks would wait for ever."""
    agent = Agent("early")
    agent.capability("double")(double)
    async with working(mesh, agent):
        with pytest.raises(ConfigError, match=r"already running.*await agent\.announce\('late', function\)"):
            agent.capability("late")(double)
        await agent.announce("late", double)
        assert await mesh.call("late", x=1, timeout=10) == 2
    agent.capability("late")(double)


# -- names of parameters


@pytest.mark.anyio
@pytest.mark.parametrize("isolation", ["inline", "thread"])
async def test_handler_parameter_names_do_not_collide_with_internal_argument_names(mesh: Mesh, isolation: str) -> None:
    """Also one that the code on the way to the handler uses itself."""
    agent = Agent("names")

    async def inline(function: int, work: int, self: int, args: int, handler: int, call: int) -> int:
        return function + work + self + args + handler + call

    def thread(function: int, work: int, self: int, args: int, handler: int, call: int) -> int:
        return function + work + self + args + handler + call

    agent.capability("add")(inline if isolation == "inline" else thread)
    names = ("function", "work", "self", "args", "handler", "call")
    task = await mesh.enqueue("add", dict.fromkeys(names, 1))
    await run_until_idle(mesh, agent)
    assert await task.result() == 6


def test_pydantic_json_value_annotation_accepts_any_json() -> None:
    value = {"a": [1, None, "x"]}
    for annotation, given in ((JsonValue, value), (list[JsonValue], [value])):
        shape = shape_of(annotation)
        assert shape is not None
        assert shape.build(given) == given


def test_numpy_bool_is_encoded_as_a_json_bool() -> None:
    kind = type("bool_", (), {"__module__": "numpy", "__bool__": lambda _: True})
    assert codec.encode([kind()]) == b"[true]"


@dataclass
class Order:
    id: int


@pytest.mark.parametrize("decorator", ["on", "bids", "votes"])
@pytest.mark.parametrize("annotation", [Order, "Order", dict[str, int], str])
def test_annotating_a_message_bid_or_vote_parameter_as_a_payload_raises_config_error(
    decorator: str, annotation: Any
) -> None:
    async def hear(it: Message) -> None: ...

    getattr(Agent("shop"), decorator)("order")(hear)
    hear.__annotations__["it"] = annotation
    with pytest.raises(ConfigError, match="'it' is annotated as a payload, but the function is not called with"):
        getattr(Agent("shop"), decorator)("order")(hear)

    @functools.wraps(hear)
    async def builds(message: Message) -> None: ...

    getattr(Agent("shop"), decorator)("order")(builds)
