"""If the release check passes, no run that it checked loses data. Set TYPE_CHANGES for a longer run."""

import json
import os
import re
import sys
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, Literal
from uuid import uuid4

import pytest
from pydantic import AliasPath, BaseModel, Field, OnErrorOmit, SecretStr, computed_field, field_validator

from streammesh import Agent, Run, current_run
from streammesh.errors import NonDeterminism
from streammesh.runs.release_check import ReleaseCheck, StoredRun, read_run
from streammesh.runs.replay import replay
from streammesh.runs.workflow import Workflow
from streammesh.serialization.dropped_fields import dropped_fields
from streammesh.serialization.value_builders import shape_of
from streammesh.testing import run_until_idle
from tests.runs.type_changes import Generator, annotation

CASES = int(os.environ.get("TYPE_CHANGES", "8"))
WAYS = ("input", "signal", "unread signal", "update", "unread update", "step", "task", "map", "child", "answer")
STORED = "the stored value"


def release(kind: Any, way: str, got: list[Any]) -> Agent:
    """The workflow gets a value of the type ``kind`` in one ``way``, and puts it in ``got``."""
    agent = Agent("shop")

    def load() -> kind:
        return STORED

    @agent.capability("find")
    async def find() -> kind:
        return STORED

    @agent.workflow("kid")
    async def kid(run: Run) -> kind:
        return STORED

    @agent.workflow("flow")
    async def flow(run: Run, given: kind = None) -> None:
        if way.startswith("unread"):
            await run.signal("go")
        if way.endswith("update"):

            @run.update("change")
            def change(value: kind) -> None:
                got.append(value)

        elif way.endswith("signal"):
            got.append(await run.signal("change", as_type=kind))
        elif way == "input":
            got.append(given)
        elif way == "answer":
            got.append(await run.ask("Which?", schema=kind))
        elif way == "map":
            got.append(await run.map(find, [{}]))
        else:
            got.append(await (run.step(load) if way == "step" else run.call(find) if way == "task" else run.child(kid)))
        await run.signal("end")

    return agent


async def recorded(mesh, way: str) -> StoredRun:
    agent = release(str, way, [])
    run = await mesh.start("flow", {"given": STORED} if way == "input" else {}, id="r")
    if way.endswith("signal"):
        await run.signal("change", STORED)
    elif way.endswith("update"):
        await run.signal("update change", {"id": "u", "given": {"value": STORED}})
    elif way == "answer":
        await run_until_idle(mesh, agent)
        await mesh.inbox.answer("r", STORED)
    await run_until_idle(mesh, agent)
    return await read_run(mesh.journal, "r")


@pytest.mark.parametrize("way", WAYS)
async def test_the_check_fails_exactly_if_a_generated_type_change_loses_a_value(mesh, way):
    template = await recorded(mesh, way)
    for number in range(CASES):
        generator = Generator(f"{os.environ.get('STREAMMESH_TEST_SEED')} {way} {number}")
        old = generator.type()
        text, got = json.dumps(generator.value(old)), []
        run = template._replace(records=json.loads(json.dumps(template.records).replace(f'"{STORED}"', text)))
        new, changes = generator.changed(old)
        workflows = release(annotation(new), way, got).workflows
        mismatches = ReleaseCheck(workflows).verdict(run).mismatches

        # Let the run continue with the new code, and look for each stored string in what it has received.
        got.clear()
        try:
            replay(workflows["flow"], [*run.records, {"what": "signal", "name": "go", "payload": None}], id="r")
        except NonDeterminism:
            got.clear()
        lost = set(re.findall(r"<\d+>", text)) - set(re.findall(r"<\d+>", repr(got)))
        assert bool(mismatches) == bool(lost), (number, changes, new, text, mismatches)
        if number % 5 == 0:
            assert ReleaseCheck(release(annotation(old), way, []).workflows).verdict(run).mismatches == {}


class Plan(BaseModel):
    quantity: int = 1


class Priced(BaseModel):
    quantity: int = 1

    @computed_field(alias="Total")
    @property
    def total(self) -> int:
        return 10 * self.quantity


class Moved(BaseModel):
    plan: Priced = Field(validation_alias="tariff")
    city: str = Field("", validation_alias=AliasPath("address", "city"))
    token: SecretStr | None = None
    id: str = Field(default_factory=lambda: uuid4().hex)


class Cat(BaseModel):
    kind: Literal["cat"]
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"]


class Forgiving(BaseModel):
    seats: int = 1
    tags: list[OnErrorOmit[int]] = []

    @field_validator("seats", mode="wrap")
    @classmethod
    def or_default(cls, value, check):
        return check(value) if isinstance(value, int) else 1


@pytest.mark.parametrize(
    ("kind", "stored", "dropped"),
    [
        (Plan, {"seats": 1}, {".seats"}),
        (Plan, {"seats": None, "quantity": 2}, {".seats"}),
        (Priced, {"quantity": 2, "Total": 20}, set()),
        (Priced, {"quantity": 2, "Total": 15}, {".Total"}),
        (Moved, {"tariff": {"quantity": 2, "Total": 20}, "token": "t"}, set()),
        (Moved, {"tariff": {"seats": 2}, "address": {"city": "Ulm", "zip": 1}}, {".tariff.seats", ".address.zip"}),
        (list[Cat | Dog], [{"kind": "cat", "lives": 3}] * 20 + [{"kind": "dog", "lives": 1}], {".lives"}),
        (list[Annotated[Cat | Dog, Field(discriminator="kind")]], [{"kind": "cat", "lives": 3}] * 20, set()),
        (Annotated[list[Plan], Field(min_length=10)], [{"quantity": 2}] * 9 + [{"seats": 2}], {".seats"}),
        (dict[int, Plan], {str(n): {"quantity" if n else "seats": 2} for n in range(200)}, {".0.seats"}),
        (Forgiving, {"seats": "three", "tags": [1, "x"]}, {".seats", ".tags"}),
        (set[int], [3, 1, 2], set()),
    ],
)
def test_dropped_fields_are_named(kind, stored, dropped):
    assert dropped_fields(shape_of(kind).build, stored) == dropped


def test_a_long_list_is_checked_item_by_item():
    sizes = []

    def build(value):
        sizes.append(len(value))
        return shape_of(list[Moved]).build(value)

    assert dropped_fields(build, [{"tariff": {"quantity": 2}}] * 100) == set()
    assert sum(sizes) < 20 * 100


def losses(function, *records, input=None) -> dict[str, str]:
    start = {"what": "start", "workflow": "flow", "version": 1, "typed": True, "input": input or {}}
    found = replay(Workflow.make("flow", 1, function), [start, *records], id="r", find_losses=True).losses
    return dict(found)


def signal(name, payload):
    return {"what": "signal", "name": name, "payload": payload}


class Names(StrEnum):
    CHANGE = "change"


async def next_plan(run: Run):
    return await run.signal(name=Names.CHANGE, as_type=list[Plan])


class Subscription:
    async def renew(self):
        return await current_run().signal("change", as_type=Plan)


async def by_helper(run: Run):
    await run.signal("go")
    await next_plan(run)


async def by_method(run: Run):
    await run.signal("go")
    await Subscription().renew()


subscription = Subscription()


async def by_method_of_a_global(run: Run):
    await run.signal("go")
    await subscription.renew()


async def by_computed_name(run: Run):
    number = await run.signal("go")
    await run.signal(f"change-{number}", as_type=Plan)


async def by_computed_type(run: Run):
    kind = Plan
    while True:
        await run.signal("go")
        await run.signal("change", as_type=kind)


async def untyped(run: Run):
    await run.signal("go")
    await run.signal("change")


async def forward(mesh):
    handle = mesh.run("other")
    await handle.signal("change", {})
    await mesh.run("other").signal("change", {})


async def renamed(run: Run):
    await run.signal("go")
    await run.signal("plan-changed", as_type=Plan)
    await run.step(forward, sys.modules["app"].mesh)


async def continuing(run: Run):
    if run.headers:
        await run.signal("change", as_type=Plan)
    run.continue_as_new()


SEATS, GO = signal("change", {"seats": 3}), signal("go", None)


@pytest.mark.parametrize(
    ("function", "records", "found"),
    [
        (by_helper, [signal("change", [{"seats": 3}])], {"change.seats": "drop"}),
        (by_helper, [SEATS], {"change": "would be skipped"}),
        (by_method, [SEATS], {"change.seats": "drop"}),
        (by_method_of_a_global, [SEATS], {"change.seats": "drop"}),
        (by_method_of_a_global, [signal("change", {"quantity": 3})], {}),
        (by_computed_name, [signal("change-1", {"seats": 3})], {"change-1.seats": "drop"}),
        (by_computed_type, [SEATS], {"change": "cannot be checked"}),
        (by_computed_type, [GO, signal("change", {}), SEATS], {"change.seats": "drop"}),
        (untyped, [SEATS], {}),
        (renamed, [SEATS], {"change": "cannot be checked"}),
        (renamed, [signal("change", None)], {}),
        (renamed, [signal("update add", {"id": "u", "given": {"n": 1}})], {"add": "cannot be checked"}),
        (continuing, [SEATS], {"change.seats": "drop"}),
    ],
)
def test_an_unread_signal_is_checked_against_the_lines_that_may_read_it(function, records, found):
    actual = losses(function, *records)
    assert actual.keys() == found.keys()
    assert all(found[name] in actual[name] for name in found), actual


@dataclass
class OldOrder:
    id: str = field(default_factory=lambda: uuid4().hex)


@dataclass
class NewOrder:
    number: str = field(default_factory=lambda: uuid4().hex)


class ModelOrder(BaseModel):
    number: str = Field(default_factory=lambda: uuid4().hex)


async def test_a_renamed_field_whose_value_was_generated_is_a_loss(mesh):
    run = await mesh.start("flow", given={})
    await run_until_idle(mesh, release(OldOrder, "input", []))
    stored = await read_run(mesh.journal, run.id)
    for kind, found in {OldOrder: [], NewOrder: ["flow input.given.id"], ModelOrder: ["flow input.given.id"]}.items():
        assert [*ReleaseCheck(release(kind, "input", []).workflows).verdict(stored).mismatches] == found
