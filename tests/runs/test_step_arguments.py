"""A step receives copies of its arguments, so its changes are invisible to the workflow."""

from __future__ import annotations

import asyncio
import itertools
from argparse import Namespace
from collections import UserDict, defaultdict, deque, namedtuple
from dataclasses import dataclass, field
from email.message import EmailMessage
from functools import partial
from typing import Any, Generic, TypeVar
from unittest.mock import MagicMock

import pytest
from pydantic import BaseModel

from streammesh import Agent, Mesh, Reject, Run
from streammesh.errors import ConfigError, RunFailed, StepFailed
from streammesh.runtime.argument_copies import LARGE_ITEMS, STABLE_AFTER, Tables, copied
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

T = TypeVar("T")
Pair = namedtuple("Pair", "left right")


@dataclass
class Order:
    item: str
    lines: list[int] = field(default_factory=list)


@dataclass
class Desk:
    lock: asyncio.Lock
    seen: list[int]


class Model(BaseModel):
    lines: list[int]


def _first(value: Any) -> Any:
    """The list in it."""
    while value != [1]:
        match value:
            case dict():
                value = next(iter(value.values()))
            case Order() | Model():
                value = value.lines
            case _:
                value = value[0]
    return value


HOLDERS: list[Any] = [
    [1],
    [[1]],
    {"a": [1]},
    {"a": {"b": [1]}},
    ([1], 2),
    Pair([1], 2),
    deque([[1]]),
    defaultdict(list, a=[1]),
    Order("pen", [1]),
    [Order("pen", [1])],
    {"a": Order("pen", [1])},
    Model(lines=[1]),
]


def test_mock_client_is_not_mistaken_for_an_iterator() -> None:
    client = MagicMock()
    assert copied(len, (client,), {})[1] == (client,)


async def test_a_class_without_a_signature_can_be_a_step(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("maker")

    @agent.workflow("make")
    async def make(run: Run) -> dict[str, int]:
        return await run.step(dict, a=1)

    await serve(agent)
    assert await (await mesh.start("make")).result(20) == {"a": 1}


def given(tables: Tables, *args: Any) -> tuple[Any, ...]:
    return copied(len, args, {}, tables=tables)[1]


@pytest.mark.parametrize("make", [lambda n: {"row": n}, lambda n: [n], lambda n: Order("pen", [n])])
def test_steps_share_one_copy_of_a_large_list_until_it_changes(make: Any) -> None:
    tables, rows = Tables(), [make(n) for n in range(LARGE_ITEMS)]
    (first,) = given(tables, rows)
    assert first is not rows
    assert first[0] is not rows[0]
    assert given(tables, rows) == (first,)
    assert given(tables, rows)[0] is first
    rows[5] = make(-1)
    (second,) = given(tables, rows)
    assert second is not first
    assert second == rows
    second[7] = make(-2)
    assert given(tables, rows)[0] == rows != second


def test_copied_step_arguments_keep_the_aliasing_between_a_list_and_its_item() -> None:
    tables, rows = Tables(), [{"row": n} for n in range(LARGE_ITEMS)]
    for _ in range(2):
        row, table = given(tables, rows[3], rows)
        assert table[3] is row
        table, row = given(tables, rows, rows[3])
        assert table[3] is row


def test_a_copy_of_plain_data_keeps_aliases_cycles_and_key_order() -> None:
    part = {"text": "hi", 1: None}
    history: list[Any] = [{"z": [part], "a": part}]
    history.append(history)
    (clone,) = given(Tables(), history)
    assert clone[1] is clone is not history
    assert clone[0]["z"][0] is clone[0]["a"] is not part
    assert repr(clone) == repr(history)


def grown(tables: Tables) -> list[Any]:
    """Return a history that a step was given before its last message."""
    history: list[Any] = [{"content": [{"n": n}]} for n in range(LARGE_ITEMS // 2)]
    given(tables, history)
    history.append({"content": []})
    return history


def test_list_argument_that_grows_between_steps_is_deep_copied_keeping_shared_references_and_cycles() -> None:
    class Key:
        pass

    tables, key = Tables(), Key()
    history = grown(tables)
    history[1]["same"] = history[2]["content"]
    history[3]["all"] = history
    history[4]["content"] += [{key: [1], "last": 2}, Order("pen", [1])]
    clone, row, other_key = given(tables, history, history[5], key)
    assert clone[1]["same"] is clone[2]["content"] is not history[2]["content"]
    assert clone[3]["all"] is clone
    assert clone[5] is row is not history[5]
    assert [*clone[4]["content"][1]] == [other_key, "last"] != [key, "last"]
    assert clone[4]["content"][1][other_key] is not history[4]["content"][1][key]
    assert clone[4]["content"][2] is not history[4]["content"][2]
    assert clone[6:] == history[6:]
    assert clone[6]["content"][0] is not history[6]["content"][0]


def test_object_passed_by_reference_is_not_copied_when_nested_in_a_growing_list_argument() -> None:
    tables, audit = Tables(), ["started"]
    history = grown(tables)
    history[0]["content"].append(audit)
    assert copied(len, (history,), {}, frozenset({id(audit)}), tables)[1][0][0]["content"][1] is audit


def test_steps_share_one_copy_of_a_list_once_it_stops_growing() -> None:
    tables = Tables()
    history = grown(tables)
    clones = [given(tables, history)[0] for _ in range(STABLE_AFTER + 2)]
    assert clones[0] is not clones[1]
    assert clones[-2] is clones[-1]
    clone, row = given(tables, history, history[3])
    assert clone[3] is row


def test_each_step_gets_its_own_copy_of_a_small_value() -> None:
    tables, rows = Tables(), [{"row": n} for n in range(LARGE_ITEMS // 2)]
    assert given(tables, rows)[0] is not given(tables, rows)[0]


@pytest.mark.costly
@pytest.mark.full
async def test_one_step_per_row_of_a_large_table_stays_fast(mesh: Mesh, serve: Serve) -> None:
    """With a copy for each step, this would take minutes."""
    agent = Agent("mailer")

    @agent.workflow("newsletter")
    async def newsletter(run: Run) -> int:
        rows = [{"name": f"customer {n}"} for n in range(20_000)]

        def send(n: int) -> str:
            return rows[n]["name"]

        return len({*await asyncio.gather(*(run.step(send, n) for n in range(500)))})

    await serve(agent)
    assert await (await mesh.start("newsletter")).result(60) == 500


@pytest.mark.parametrize("value", HOLDERS, ids=repr)
def test_nested_argument_contents_are_copied(value: Any) -> None:
    _, (made,), named = copied(len, (value,), {"one": value})
    assert made == value
    assert type(made) is type(value)
    assert named["one"] is made, "one object stays one"
    _first(made).append(2)
    assert _first(value) == [1]


class Basket(list[int]):
    def __init__(self) -> None:
        self.log: list[int] = []


class Shelf(dict[str, int]):
    def __init__(self) -> None:
        self.log: list[int] = []


class Kinds(set[int]):
    def __init__(self) -> None:
        self.log: list[int] = []


class Form(UserDict[str, int]):
    def __init__(self) -> None:
        super().__init__()
        self.log: list[int] = []


class Options(Namespace):
    def __init__(self) -> None:
        self.log: list[int] = []


@pytest.mark.parametrize("kind", [Basket, Shelf, Kinds, Form, Options])
def test_attributes_of_a_collection_are_copied_with_it(kind: Any) -> None:
    value = kind()
    (made,) = copied(len, (value,), {})[1]
    assert type(made) is kind
    made.log.append(1)
    assert value.log == []


def test_email_message_is_copied() -> None:
    letter = EmailMessage()
    (made,) = copied(len, (letter,), {})[1]
    made["To"] = "ada"
    assert letter.keys() == []


def test_sets_are_copied_and_cycles_stay_cycles() -> None:
    around: list[Any] = []
    around.append(around)
    _, (some, made), _ = copied(len, ({1}, around), {})
    some.add(2)
    assert made is not around
    assert made[0] is made


async def test_clients_and_locks_are_passed_by_reference() -> None:
    client, desk = object(), Desk(asyncio.Lock(), [])
    _, (one, many, whole, asked), _ = copied(len, (client, [client], desk, copied), {})
    assert one is client
    assert many == [client]
    assert whole.lock is desk.lock
    assert whole.seen is not desk.seen
    assert asked is copied


@pytest.mark.parametrize("retries", [0, 1])
async def test_mutating_step_arguments_does_not_affect_the_workflow(mesh: Mesh, serve: Serve, retries: int) -> None:
    agent = Agent("clerk")
    seen: list[Any] = []

    def enrich(order: dict[str, Any], *, lines: list[int]) -> None:
        seen.append((dict(order), list(lines)))
        order["total"] = 42
        lines.append(1)
        raise ValueError("not yet")

    @agent.workflow("order")
    async def order(run: Run) -> list[Any]:
        order: dict[str, Any] = {"item": "pen"}
        lines = [0]
        with pytest.raises(StepFailed):
            await run.step(enrich, order, lines=lines, retries=retries)
        return [order, lines]

    await serve(agent)
    assert await (await mesh.start("order")).result(10) == [{"item": "pen"}, [0]]
    assert seen == [({"item": "pen"}, [0])] * (retries + 1)


async def test_retried_step_does_not_see_argument_mutations_from_its_earlier_attempt(mesh: Mesh, serve: Serve) -> None:
    agent, outside = Agent("clerk"), list[int]()

    @agent.workflow("order")
    async def order(run: Run) -> list[int]:
        desk, found = Desk(asyncio.Lock(), []), list[int]()

        def fail(given: Desk) -> int:
            for one in (given.seen, found, outside):
                one.append(1)
            if len(outside) % 2:
                raise ValueError("not yet")
            return len(given.seen) + len(found)

        return [await run.step(fail, desk, retries=1), await run.step(lambda: fail(desk), retries=1)]

    await serve(agent)
    assert await (await mesh.start("order")).result(10) == [2, 2]
    assert outside == [1] * 4


async def test_step_that_raises_reject_is_not_retried(mesh: Mesh, serve: Serve) -> None:
    agent, asked = Agent("clerk"), list[str]()

    def charge(card: str) -> None:
        asked.append(card)
        raise Reject("the card is not valid")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.step(charge, "4711", retries=3)

    await serve(agent)
    with pytest.raises(RunFailed, match="the card is not valid"):
        await (await mesh.start("order")).result(10)
    assert asked == ["4711"]


async def test_passing_a_non_callable_to_run_step_raises_config_error_with_a_hint(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("clerk")

    async def charge(amount: int) -> int:
        return amount

    @agent.workflow("order")
    async def order(run: Run) -> list[str]:
        said = []
        called: Any
        for called in (charge(5), 5, "charge", None):
            with pytest.raises(ConfigError) as caught:
                await run.step(called)
            said.append(str(caught.value))
        return said

    await serve(agent)
    coroutine, *others = await (await mesh.start("order")).result(10)
    assert "was already called; write run.step(charge, …), not run.step(charge(…))" in coroutine
    assert all("as in run.step(charge, 5), but got a " in one for one in others)


async def test_run_step_option_with_the_same_name_as_a_function_parameter_raises_config_error(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("clerk")

    def download(url: str, retries: int = 1) -> str:
        return f"{url} with {retries}"

    @agent.workflow("read")
    async def read(run: Run) -> list[str]:
        cure = r"write run\.step\(functools\.partial\(download, retries=…\), …\)"
        with pytest.raises(ConfigError, match=cure):
            await run.step(download, "x", retries=5)
        return [
            await run.step(partial(download, retries=5), "x", retries=2),
            await run.step(download, "x", 3, retries=2),
        ]

    await serve(agent)
    assert await (await mesh.start("read")).result(10) == ["x with 5", "x with 3"]


class Cart:
    def __init__(self) -> None:
        self.paid = False

    def pay(self) -> bool:
        self.paid = True
        return self.paid


def charge(cart: Cart) -> bool:
    return cart.pay()


async def test_step_cannot_mutate_workflow_objects_through_bound_methods_or_arguments(mesh: Mesh, serve: Serve) -> None:
    agent, outside = Agent("shop"), list[str]()

    @agent.workflow("buy")
    async def buy(run: Run) -> list[Any]:
        cart, other, lines = Cart(), Cart(), list[str]()
        said = [await run.step(cart.pay), await run.step(charge, other)]
        await run.step(lines.append, "paid")
        await run.step(outside.append, "paid")
        return [*said, cart.paid, other.paid, lines]

    await serve(agent)
    assert await (await mesh.start("buy")).result(30) == [True, True, False, False, []]
    # One that is not the workflow's is what it was.
    assert outside == ["paid"]


async def test_mutable_workflow_defaults_are_not_shared_between_executions(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.workflow("collect")
    async def collect(run: Run, done: list[int] = []) -> list[int]:  # noqa: B006
        for n in (1, 2):
            done.append(n)
            await run.sleep(0.05)
        return done

    await serve(agent)
    for _ in range(2):
        assert await (await mesh.start("collect")).result(30) == [1, 2]


async def test_child_input_keeps_its_field_order(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.workflow("kid")
    async def kid(run: Run, row: dict[str, int], n: int = 1) -> list[Any]:
        return [n, *row]

    @agent.workflow("parent")
    async def parent(run: Run) -> list[Any]:
        row = {"name": 1, "age": 2, "born": 3}
        return [await run.child("kid", {"row": row, "n": 2}), await run.child("kid", row=row, n=3)]

    await serve(agent)
    assert await (await mesh.start("parent")).result(30) == [[2, "name", "age", "born"], [3, "name", "age", "born"]]


async def test_run_with_an_explicit_id_keeps_its_input_field_order(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.workflow("order")
    async def order(run: Run, row: dict[str, int], deep: int = 1) -> list[str]:
        again = await run.child("order", {"row": row, "deep": 0}, id="kid") if deep else [*row]
        return again if again == [*row] else []

    await serve(agent)
    row = {"name": 1, "age": 2, "born": 3}
    assert await (await mesh.start("order", row=row, id="one")).result(30) == ["name", "age", "born"]
    # Another order of the fields is the same input.
    assert not (await mesh.start("order", row={"age": 2, "born": 3, "name": 1}, id="one")).created


class Session:
    """Of the application: a step that is a method of it uses what it holds."""

    def __init__(self) -> None:
        self.ready = asyncio.Event()

    def connect(self) -> None:
        self.ready.set()


class Pages:
    def __init__(self) -> None:
        self.all = itertools.count()

    def read(self) -> int:
        return next(self.all)


def _use(held: dict[str, Any]) -> None:
    """A step."""


async def test_nested_iterators_events_and_queues_are_rejected_as_arguments(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.workflow("give")
    async def give(run: Run) -> list[str]:
        said, session, pages, held = [], Session(), Pages(), {"in": [asyncio.Queue[int]()]}
        for function, args in ((session.connect, ()), (pages.read, ()), (_use, (held,))):
            try:
                await run.step(function, *args)
            except ConfigError as error:
                said.append(str(error).partition(" (")[2].partition(")")[0])
        # Nobody else has this one.
        await run.step(_use, {"in": iter([1])})
        return said

    await serve(agent)
    assert await (await mesh.start("give")).result(30) == ["Event", "count", "Queue"]


class Account(BaseModel):
    id: int


class Premium(Account):
    limit: int = 0


class Page(BaseModel, Generic[T]):
    items: list[T]


@dataclass
class Paid:
    order: int


@dataclass
class Declined:
    order: int


async def test_step_result_that_would_change_class_in_a_replay_is_rejected(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    def account(premium: bool) -> Account:
        return Premium(id=1, limit=500) if premium else Account(id=1)

    def page() -> Page[Account]:
        return Page(items=[Account(id=1)])

    def accounts() -> list[Account]:
        return [Account(id=1), Premium(id=2)]

    def charge(well: bool) -> Paid | Declined:
        return Paid(1) if well else Declined(1)

    @agent.workflow("buy")
    async def buy(run: Run) -> list[str]:
        said = [repr(await run.step(account, False)), repr(await run.step(charge, True))]
        said.append(type((await run.step(page)).items[0]).__name__)
        for function, args in ((account, (True,)), (accounts, ()), (charge, (False,))):
            try:
                await run.step(function, *args)
            except StepFailed as error:
                said.append(str(error).partition("is deserialized: ")[2].partition(";")[0])
        return said

    await serve(agent)
    assert await (await mesh.start("buy")).result(30) == [
        "Account(id=1)",
        "Paid(order=1)",
        "Account",
        "this Premium would be deserialized as Account",
        "this Premium would be deserialized as Account",
        "this Declined would be deserialized as Paid",
    ]


_AUDIT: list[int] = []


async def _append_to_lines(order: dict[str, Any]) -> int:
    order["lines"].append(1)
    return len(order["lines"])


async def test_step_cannot_mutate_workflow_objects_nested_in_a_literal_argument(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")
    _AUDIT.clear()

    @agent.workflow("order")
    async def order(run: Run) -> Any:
        lines, state = list[int](), {"order": {"lines": list[int]()}}
        counts = [
            await run.step(_append_to_lines, {"lines": []}),
            await run.step(_append_to_lines, {"lines": lines}),
            await run.step(_append_to_lines, order={"lines": lines}),
            await run.step(_append_to_lines, *state.values()),
            await run.step(_append_to_lines, **state),
            await run.step(_append_to_lines, {"lines": _AUDIT}),
        ]
        return [counts, lines, state]

    await serve(agent)
    assert await (await mesh.start("order")).result(timeout=30) == [[1] * 6, [], {"order": {"lines": []}}]
    assert _AUDIT == [1]
