"""A value is the same at every entry point: in the arguments and results of handlers, workflows and steps, and in
replay.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict, Unpack
from uuid import UUID

import pydantic
import pytest

import streammesh as sm
from streammesh import Agent, Ballot, Bid, CallForBids, Mesh, Message, Run, TaskContext
from streammesh.declarations.signature import written
from streammesh.errors import ConfigError, InvalidPayload, RunFailed, StepFailed, TaskDead
from streammesh.runs.replay import replay
from streammesh.serialization import codec
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import Serve

if TYPE_CHECKING:
    from fractions import Fraction

    import streammesh

pytestmark = pytest.mark.sharded


class Lane(StrEnum):
    HIGH = "high"


class Colour(Enum):
    RED = 1


class Point(NamedTuple):
    x: int
    y: int


@dataclass(frozen=True)
class Line:
    sku: str
    price: Decimal
    at: datetime | None = None


@dataclass
class Order:
    id: UUID
    lines: list[Line]
    lane: Lane = Lane.HIGH
    by: dict[str, Point] | None = None


class Person(pydantic.BaseModel):
    name: str
    born: date
    tags: set[str] = set()


LINE = Line("a", Decimal("1.50"), datetime(2026, 11, 28, 8, tzinfo=UTC))
#: Annotation and a value that it stands for.
VALUES: dict[str, tuple[Any, Any]] = {
    "a dataclass": (Order, Order(UUID(int=1), [LINE], by={"a": Point(1, 2)})),
    "a list of dataclasses": (list[Order], [Order(UUID(int=1), []), Order(UUID(int=2), [LINE, LINE])]),
    "an optional dataclass": (Order | None, Order(UUID(int=1), [])),
    "a dict of them": (dict[str, Line], {"a": LINE}),
    "a pydantic model": (Person, Person(name="ada", born=date(1815, 12, 10), tags={"b", "a"})),
    "a tuple": (tuple[int, Lane], (1, Lane.HIGH)),
    "a set": (frozenset[UUID], frozenset({UUID(int=1), UUID(int=2)})),
    "an enum": (Colour, Colour.RED),
    "a path": (Path, Path("/srv/a")),
    "a span": (timedelta, timedelta(hours=1, microseconds=1)),
    "a number": (Decimal, Decimal("0.10")),
    "a union": (UUID | date | int, date(2026, 1, 2)),
    "keys": (dict[UUID, dict[int, date]], {UUID(int=1): {2: date(2026, 1, 2)}}),
    "plain JSON": (dict[str, Any], {"a": [1, None, 2.5, "x"]}),
}
DOORS = [
    "async",
    "thread",
    "workflow",
    "child",
    "again",
    "step",
    "async step",
    "lambda step",
    "signal",
    "call",
    "schedule",
]


def typed(function: Any, annotation: Any, *names: str) -> Any:
    function.__annotations__.update(dict.fromkeys(names, annotation))
    return function


def doors(annotation: Any, value: Any) -> Agent:
    """An agent with a workflow or capability for each door; each says whether what came is the value."""
    agent = Agent("doors")

    def same(got: Any) -> str:
        return "same" if got == value and type(got) is type(value) else f"{type(got).__name__} {got!r}"

    async def handle(it: Any) -> str:
        return same(it)

    def handle_in_thread(it: Any) -> str:
        return same(it)

    async def give(**_: Any) -> Any:
        return value

    async def workflow(run: Run, it: Any) -> str:
        await run.sleep(0.001)
        return same(it)

    async def child(run: Run) -> str:
        return str(await run.child("workflow", it=value))

    async def again(run: Run, it: Any = None) -> str:
        if it is None:
            run.continue_as_new(it=value)
        return same(it)

    def load() -> Any:
        return value

    async def load_async() -> Any:
        return value

    async def step(run: Run) -> str:
        got = same(await run.step(typed(load, annotation, "return")))
        await run.sleep(0.001)
        return got

    async def async_step(run: Run) -> str:
        return same(await run.step(typed(load_async, annotation, "return")))

    async def lambda_step(run: Run) -> str:
        # Nothing says what it returns: it is JSON, as where a task's result is read.
        got = await run.step(lambda: load_async())
        return "same" if got == await run.call("give") else f"{got!r}"

    async def signal(run: Run) -> str:
        return same(await run.signal("it", as_type=annotation))

    async def call(run: Run) -> str:
        return str(await run.call("async", it=value))

    agent.capability("async")(typed(handle, annotation, "it"))
    agent.capability("thread")(typed(handle_in_thread, annotation, "it"))
    agent.capability("give")(give)
    agent.workflow("workflow")(typed(workflow, annotation, "it"))
    agent.workflow("again")(typed(again, annotation, "it"))
    for name, function in (
        ("child", child),
        ("step", step),
        ("async step", async_step),
        ("lambda step", lambda_step),
        ("signal", signal),
        ("call", call),
    ):
        agent.workflow(name.replace(" ", "-"))(function)
    return agent


@pytest.mark.parametrize("kind", VALUES)
async def test_value_round_trips_through_tasks_workflows_steps_signals_and_schedules(
    url: str, namespace: str, kind: str
) -> None:
    annotation, value = VALUES[kind]
    agent = doors(annotation, value)
    got: dict[str, str] = {}
    async with Mesh.connect(url, namespace=namespace) as mesh:
        tasks = {name: await mesh.enqueue(name, it=value) for name in ("async", "thread")}
        await mesh.schedule("daily", workflow="workflow", input={"it": value}, every=86400)
        schedule = mesh.schedules.named("daily")
        runs = {
            name: await mesh.start(
                name.replace(" ", "-"), **({"it": value} if name == "workflow" else {}), id=name.replace(" ", "-")
            )
            for name in DOORS
            if name not in ("async", "thread", "schedule")
        }
        await runs["signal"].signal("it", value)
        await schedule.run_now()
        await run_until_idle(mesh, agent)
        for name, task in tasks.items():
            got[name] = await task.result(10)
        for name, run in runs.items():
            got[name] = await run.result(10)
            # And from its journal alone.
            workflow = agent.workflows[name.replace(" ", "-")]
            assert replay(workflow, await run.history(), id=run.id).remark == "", name
        fired = await eventually(lambda: mesh.runs(workflow="workflow"))
        got["schedule"] = str(await mesh.run(next(one.id for one in fired if one.id.startswith("daily"))).result(10))
        await schedule.remove()
    assert got == dict.fromkeys(DOORS, "same")


@pytest.mark.parametrize("kind", VALUES)
async def test_value_round_trips_through_messages_votes_and_bids(mesh: Mesh, serve: Serve, kind: str) -> None:
    _, value = VALUES[kind]
    agent = Agent("hears")
    heard: dict[str, Any] = {}

    @agent.on("told")
    async def told(message: Message) -> Any:
        heard[(message.headers.get("vote", "") and "collect") or "message"] = message.payload
        return value

    @agent.votes("default")
    def vote(ballot: Ballot) -> str:
        heard["vote"] = ballot.payload
        return ballot.options[0]

    @agent.capability("work")
    async def work(it: Any) -> Any:
        return it

    @agent.bids("work")
    async def bid(call: CallForBids) -> Bid:
        heard["bid"] = call.payload["it"]
        return Bid(eta=1)

    await serve(agent)
    plain = await mesh.call("work", it=value, timeout=10)
    assert await mesh.request("told", value, to="hears") == plain
    assert heard.pop("message") == plain
    collected = await mesh.collect("told", value, timeout=10)
    assert [answer for _, answer in collected.responses] == [plain]
    decision = await mesh.vote("which?", ["a", "b"], payload=value, deadline=5)
    assert decision.winner == "a"
    auction = await mesh.auction("work", it=value)
    assert await auction.result(10) == plain
    heard.pop("collect", None)
    heard.pop("message", None)
    assert heard == {"vote": plain, "bid": plain}


# -- annotations that are half resolved, or cannot be


async def test_unresolvable_annotation_does_not_disable_the_other_annotations(
    url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("half")

    @agent.capability("beside")
    async def beside(order: Order, ctx: streammesh.TaskContext, price: Fraction | None = None) -> str:
        return f"{type(order).__name__} {type(ctx).__name__} {type(price).__name__}"

    @agent.capability("module")
    async def module(ctx: sm.TaskContext, lines: Sequence[Line]) -> str:
        return f"{type(ctx).__name__} {type(lines[0]).__name__}"

    @agent.capability("marked")
    async def marked(ctx: Annotated[TaskContext | None, "mine"], by: Mapping[Lane, Line]) -> str:
        return f"{type(ctx).__name__} {next(iter(by))!r}"

    assert [record.getMessage() for record in caplog.records if record.name == "streammesh"] == [
        (
            "capability 'beside': the annotation Fraction | None of 'price' cannot be resolved at run time (is a name "
            "imported only for type checking, or defined later?); the value stays plain JSON"
        )
    ]
    async with Mesh.connect(url, namespace=namespace) as mesh:
        tasks = [
            await mesh.enqueue("beside", order={"id": str(UUID(int=1)), "lines": []}, price={"a": 1}),
            await mesh.enqueue("module", lines=[LINE]),
            await mesh.enqueue("marked", by={Lane.HIGH: LINE}),
        ]
        await run_until_idle(mesh, agent)
        got = [await task.result(30) for task in tasks]
    assert got == ["Order TaskContext dict", "TaskContext Line", "TaskContext <Lane.HIGH: 'high'>"]


async def test_annotations_resolve_local_classes(mesh: Mesh) -> None:
    agent = Agent("local")

    @dataclass
    class Inner:
        when: date

    @dataclass
    class Outer:
        inner: list[Inner]

    @agent.capability("take")
    async def take(outer: Outer) -> str:
        return f"{outer.inner[0].when:%d.%m.}"

    @agent.workflow("flow")
    async def flow(run: Run) -> str:
        def load() -> Outer:
            return Outer([Inner(date(2026, 1, 2))])

        return f"{(await run.step(load)).inner[0].when:%d.%m.}"

    task = await mesh.enqueue("take", outer=Outer([Inner(date(2026, 1, 2))]))
    run = await mesh.start("flow")
    await run_until_idle(mesh, agent)
    assert [await task.result(30), await run.result(30)] == ["02.01.", "02.01."]


class Opaque:
    """Nothing in JSON."""


@pytest.mark.parametrize(
    "annotation", ["Opaque", "list[Opaque]", "bytes | None", "dict[tuple[int, int], str]", "complex"]
)
def test_annotation_that_cannot_be_deserialized_raises_config_error_at_declaration(annotation: str) -> None:
    agent = Agent("strict")

    async def take(it: Any) -> None: ...

    async def flow(run: Run, it: Any) -> None: ...

    for declare, function in ((agent.capability("take"), take), (agent.workflow("flow"), flow)):
        with pytest.raises(ConfigError, match=r"the parameter 'it' has the unsupported type .* Use a JSON type"):
            declare(typed(function, annotation, "it"))


async def test_step_fails_if_its_return_annotation_is_unsupported_or_does_not_match_its_result(mesh: Mesh) -> None:
    agent = Agent("steps")
    done: list[str] = []

    def connect() -> Opaque:
        done.append("connected")
        return Opaque()

    def lies() -> Order:
        return {"id": 1}  # type: ignore[return-value]

    @agent.workflow("opaque")
    async def opaque(run: Run) -> None:
        await run.step(connect)

    @agent.workflow("lying")
    async def lying(run: Run) -> str:
        try:
            await run.step(lies)
        except StepFailed as error:
            return str(error)
        return ""

    first, second = await mesh.start("opaque"), await mesh.start("lying")
    await run_until_idle(mesh, agent)
    with pytest.raises(RunFailed, match=r"ConfigError: step 'connect' .* Opaque cannot be deserialized from JSON"):
        await first.result(30)
    assert done == []
    assert (
        "the result of step 'lies' does not match its return annotation: the object for Order is missing lines"
        in await second.result(30)
    )


@pytest.mark.parametrize(
    ("payload", "said"),
    [
        (
            {"order": {"id": "x", "lines": []}, "n": 1},
            ("the field 'order' of the payload is invalid: order.id: the string is not a valid UUID"),
        ),
        (
            {"order": {"id": str(UUID(int=1)), "lines": [{"sku": "a", "price": []}]}, "n": 1},
            ("is invalid: order.lines[0].price: expected a finite decimal number"),
        ),
        (
            {"order": None, "n": 1},
            ("the field 'order' of the payload is invalid: expected an object for Order, got null"),
        ),
        (
            {"order": {"id": str(UUID(int=1)), "lines": []}, "n": "one"},
            ("the field 'n' of the payload is invalid: expected an integer, got a string"),
        ),
    ],
)
async def test_payload_mismatch_error_names_the_location(mesh: Mesh, payload: dict[str, Any], said: str) -> None:
    agent = Agent("strict")

    @agent.capability("take", retries=3)
    async def take(order: Order, n: int) -> None: ...

    @agent.workflow("take")
    async def flow(run: Run, order: Order, n: int) -> None: ...

    task, run = await mesh.enqueue("take", payload), await mesh.start("take", payload)
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskDead) as dead:
        await task.result(30)
    assert said in str(dead.value)
    with pytest.raises(RunFailed) as failed:
        await run.result(30)
    assert said.replace("the payload", "the input") in str(failed.value)


async def test_invalid_signal_payload_is_skipped_without_failing_the_run(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("reads")

    @agent.workflow("reads")
    async def reads(run: Run) -> str:
        word: str = await run.signal("it", 5, as_type=Literal["a"])
        await run.sleep(0)
        return word

    run = await mesh.start("reads", signals=[("it", 1), ("it", "a")])
    await run_until_idle(mesh, agent)
    assert await run.result(30) == "a"
    said = [one.getMessage() for one in caplog.records if "skipped a signal" in one.getMessage()]
    assert len(said) == 1
    assert "skipped a signal 'it' with an invalid payload: expected" in said[0]


async def test_mutating_a_returned_object_later_does_not_change_the_recorded_step_result(mesh: Mesh) -> None:
    agent = Agent("shares")
    kept: list[int] = [1]

    @agent.workflow("shares")
    async def shares(run: Run) -> list[Any]:
        first = await run.step(lambda: kept)
        kept.append(2)
        return [first, await run.step(lambda: (1, date(2026, 1, 2)))]

    run = await mesh.start("shares")
    await run_until_idle(mesh, agent)
    assert await run.result(30) == [[1], [1, "2026-01-02"]]


@pytest.mark.parametrize("door", ["step", "signal", "again", "result", "task", "carried"])
@pytest.mark.parametrize("size", ["deep", "wide"])
async def test_value_at_the_size_limit_is_delivered(mesh: Mesh, door: str, size: str) -> None:
    """Records have room for what they wrap: nothing that is taken makes a run stuck."""
    agent = Agent("large")
    deep: Any = 0
    for _ in range(62):
        deep = [deep]
    value = deep if size == "deep" else "x" * (1024 * 1024 - 12)

    @agent.capability("give")
    async def give() -> Any:
        return value

    @agent.workflow("flow")
    async def flow(run: Run, it: Any = None, round: int = 0) -> Any:
        match door:
            case "step":
                return await run.step(lambda: value) == value
            case "signal":
                return await run.signal("it") == value
            case "carried":
                if round == 0:
                    await run.signal("go")
                    run.continue_as_new(round=1)
                return await run.signal("it") == value
            case "again":
                if it is None:
                    run.continue_as_new(it=value)
                return it == value
            case "task":
                return await run.call("give") == value
        return value

    run = await mesh.start("flow")
    if door in ("signal", "carried"):
        await run.signal("it", value)
        await run.signal("go")
    await run_until_idle(mesh, agent)
    assert await asyncio.wait_for(run.result(), 20) == (value if door == "result" else True)


def test_encoding_rejects_a_dataclass_whose_post_init_is_not_idempotent() -> None:
    @dataclass
    class Price:
        net: float

        def __post_init__(self) -> None:
            self.net = round(self.net * 1.19, 2)

    @dataclass
    class Address:
        mail: str

        def __post_init__(self) -> None:
            self.mail = self.mail.strip().lower()

    assert codec.encode(Address(" Ann@Example.org")) == b'{"mail":"ann@example.org"}'
    with pytest.raises(InvalidPayload, match=r"__post_init__ of .* would change the field 'net' again"):
        codec.encode({"price": Price(100.0)})

    @dataclass
    class Route:
        stops: list[str]

        def __post_init__(self) -> None:
            self.begin()

        def begin(self) -> None:
            self.stops.insert(0, "home")

    with pytest.raises(InvalidPayload, match=r"__post_init__ of .* would change the field 'stops' again"):
        codec.encode(Route(["shop"]))


async def test_decimal_result_arrives_as_a_float_if_the_return_annotation_is_float(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("sums")

    def total() -> float:
        return Decimal("1.5")  # type: ignore[return-value]

    agent.capability("total")(total)

    @agent.workflow("double")
    async def double(run: Run) -> float:
        return await run.step(total) * 2 + await run.call("total")

    await serve(agent)
    assert await (await mesh.start("double")).result(10) == 4.5


PRICE, COUNT = Decimal("1.5"), Decimal(2)


@pytest.mark.parametrize(
    ("annotation", "result", "number"),
    [
        (float | None, PRICE, 1.5),
        (int | None, COUNT, 2),
        (dict[str, float], {"a": PRICE}, {"a": 1.5}),
        (list[dict[str, int | None]], [{"a": COUNT}, {"a": None}], [{"a": 2}, {"a": None}]),
        (tuple[str, float], ("a", PRICE), ("a", 1.5)),
        (tuple[float, ...], (PRICE, COUNT), (1.5, 2.0)),
        (Decimal | float, PRICE, PRICE),
        (int, PRICE, PRICE),
        (Any, [PRICE], [PRICE]),
    ],
    ids=str,
)
def test_nested_decimals_are_serialized_as_numbers_if_annotated_as_int_or_float(
    annotation: Any, result: object, number: object
) -> None:
    def total() -> None: ...

    total.__annotations__["return"] = annotation
    assert written(total, result) == codec.encode(number)


class Extras(TypedDict):
    at: Point
    many: NotRequired[int]


@pytest.mark.parametrize(
    ("payload", "found"),
    [
        ({"n": 1, "a": [1, 2]}, ["Point"]),
        ({"n": 1}, []),
        ({"n": 1, "a": "x"}, r"the payload is invalid: a: expected an array of x, y"),
    ],
)
async def test_payload_fields_passed_to_kwargs_are_deserialized_to_the_annotated_type(
    mesh: Mesh, payload: dict[str, Any], found: Any
) -> None:
    agent = Agent("taker")

    @agent.capability("take")
    async def take(n: int, **points: Point) -> list[str]:
        return [type(one).__name__ for one in points.values()]

    task = await mesh.enqueue("take", payload)
    await run_until_idle(mesh, agent)
    if isinstance(found, list):
        assert await task.result() == found
    else:
        with pytest.raises(TaskDead, match=found):
            await task.result()


async def test_kwargs_annotated_with_unpack_are_deserialized_and_validated(mesh: Mesh) -> None:
    agent = Agent("taker")

    @agent.capability("take")
    async def take(n: int, **extras: Unpack[Extras]) -> str:
        return type(extras["at"]).__name__

    good, bad = await mesh.enqueue("take", {"n": 1, "at": [1, 2]}), await mesh.enqueue("take", n=1)
    await run_until_idle(mesh, agent)
    assert await good.result() == "Point"
    with pytest.raises(TaskDead, match="the object for Extras is missing at"):
        await bad.result()
