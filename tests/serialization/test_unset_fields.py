"""In a typed call, a model arrives with the fields that its sender set."""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from itertools import permutations
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar, Unpack
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    PrivateAttr,
    RootModel,
    create_model,
    field_validator,
)

from streammesh import Agent, Debounce, Retry, Run, TaskContext, Unique, remote_capability, sync
from streammesh.declarations.signature import Arguments
from streammesh.errors import InvalidPayload, MeshError, PayloadConflict, TaskDead
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import fields_of
from streammesh.serialization.unset_fields import restore_unset, unset_of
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
    owner: Patch = Patch()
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


class Tree(BaseModel):
    children: list["Tree"] = []
    leaf: "Leaf | None" = None


class Leaf(BaseModel):
    size: int = 0
    root: Path = Field("/tmp", validate_default=True)


class Row(TypedDict):
    patch: Patch


def arrival(annotation, value, received_as=None):
    """Return the payload of a typed call, and the value that its handler gets."""

    def update(value): ...

    update.__annotations__["value"] = annotation
    (declaration,) = remote_capability("update")(update).__streammesh__
    payload = declaration.payload((value,), {})
    update.__annotations__["value"] = received_as or annotation
    takes, body = Arguments.of("update", update), codec.encode(codec.fields_of(payload), limit=codec.MAX_VALUE_BYTES)
    assert body == codec.encode({"value": value}, limit=codec.MAX_VALUE_BYTES)
    return payload, takes.bind(json.loads(body), "payload", "update", unset_of(payload))["value"]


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
        (Annotated[list[Patch], AfterValidator(list)], [ADA, NO_EMAIL]),
        (dict[str, Patch], {"": ADA, "name": NO_EMAIL}),
        (Tree, Tree(children=[Tree(leaf=Leaf(size=1)), Tree(leaf=Leaf())])),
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


def test_an_untagged_union_keeps_its_member_and_its_unset_fields():
    email, phone = create_model("Email", email=(str, "")), create_model("Phone", phone=(str, ""), note=(str, ""))
    arrived = arrival(email | phone, phone(note="work"))[1]
    assert (type(arrived), arrived.model_fields_set) == (phone, {"note"})


@pytest.mark.filterwarnings("ignore:Pydantic serializer")
def test_the_defaults_of_the_sender_arrive_even_if_the_class_has_changed():
    sent = create_model("Job", region=(str, "eu"), size=(int, 1), out=(Path, "/tmp/out"), gone=(int, 0))
    received = create_model("Job", region=(str, "us"), size=(int, ...), out=(Path, "/tmp/out"), added=(int, 2))
    arrived = arrival(sent, sent(), received)[1]
    assert (dict(arrived), arrived.model_fields_set) == (
        {"region": "eu", "size": 1, "out": Path("/tmp/out"), "added": 2},
        set(),
    )


def test_a_validator_that_reorders_a_list_cannot_unset_a_field_that_was_set():
    arrived = arrival(Annotated[list[Patch], AfterValidator(lambda items: items[::-1])], [NO_EMAIL, ADA])[1]
    assert arrived[0].model_dump(exclude_unset=True)["name"] == "Ada"


class Line(BaseModel):
    id: int
    quantity: int | None = None
    note: str | None = None


def by_id(lines):
    return sorted(lines, key=lambda line: line.id)


@dataclass
class Unsorted:
    lines: list[Line]


@dataclass
class SortedAfterInit(Unsorted):
    def __post_init__(self):
        self.lines = by_id(self.lines)


@dataclass
class SortedByAnnotation:
    lines: Annotated[list[Line], AfterValidator(by_id)]


class SortedModel(BaseModel):
    lines: Annotated[list[Line], AfterValidator(by_id)]
    added: int = 0


@pytest.mark.parametrize("receiver", [SortedAfterInit, SortedByAnnotation, SortedModel])
def test_a_receiver_that_sorts_never_unsets_a_field_that_was_set(receiver):
    edits = [{"id": 1, "note": None}, {"id": 2, "quantity": 5}, {"id": 3, "note": "gift"}]
    for order in permutations(edits):
        lines = arrival(Unsorted, Unsorted([Line(**edit) for edit in order]), receiver)[1].lines
        dumps = [line.model_dump(exclude_unset=True) for line in lines]
        assert all(edit.items() <= dump.items() for edit, dump in zip(edits, dumps, strict=True))
        assert dumps == edits or [*order] != edits


def test_a_field_that_only_the_receivers_validator_fills_is_set():
    def with_note(line):
        line.note = "checked"
        return line

    arrived = arrival(Line, Line(id=1), Annotated[Line, AfterValidator(with_note)])[1]
    assert arrived.model_dump(exclude_unset=True) == {"id": 1, "note": "checked"}


def test_a_changed_default_among_like_models_stays_set():
    patches = [Patch(name="Ada") for _ in range(3)]
    assert unset_of(arrival(list[Patch], patches)[0]) == '{"value":[3,{"":["email","plan","tags"]}]}'
    patches[1].tags.append("new")
    assert ["tags" in patch.model_fields_set for patch in arrival(list[Patch], patches)[1]] == [False, True, False]


def test_like_models_share_their_names():
    payload = arrival(list[Patch], [ADA] * 1000 + [Patch(name="", eMail="", plan="free", tags=[])])[0]
    assert unset_of(payload) == '{"value":[1000,{"":["email","plan","tags"]},1,null]}'


def test_too_many_names_leave_all_fields_set(caplog):
    arrived = arrival(list[Patch], [ADA, NO_EMAIL] * 20_000)[1]
    assert len(arrived[0].model_fields_set) == 4
    assert "arrive with all their fields set" in caplog.text


@pytest.mark.parametrize(
    "node",
    [
        "",
        "1",
        "[1]",
        '["1",{}]',
        "[2,{},-1,{}]",
        '[1,{"":7}]',
        '[1,{"":[[]]}]',
        '[2,{"":["name"]}]',
        "[" * 5000,
        '"\udc80"',
    ],
)
def test_malformed_names_are_ignored(node):
    restore_unset({"value": [patch := Patch(name="Ada")]}, f'{{"value":{node}}}', {}, validated=True)
    assert patch.model_fields_set == {"name"}


def models_in(value):
    if isinstance(value, BaseModel):
        yield value
    if isinstance(value, BaseModel) or is_dataclass(value):
        value = [getattr(value, name) for name in fields_of(type(value))]
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ():
        yield from models_in(item)


@pytest.mark.costly
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("batch", seeds(1, with_slow=10))
def test_generated_values_keep_their_contents_and_their_unset_fields(batch):
    shortened = 0
    for seed in range(batch * 300, (batch + 1) * 300):
        try:
            annotation, make = TypedValues(seed).kind()
            value = make()
            whole = arrival(annotation, json.loads(codec.encode(value)))[1]
            payload, arrived = arrival(annotation, value)
        except (MeshError, TypeError, RuntimeError):
            continue
        assert described(arrived, False) == described(whole, False), seed
        if unset_of(payload) and described(arrived, False) == described(value, False):
            shortened += 1
            for sent, received in zip(models_in(value), models_in(arrived), strict=True):
                for name, field in fields_of(type(sent)).items():
                    is_constant = name not in ("serial", "kind", "root") and not field.exclude
                    # A default that is written under an alias which the model does not read arrives unset.
                    is_read = field.serialization_alias in (None, field.validation_alias)
                    if is_constant and is_read and getattr(sent, name) == field.get_default(call_default_factory=True):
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
    assert [via for via in seen if seen[via] != {"name": "Ada"}] == []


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
async def test_a_repeated_id_compares_only_the_values(mesh, name):
    _, update, edit, _ = profiles()
    fields = {"patch": Patch(name=name), "via": ""}
    await mesh.enqueue(update.with_options(id="task"), **fields)
    await mesh.start(edit.with_options(id="run"), **fields)
    assert not (await mesh.enqueue("update", fields, id="task")).created
    assert not (await mesh.start("edit", fields, id="run")).created
    with pytest.raises(PayloadConflict):
        await mesh.enqueue(update.with_options(id="task"), Patch(name=f"{name}!"), "")


FULL = Patch(name="Bo", eMail="bo@example.org", plan="paid", tags=["new"])


@pytest.mark.sharded
@pytest.mark.parametrize("options", [{}, {"headers": {"tenant": "a"}}, {"delay": 0.01}], ids=str)
async def test_each_task_of_a_bulk_call_has_its_own_names(mesh, options):
    agent, update, _, seen = profiles()
    patches = [FULL, ADA, NO_EMAIL, FULL, Patch()] * 4
    payloads = [{"patch": patch, "via": str(n)} for n, patch in enumerate(patches)]
    with pytest.raises(InvalidPayload):
        await mesh.enqueue_many(update, [{"invalid": 1}, *payloads], **options)
    async with working(mesh, agent):
        await eventually(lambda: len(seen) == len(patches))
    assert seen == {str(n): patch.model_dump(exclude_unset=True) for n, patch in enumerate(patches)}


@pytest.mark.sharded
@pytest.mark.parametrize("limited", [False, True])
async def test_the_names_outlive_retries_and_the_record_and_are_no_header(mesh, limited):
    agent, seen = Agent("profiles"), []

    @agent.capability("failed")
    async def failed(patch: Patch) -> None:
        seen.append(patch.model_fields_set)

    @agent.capability("update", retries=0, on_failure=failed, fair=limited)
    def update(ctx: TaskContext, patch: Patch) -> None:
        seen.append(patch.model_fields_set | {*ctx.headers})
        if len(seen) == 1:
            raise Retry(after=0.01)
        if len(seen) == 2:
            raise OSError

    task = await mesh.enqueue(update, ADA)
    async with working(mesh, agent):
        with pytest.raises(TaskDead):
            await task.result(30)
        await eventually(lambda: len(seen) == 3)
        letter = await mesh.dead.letter(task.id)
        await mesh.store.command("DEL", mesh.keys.task(task.id))
        await mesh.dead.replay(letter)
        await task.result(30)
    assert seen == [{"name"}] * 4


isolated = Agent("isolated")


@isolated.capability("in_process", isolation="process")
def in_process(patch: Patch) -> list[str]:
    return [*patch.model_fields_set]


@isolated.batch("batch_in_process", size=2, isolation="process")
def batch_in_process(patches: list[Patch]) -> list[list[str]]:
    return [[*patch.model_fields_set] for patch in patches]


@pytest.mark.costly
@pytest.mark.full
async def test_a_worker_process_gets_the_names(mesh):
    async with working(mesh, isolated):
        for callee in (in_process, batch_in_process):
            assert await asyncio.gather(mesh.call(callee, ADA), mesh.call(callee, NO_EMAIL)) == [["name"], ["email"]]


@pytest.mark.parametrize("last", [FULL, NO_EMAIL], ids=["full", "partial"])
async def test_a_replaced_payload_replaces_the_names(mesh, last):
    agent, update, edit, seen = profiles()
    for patch in (ADA, last):
        await mesh.enqueue(update.with_options(debounce=Debounce(1, key="a")), patch, "debounce")
        await mesh.enqueue(update.with_options(unique=Unique("a", then="replace")), patch, "unique")
        await mesh.start(edit.with_options(id="run", on_conflict="replace"), patch, "run")
        schedule = await mesh.schedule("daily", every=86_400, task=update, input={"patch": patch, "via": "schedule"})
    await schedule.run_now()
    first = await mesh.start(edit, ADA, "first")
    await run_until_idle(mesh, agent)
    fork = await first.fork("update.0", input={"patch": last, "via": "fork"})
    await mesh.run(first.id).fork("update.0", input={"patch": FULL, "via": "untyped fork"})
    await run_until_idle(mesh, agent)
    del seen["first"], seen["fork"]
    await fork.fork("update.0")
    await run_until_idle(mesh, agent)
    assert seen.pop("untyped fork") == FULL.model_dump()
    assert seen == dict.fromkeys(["debounce", "unique", "run", "schedule", "fork"], last.model_dump(exclude_unset=True))


async def test_collected_calls_arrive_with_all_fields_set(mesh):
    agent, seen = Agent("profiles"), []

    @agent.capability("update")
    async def update(patches: list[Patch]) -> None:
        seen.extend(len(patch.model_fields_set) for patch in patches)

    for patches in ([ADA], [NO_EMAIL]):
        await mesh.enqueue(update.with_options(debounce=Debounce(1, collect=True)), patches)
    await run_until_idle(mesh, agent)
    assert seen == [4, 4]


async def test_the_next_run_gets_the_names_of_the_last_start(mesh):
    agent, seen = Agent("profiles"), []

    @agent.workflow("edit")
    async def edit(run: Run, patch: Patch) -> None:
        await run.signal("go")
        with suppress(TimeoutError):
            await run.signal("go", timeout=0.01)
        await run.signal("end")
        seen.append(patch.model_fields_set)

    for patch in (Patch(name=None), NO_EMAIL):
        await mesh.start(edit.with_options(id="run", on_conflict="again", signals=[("go", 1)]), patch)
        await run_until_idle(mesh, agent)
    for _ in range(2):
        await mesh.run("run").signal("end")
        await run_until_idle(mesh, agent)
    assert seen == [{"name"}, {"email"}]
