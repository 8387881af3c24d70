"""Fields that default factories fill in have the same values in every replay as in the first execution."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import date, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, FutureDate, FutureDatetime, NewPath, PrivateAttr, SecretStr, field_validator

from streammesh import Agent, Mesh, Run
from streammesh.errors import ConfigError
from streammesh.runs.engine.typed_journal_values import with_defaults
from streammesh.serialization.value_builders import shape_of
from tests.runs.world import execute
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

START = {"what": "start", "workflow": "w", "version": 1, "typed": True, "input": {}}
DAYS = [date(2026, 1, 1)]


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)


class WithSecret(Order):
    token: SecretStr


class WithInfinity(Order):
    most: float = float("inf")


class WithCents(Order):
    price: int

    @field_validator("price")
    @classmethod
    def in_cents(cls, price: int) -> int:
        return price * 100


class WithAlias(BaseModel):
    id: UUID | None = Field(None, alias="orderId")

    def model_post_init(self, context: Any) -> None:
        self.id = self.id or uuid4()


class WithText(Order):
    text: str


@dataclass
class Daily:
    day: date = field(default_factory=lambda: DAYS[0])
    folder: str = ""

    def __post_init__(self) -> None:
        self.folder = self.folder or f"reports/{DAYS[0]}"


@dataclass
class Counting:
    id: UUID = field(default_factory=uuid4)
    seen: dict[str, int] = field(default_factory=lambda: defaultdict(int))


@dataclass
class Nested:
    lines: dict[int, list[WithSecret]]
    daily: Daily = field(default_factory=Daily)


@dataclass
class Parent:
    children: list[Daily]

    def __post_init__(self) -> None:
        for child in self.children:
            vars(child)["parent"] = self
        self.id = uuid4()


@dataclass(frozen=True)
class Guest:
    id: UUID = field(default_factory=uuid4)


class WithPrivate(Order):
    _id: UUID = PrivateAttr(default_factory=uuid4)


def read(kind: Any, given: Any, journal: list[dict[str, Any]]) -> Any:
    """The value as an execution builds it; its new records go into the journal."""
    found, shape = [], shape_of(kind)
    assert shape is not None

    async def workflow(run: Run) -> None:
        found.append(with_defaults(run._commands, "input", shape.build, json.loads(json.dumps(given))))
        await run.signal("never")

    execution = execute(workflow, journal)
    journal += execution.outbox.records
    execution.close()
    DAYS[0] += timedelta(days=1)
    return found[0]


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (Order, {}),
        (WithSecret, {"token": "hush"}),
        (WithInfinity, {}),
        (WithCents, {"price": 3}),
        (WithAlias, {"orderId": None}),
        (WithText, {"text": "x" * (1024 * 1024 - 20)}),
        (Daily, {}),
        (Counting, {}),
        (dict[str, set[Guest]], {"guests": [{}, {}]}),
        (list[Order | None], [None, {}, {}]),
        (Nested, {"lines": {"1": [{"token": "hush"}]}}),
    ],
    ids=lambda one: getattr(one, "__name__", ""),
)
def test_default_factory_fields_get_the_same_values_on_replay(
    kind: Any, given: Any, caplog: pytest.LogCaptureFixture
) -> None:
    journal: list[dict[str, Any]] = [START]
    live = read(kind, given, journal)
    assert read(kind, given, journal) == live
    assert len(journal) == 3
    assert "hush" not in json.dumps(journal)
    assert not caplog.records
    if kind is WithCents:
        assert live.price == 300
    if kind is Counting:
        assert live.seen["anything"] == 0


def test_no_defaults_are_journaled_if_every_field_is_given_explicitly() -> None:
    journal: list[dict[str, Any]] = [START]
    read(Patch, {"id": str(uuid4()), "tags": []}, journal)
    assert journal == [START]


@pytest.mark.parametrize(
    ("kind", "given", "name"),
    [(WithPrivate, {}, "WithPrivate._id"), (Parent, {"children": [{}]}, "Parent.id"), (set[Guest], [{}], "set")],
)
def test_warning_is_logged_if_a_default_factory_value_cannot_be_journaled(
    kind: Any, given: Any, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    read(kind, given, [START])
    assert f"{name} gets a different value on every replay" in caplog.text


@dataclass
class Plain:
    pass


@dataclass
class Marked:
    id: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize("first", ["address", "input", "paid"])
@pytest.mark.parametrize(("before", "after"), [(Plain, Marked), (Marked, Plain), (None, Marked)])
def test_replay_keeps_generated_values_after_a_deploy_adds_or_removes_a_default_factory_field(
    before: type, after: type, first: str
) -> None:
    signals: list[dict[str, Any]] = [{"what": "signal", "name": name, "payload": {}} for name in (first, "paid")]
    journal: list[dict[str, Any]] = [START, *signals]
    payments = []
    for kind in (before, after):

        async def workflow(run: Run, kind: type = kind) -> None:
            await run.signal(first, as_type=kind)
            payments.append(await run.signal("paid", as_type=Marked))
            await run.signal("never")

        execution = execute(workflow, journal)
        journal += execution.outbox.records
        execution.close()
    assert payments[0] == payments[1]


def test_invalid_signal_stays_skipped_on_replay_even_if_new_code_accepts_its_payload_type() -> None:
    signals: list[dict[str, Any]] = [{"what": "signal", "name": "count", "payload": one} for one in ("many", 3)]
    journal, counts = [START, *signals], []
    for kind in (int, int | str):

        async def workflow(run: Run, kind: Any = kind) -> None:
            counts.append(await run.signal("count", as_type=kind))
            await run.signal("never")

        execution = execute(workflow, journal)
        journal += execution.outbox.records
        execution.close()
    assert counts == [3, 3]


class Options(BaseModel):
    gift: bool = False


class Patch(Order):
    name: str = ""
    tags: list[str] = Field(default_factory=lambda: ["new"])
    options: Options = Field(default_factory=Options)
    email: str | None = None


async def test_omitted_input_fields_stay_unset_and_a_fork_with_new_input_keeps_generated_ids(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("shop")

    @agent.workflow("change")
    async def change(run: Run, patches: list[Patch]) -> list[dict[str, Any]]:
        return await run.step(list, [{**one.model_dump(exclude_unset=True), "id": str(one.id)} for one in patches])

    await serve(agent)
    run = await mesh.start("change", patches=[{"name": "Ada"}, {}, {}])
    first, *_ = await run.result(10)
    assert first.keys() == {"id", "name"}
    given = {"id": str(uuid4()), "email": "bob@example.org"}
    fork = await run.fork("list.0", input={"patches": [{"name": "Bob"}, given]})
    assert await fork.result(10) == [{**first, "name": "Bob"}, given]


TODAY = [1]


@dataclass
class Bill:
    count: int
    total: int | None = None
    lines: list[int] = field(default_factory=list)
    id: UUID = field(default_factory=uuid4)
    day: int | None = None

    def __post_init__(self) -> None:
        self.day = self.day or TODAY[0]
        self.total, self.lines = self.total or 10 * self.count, self.lines or [10] * self.count


async def test_fork_with_new_input_recomputes_only_the_field_defaults_that_depend_on_the_input(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("shop")

    @agent.workflow("pay")
    async def pay(run: Run, bill: Bill) -> list[Any]:
        return await run.step(list, [bill.id, bill.total, bill.lines, bill.day])

    await serve(agent)
    run = await mesh.start("pay", bill={"count": 1})
    id, *_, day = await run.result(10)
    for count in (2, 3):
        TODAY[0] += 1
        run = await run.fork("list.0", input={"bill": {"count": count}})
        assert await run.result(10) == [id, 10 * count, [10] * count, day]


class Reminder(BaseModel):
    when: FutureDatetime


@dataclass
class Reminders:
    all: list[Reminder]


@pytest.mark.parametrize("kind", [Reminder, Reminders, FutureDate | None, list[NewPath]])
def test_input_type_with_time_dependent_validation_raises_config_error(kind: Any) -> None:
    async def remind(run: Run, what: Path) -> None: ...

    Agent("fine").workflow("remind")(remind)
    remind.__annotations__["what"] = kind
    with pytest.raises(ConfigError, match=r"'what' has a (Future|NewPath).*check the value before"):
        Agent("clock").workflow("remind")(remind)
