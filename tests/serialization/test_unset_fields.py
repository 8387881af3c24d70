"""In a typed call, a model arrives with the fields that its sender set."""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar, Unpack
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, PrivateAttr, RootModel, field_validator, model_serializer, model_validator

from streammesh import Agent, Debounce, Run, remote_capability, sync
from streammesh.errors import MeshError, PayloadConflict
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import fields_of
from streammesh.serialization.unset_fields import PartialPayload, digest_of, sent_json
from streammesh.testing import run_until_idle, working
from tests.releases.typed_values import TypedValues, described
from tests.support.eventually import eventually
from tests.support.seeds import seeds

T = TypeVar("T")


class Patch(BaseModel):
    name: str | None = None
    email: str | None = Field(None, alias="eMail")
    plan: Literal["free", "paid"] = "free"
    tags: list[str] = Field(default_factory=list)


class Account(BaseModel):
    owner: Patch = Field(default_factory=Patch)
    others: dict[int, list[Patch | None]] = {}
    anything: Any = None


class Card(BaseModel):
    kind: Literal["card"] = "card"
    note: str = ""


class Bank(BaseModel):
    kind: Literal["bank"] = "bank"
    note: str = ""


class Checked(BaseModel):
    name: str = Field("", serialization_alias="Name")
    email: str = Field("", serialization_alias="Email")
    _token: UUID = PrivateAttr(default_factory=uuid4)

    @field_validator("name")
    @classmethod
    def stripped(cls, name):
        return name.strip()


class Page(BaseModel, Generic[T]):
    items: list[T]
    last: bool = True


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Command:
    patch: Patch
    note: Any = None


class Pair(NamedTuple):
    number: int
    patch: Patch


class Row(TypedDict):
    patch: Patch


def arrival(annotation, value):
    """Return the payload of a typed call, and the value that its handler gets."""

    def update(value): ...

    update.__annotations__["value"] = annotation
    (declaration,) = remote_capability("update")(update).__streammesh__
    payload = declaration.payload((value,), {})
    return payload, declaration.takes.bind(json.loads(sent_json(payload)), "payload", "update")["value"]


ADA, NO_EMAIL = Patch(name="Ada"), Patch(eMail=None)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Patch, Patch()),
        (Patch | None, NO_EMAIL),
        (Patch, Patch(plan="free", tags=[])),
        (list[Patch | int], [ADA, 1, NO_EMAIL]),
        (dict[UUID, tuple[Patch, ...]], {uuid4(): (ADA, NO_EMAIL), uuid4(): ()}),
        (Account, Account()),
        (Account, Account(owner=ADA, others={1: [None, NO_EMAIL], 2: [ADA]})),
        (list[Checked], [Checked(name="Ada"), Checked(email="a")]),
        (Page[Patch], Page[Patch](items=[ADA])),
        (RootModel[list[Patch]], RootModel[list[Patch]]([ADA])),
        (Box[Patch], Box(ADA)),
        (list[Command], [Command(ADA), Command(NO_EMAIL, {"name": None})]),
        (Pair, Pair(1, ADA)),
        (Row, {"patch": ADA}),
        (Annotated[list[Patch], Field(min_length=1)], [ADA]),
    ],
)
def test_a_model_arrives_with_the_fields_that_were_set(annotation, value, caplog):
    assert described(arrival(annotation, value)[1]) == described(value)
    assert not caplog.messages


def test_generated_defaults_changed_defaults_and_tags_still_travel():
    class Order(BaseModel):
        id: UUID = Field(default_factory=uuid4)
        lines: list[int] = []
        payment: Card | Bank = Card()
        note: str = ""

    order = Order(payment=Bank())
    order.lines.append(1)
    arrived = arrival(Order, order)[1]
    assert arrived == order
    assert arrived.model_dump(exclude_unset=True) == {"id": order.id, "lines": [1], "payment": {"kind": "bank"}}


def test_a_model_that_arrives_as_a_dict_has_all_its_keys():
    whole = ADA.model_dump(by_alias=True)
    assert arrival(dict, ADA)[1] == arrival(Any, ADA)[1] == whole
    assert arrival(Box[Any], Box(ADA))[1] == Box(whole)
    assert arrival(tuple[Patch, Any], (ADA, ADA))[1] == (ADA, whole)
    assert arrival(Page, Page(items=[ADA]))[1].items == [whole]
    assert described(arrival(Command, Command(ADA, ADA))[1]) == described(Command(ADA, whole))
    assert described(arrival(Account, Account(anything=ADA))[1]) == described(Account(anything=whole))


def test_all_fields_travel_if_the_value_would_change_without_them(caplog):
    class Email(BaseModel):
        email: str = ""

    class Phone(BaseModel):
        phone: str = ""

    class Flat(BaseModel):
        count: int = 0

        @model_serializer
        def as_number(self):
            return self.count

        @model_validator(mode="before")
        @classmethod
        def from_number(cls, given):
            return given if isinstance(given, dict) else {"count": given}

    def contact(by: Email | Phone): ...

    (declaration,) = remote_capability("ambiguous-contact")(contact).__streammesh__
    for _ in range(2):
        assert sent_json(declaration.payload((Phone(),), {})) == b'{"by":{"phone":""}}'
    assert ["ambiguous-contact arrive with all their fields set" in text for text in caplog.messages] == [True]
    assert arrival(Flat, Flat())[1] == Flat()


def models_in(value):
    if isinstance(value, BaseModel):
        yield value
    if isinstance(value, BaseModel) or is_dataclass(value):
        value = [getattr(value, name) for name in fields_of(type(value))]
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ():
        yield from models_in(item)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("batch", seeds(1, with_slow=10))
def test_generated_values_keep_their_contents_and_their_digest(batch):
    shortened = 0
    for seed in range(batch * 300, (batch + 1) * 300):
        try:
            annotation, make = TypedValues(seed).kind()
            value = make()
            whole = arrival(annotation, json.loads(codec.encode(value)))[1]
            payload, arrived = arrival(annotation, value)
        except (MeshError, TypeError, RuntimeError):
            continue
        # Pydantic does not validate a default, so the sender may hold another form of it than the whole JSON gives.
        assert arrived in (value, whole), seed
        assert digest_of(payload) == digest_of(json.loads(codec.encode({"value": value}))), seed
        if type(payload) is PartialPayload and described(arrived, False) == described(value, False):
            shortened += 1
            for sent, received in zip(models_in(value), models_in(arrived), strict=True):
                for name, field in fields_of(type(sent)).items():
                    is_constant = name not in ("serial", "kind", "root") and not field.exclude
                    if is_constant and getattr(sent, name) == field.get_default(call_default_factory=True):
                        assert (name in sent.model_fields_set) == (name in received.model_fields_set), seed
    assert shortened > 20


def profiles():
    """Return an agent with every kind of receiver, and the fields that each call has found set."""
    agent, seen = Agent("profiles"), {}

    @agent.capability("update")
    async def update(patch: Patch, via: str) -> None:
        seen[via] = patch.model_dump(exclude_unset=True)

    @agent.workflow("edit")
    async def edit(run: Run, patch: Patch, via: str) -> None:
        await run.call(update, patch, via)

    return agent, update, edit, seen


@pytest.mark.sharded
@pytest.mark.parametrize("name", ["Ada", pytest.param("x" * codec.MAX_BYTES, id="large")])
async def test_every_call_of_a_client_keeps_fields_unset(mesh, name):
    (agent, update, edit, seen), patch = profiles(), Patch(name=name)

    async def calls():
        yield "call", await mesh.call(update, patch, "call")
        yield "enqueue", await mesh.enqueue(update, patch, "enqueue")
        yield "debounce", await mesh.enqueue(update.with_options(debounce=Debounce(0.01, key="a")), patch, "debounce")
        yield "many", await mesh.enqueue_many(update, [{"patch": patch, "via": "many"}])
        yield "map", [_ async for _ in mesh.map(update, ({"patch": patch, "via": via} for via in ["map"]))]
        yield "start", await mesh.start(edit, patch, "start")
        yield "starts", await mesh.start_many(edit, iter([{"patch": patch, "via": "starts"}]))
        await (run := await mesh.start(edit, Patch(), "starts first")).result(30)
        yield "fork", await run.fork("update.0", input={"patch": patch, "via": "fork"})

    async with working(mesh, agent):
        expected = {via: {"name": name} async for via, _ in calls()} | {"starts first": {}}
        await eventually(lambda: len(seen) == len(expected))
        await run_until_idle(mesh)
    assert seen == expected


async def test_the_sync_client_keeps_fields_unset(mesh):
    agent, update, edit, seen = profiles()

    def calls():
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            client.enqueue(update, ADA, "enqueue").result(30)
            client.call(update, ADA, "call")
            client.enqueue_many(update, [{"patch": ADA, "via": "many"}])[0].result(30)
            list(client.map(update, iter([{"patch": ADA, "via": "map"}])))
            client.start(edit, ADA, "start").result(30)

    async with working(mesh, agent):
        await asyncio.to_thread(calls)
    assert seen == {key: {"name": "Ada"} for key in ["enqueue", "call", "many", "map", "start"]}


async def test_schedules_and_auctions_keep_fields_unset(mesh):
    agent, update, edit, seen = profiles()
    agent.every(days=1, name="declared", input={"patch": ADA, "via": "declared"})(update)

    @agent.workflow("tender")
    async def tender(run: Run) -> None:
        await run.auction(update, patch=ADA, via="auction of a run", window=0.05)

    async with working(mesh, agent):
        for via, target in {"task": update, "workflow": edit}.items():
            await (await mesh.schedule(via, every=86_400, input={"patch": ADA, "via": via}, **{via: target})).run_now()
        await (await mesh.schedule("declared")).run_now()
        await mesh.auction(update, patch=ADA, via="auction", window=0.05)
        await mesh.start(tender)
        await eventually(lambda: len(seen) == 5)
    assert [*seen.values()] == [{"name": "Ada"}] * 5


async def test_every_call_of_a_workflow_keeps_fields_unset(mesh):
    agent, update, edit, seen = profiles()

    @agent.workflow("all")
    async def everything(run: Run, patch: Patch, again: bool = True) -> None:
        if again:
            run.continue_as_new(patch=patch, again=False)
        await run.map(update, [{"patch": patch, "via": "map"}, {"patch": NO_EMAIL, "via": "other fields"}])
        await run.child(edit, patch, "child")
        await run.start_child(edit.with_options(id="named"), patch, "named child")
        with suppress(LookupError):
            async with run.saga() as saga:
                saga.undo(update, patch, "compensation")
                raise LookupError
        run.continue_as_new(edit, patch, "next workflow")

    await mesh.start(everything, ADA)
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert seen.pop("other fields") == {"email": None}
    assert seen == {key: {"name": "Ada"} for key in ["map", "child", "named child", "compensation", "next workflow"]}


async def test_batches_and_keyword_parameters_keep_fields_unset(mesh):
    agent, seen = Agent("profiles"), []

    @agent.batch("patches", size=1)
    async def patches(items: list[Patch]) -> list[None]:
        return [seen.append(item) for item in items]

    @agent.batch("commands", size=1)
    async def commands(items: list[Command]) -> list[None]:
        return [seen.append(item.patch) for item in items]

    @agent.capability("options")
    async def options(**row: Unpack[Row]) -> None:
        seen.append(row["patch"])

    async with working(mesh, agent):
        await mesh.call(patches, ADA)
        await mesh.call(commands, Command(ADA))
        for callee in (commands, options):
            await mesh.call(callee, patch=ADA)
            assert [_ async for _ in mesh.map(callee, [{"patch": ADA}])] == [None]
    assert [patch.model_fields_set for patch in seen] == [{"name"}] * 6


@pytest.mark.parametrize("name", ["Ada", pytest.param("x" * codec.MAX_BYTES, id="large")])
async def test_a_repeated_id_matches_the_whole_form_but_not_another_patch(mesh, name):
    _, update, edit, _ = profiles()
    fields = {"patch": Patch(name=name), "via": ""}
    await mesh.enqueue("update", fields, id="whole")
    await mesh.start("edit", fields, id="run")
    for id, created in [("whole", False), ("partial", True), ("partial", False)]:
        assert (await mesh.enqueue(update.with_options(id=id), **fields)).created == created
        assert not (await mesh.enqueue_many(update, [fields], ids=[id]))[0].created
        with pytest.raises(PayloadConflict):
            await mesh.enqueue(update.with_options(id=id), Patch(name=f"{name}!"), "")
    with pytest.raises(PayloadConflict):
        await mesh.enqueue(update.with_options(id="partial"), Patch(name=name, eMail=None), "")
    assert not (await mesh.start(edit.with_options(id="run"), **fields)).created
