"""Published schemas agree with serialization, and a caller learns why its input is invalid."""

import json
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from functools import reduce
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, Self, TypedDict, TypeVar, Unpack
from uuid import UUID

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from jsonschema import Draft202012Validator, FormatChecker
from typing_extensions import TypeAliasType

from streammesh import Agent
from streammesh.declarations.input_schema import input_schema, output_schema
from streammesh.declarations.signature import Arguments
from streammesh.gateway.problems import InvalidInput
from streammesh.gateway.validation import validate
from streammesh.registry import interfaces
from streammesh.serialization import codec
from streammesh.serialization.accepted_schema import AcceptedWriter
from streammesh.serialization.interface_schema import SchemaWriter
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import ValueMismatch
from tests.gateway import validating_agent

T = TypeVar("T")
Color, Level, Access = Enum("Color", {"RED": "red"}), IntEnum("Level", "LOW HIGH"), Flag("Access", "READ WRITE")
Sku = type("Sku", (str,), {})


@dataclass
class Box(Generic[T]):
    item: T
    note: str = None
    scale: InitVar[int] = 1
    count: int = field(init=False, default=0)


class Entry(TypedDict, Generic[T]):
    item: T
    note: NotRequired[str]


class Pair(NamedTuple, Generic[T]):
    item: T
    rank: int = 0


@dataclass
class Tree(Generic[T]):
    item: T
    children: list[Self]


@dataclass
class Sum:
    left: "Sum | Product | int"
    kind: Literal["sum"]


@dataclass
class Product:
    left: "Sum | Product | int"
    kind: Literal["product"]


class Row(pydantic.BaseModel):
    created: datetime = pydantic.Field(alias="createdAt")
    took: timedelta
    price: Decimal


class Serialized(pydantic.BaseModel):
    typed: Annotated[int, pydantic.PlainSerializer(str, return_type=str)]
    untyped: Annotated[int, pydantic.PlainSerializer(lambda number: f"{number}")]


class Awkward(pydantic.BaseModel, extra="forbid"):
    """Survives a round trip only by field name, and without its computed field."""

    size: int = pydantic.Field(serialization_alias="Size")
    raw: pydantic.Json[list[int]]

    @pydantic.computed_field
    def double(self) -> int:
        return self.size * 2


INTEGERS, TEXTS, ZONES = st.integers(-(2**63), 2**63 - 1), st.text(max_size=4), st.sampled_from([None, UTC])
FLOATS, DECIMALS = st.floats(allow_nan=False, allow_infinity=False), st.decimals(-99, 99, places=2)
MOMENTS = st.datetimes(timezones=ZONES).map(lambda moment: moment.replace(fold=0))
JSON = st.sampled_from([None, True, 0, 1, 7, 1.5, "", "x", "7", "red", "2030-01-02", [], [1], ["x", 1], {}, {"x": 1}])
#: Each case is an annotation and a strategy for its values.
KEYS = [
    (str, TEXTS),
    (int, INTEGERS),
    (UUID, st.uuids()),
    (date, st.dates()),
    (datetime, MOMENTS),
    (time, MOMENTS.map(datetime.timetz)),
    (Path, TEXTS.map(Path)),
    (Color, st.sampled_from(Color)),
    (Level, st.sampled_from(Level)),
    (Literal["a", "b"], st.sampled_from("ab")),
    (NewType("Number", int), INTEGERS),
]
SCALARS = [
    *KEYS,
    (float, FLOATS | INTEGERS),
    (bool, st.booleans()),
    (type(None), st.none()),
    (Decimal, DECIMALS),
    (timedelta, st.timedeltas()),
    (Access, st.integers(0, 3).map(Access)),
    (Sku, TEXTS.map(Sku)),
]
PLAIN = [
    *SCALARS,
    *((set[kind], st.sets(values, max_size=2)) for kind, values in SCALARS[:3]),
    *((dict[kind, int], st.dictionaries(keys, INTEGERS, max_size=2)) for kind, keys in KEYS),
    (frozenset[date], st.frozensets(st.dates(), max_size=2)),
    (Any, JSON),
    (dict, st.dictionaries(TEXTS, JSON, max_size=2)),
    (list, st.lists(JSON, max_size=2)),
    (Sum, st.just(Sum(Product(Sum(1, "sum"), "product"), "sum"))),
]
MODELS = [
    (Row, st.builds(Row, createdAt=MOMENTS, took=st.timedeltas(timedelta(0), timedelta(9)), price=DECIMALS)),
    (Awkward, st.builds(Awkward, size=st.integers(0, 9), raw=st.just("[1]"))),
    (Annotated[int, pydantic.Field(gt=0)], st.integers(1, 9)),
]
RESULTS = [
    (Serialized, st.builds(Serialized, typed=INTEGERS, untyped=INTEGERS)),
    (Annotated[timedelta, pydantic.Field(description="How long")], st.timedeltas()),
    (Box[int], st.builds(make_dataclass("Crate", [("more", int, 0)], bases=(Box,)), INTEGERS)),
]


def containers(first, second):
    (kind, values), (other, others) = first, second
    lists, dicts = st.lists(values, max_size=2), st.dictionaries(TEXTS, values, max_size=2)
    return [
        *((array[kind], lists) for array in (list, Sequence, Iterable)),
        (tuple[kind, ...], lists.map(tuple)),
        (tuple[kind, other], st.tuples(values, others)),
        (Mapping[str, kind], dicts),
        (OrderedDict[str, kind], dicts.map(OrderedDict)),
        (kind | list[other] | None, values | st.lists(others, max_size=1) | st.none()),
        (Annotated[kind, "note"], values),
        (TypeAliasType("Alias", list[kind]), lists),
        (Box[kind], values.map(Box)),
        (Pair[kind], values.map(Pair)),
        (Entry[kind], st.fixed_dictionaries({"item": values}, optional={"note": TEXTS})),
        (Tree[kind], values.map(lambda value: Tree(value, [Tree(value, [])]))),
    ]


def nested(data, case, others):
    for _ in range(data.draw(st.integers(0, 3))):
        choices = containers(case, others[data.draw(st.integers(0, len(others) - 1))])
        case = choices[data.draw(st.integers(0, len(choices) - 1))]
    return case[0], codec.decode(codec.encode(data.draw(case[1])))


def altered(data, value, replacements=JSON):
    """Replace, remove or add one part of a JSON value."""
    if not value or not isinstance(value, dict | list) or not (action := data.draw(st.integers(0, 5))):
        return data.draw(replacements)
    items = dict(value if isinstance(value, dict) else enumerate(value))
    key = data.draw(st.sampled_from(list(items)))
    if action == 1:
        del items[key]
    elif action == 2:
        items["extra"] = items[key]
    else:
        items[key] = altered(data, items[key], replacements)
    return items if isinstance(value, dict) else list(items.values())


def schema_for(annotation, kind=SchemaWriter, **options):
    writer = kind(**options)
    return writer.document(writer.write(annotation))


def accepts(check, *arguments):
    try:
        check(*arguments)
    except (InvalidInput, ValueMismatch):
        return False
    return True


# As in the TypeScript clients, a time needs a UTC offset.
FORMATS = FormatChecker(["date", "uuid"])
for name in ("date-time", "time"):
    FORMATS.checks(name)(lambda value: not isinstance(value, str) or value.endswith(("Z", "+00:00")))
generated = settings(max_examples=10, deadline=None, suppress_health_check=list(HealthCheck))


@pytest.mark.parametrize("case", PLAIN + MODELS + RESULTS)
@generated
@given(data=st.data())
def test_every_encoded_result_matches_its_output_schema(case, data):
    annotation, value = nested(data, case, PLAIN + MODELS + RESULTS)
    schema = schema_for(annotation, output=True)
    assert schema or case[0] is Any
    Draft202012Validator(schema, format_checker=FORMATS).validate(value)


@pytest.mark.parametrize("case", PLAIN + MODELS)
@generated
@given(data=st.data())
def test_input_schemas_accept_the_canonical_values_that_the_agent_accepts_and_no_others(case, data):
    annotation, value = nested(data, case, PLAIN)
    schema, enforced, shape = schema_for(annotation), schema_for(annotation, AcceptedWriter), shape_of(annotation)
    validate(value, schema, "input")
    # Published schemas omit coercions. test_accepted_input.py covers them.
    for other in [altered(data, value) for _ in range(4 if case in PLAIN else 0)]:
        valid = not shape or accepts(shape.build, other)
        assert accepts(validate, other, schema, "input") == valid, annotation
        assert accepts(validate, other, enforced, "input") == valid, annotation


def published(function):
    schema = input_schema(function, Arguments.of("test", function))
    Draft202012Validator.check_schema(schema)
    return schema


def test_equally_named_models_in_two_parameters_keep_their_own_fields():
    first, second = (
        pydantic.create_model("Order", line=pydantic.create_model("Line", value=kind)) for kind in (int, str)
    )

    def merge(a: first, b: second): ...

    number, text = {"line": {"value": 1}}, {"line": {"value": "x"}}
    assert accepts(validate, {"a": number, "b": text}, published(merge), "input")
    assert not accepts(validate, {"a": text, "b": text}, published(merge), "input")


def test_schema_covers_extra_keyword_arguments_and_implicitly_optional_unions():
    def tag(id: int | str = None, **counts: int): ...  # noqa: RUF013

    def store(**entry: Unpack[Entry[int]]): ...

    for function, good, bad in [(tag, {"id": None, "x": 1}, {"x": "1"}), (store, {"item": 1}, {"note": ""})]:
        assert [accepts(validate, value, published(function), "input") for value in (good, bad)] == [True, False]


def test_string_default_of_a_referenced_type_is_not_published():
    def connect(key: pydantic.JsonValue = "hush") -> Pair[Tree[int]]: ...

    assert "hush" not in json.dumps(published(connect))
    Draft202012Validator.check_schema(output_schema(connect))


def test_deep_recursive_union_is_validated_without_exponential_work_and_the_error_names_the_field():
    def tree(leaf):
        return reduce(lambda left, _: {"left": left, "kind": "product"}, range(40), leaf)

    validate(tree(1), schema_for(Product), "input")
    with pytest.raises(InvalidInput, match=r"\$(\.left){39}.*'x' is not of type 'integer'"):
        validate(tree("x"), schema_for(Product | None), "input")


async def test_agent_warns_about_a_schema_that_is_too_large_to_publish(gateways, monkeypatch, caplog):
    monkeypatch.setattr(interfaces, "MAX_SCHEMA_BYTES", 100)
    await gateways.agent()
    assert "the input schema of add is over 100 bytes" in caplog.text


@pytest.mark.parametrize("name", ["store", "store-many"])
async def test_wrong_field_of_a_typed_dict_starts_no_call(gateways, name):
    agent = Agent("shop")

    @agent.capability("store")
    async def store(entry: Entry[int] | None) -> None: ...

    @dataclass
    class Request:
        entry: Entry[int]

    @agent.batch("store-many")
    async def store_many(requests: list[Request]) -> None: ...

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(expose=["*"]))
    reply = await http.post(f"/v1/start/{name}", json={"entry": {"item": "x"}})
    assert reply.status_code == 422
    assert reply.json()["detail"] == "invalid input at $.entry.item: 'x' is not of type 'integer'"
    assert (await http.get("/v1/calls")).json()["calls"] == []


@pytest.mark.full
async def test_caller_sees_why_a_validator_rejected_its_input_but_no_other_exception_text(gateways):
    await gateways.agent(validating_agent.agent)
    http = gateways.client(await gateways.serve(expose=["*"]))
    errors = {}

    async def error_of(name, mailbox):
        call = (await http.post(f"/v1/start/{name}?wait=50", json={"form": {"mailbox": mailbox}})).json()
        errors[call["id"]] = call["error"]
        return call["error"]

    for name in ("coroutine", "thread", "process", "batch", "workflow", "union"):
        explained = await error_of(name, "ada")
        assert explained.startswith("invalid input at $.form"), name
        assert "mailbox: Value error, it needs an at sign" in explained
        assert await error_of(name, "crash") == "invalid input at $.form: the value could not be validated"
    # The input of a step is the workflow's own data.
    assert await error_of("forward", "ada") == "failed"
    assert {call["id"]: call["error"] for call in (await http.get("/v1/calls")).json()["calls"]} == errors


async def test_caller_sees_the_field_but_not_the_text_of_a_constructors_value_error(gateways):
    agent = Agent("accounts")

    @dataclass
    class Account:
        id: str

        def __post_init__(self):
            int("password in /srv/app")

    @agent.capability("open")
    async def open_account(plain: Account | None = None, union: Account | int = 0) -> None: ...

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(expose=["*"]))
    for name in ("plain", "union"):
        call = (await http.post("/v1/start/open?wait=50", json={name: {"id": "1"}})).json()
        assert call["error"] == f"invalid input at $.{name}: the value could not be validated"
