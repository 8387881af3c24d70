"""Generates annotations with values, most of which fit them. Every release since 0.7 can run it."""

import dataclasses
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, Optional, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, RootModel, SecretStr, create_model
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict


class Lane(StrEnum):
    HIGH = "high"
    LOW = "low"


class Rank(IntEnum):
    FIRST = 1


class Colour(Enum):
    RED = "red"
    GREY = 2


class Name(str):
    pass


class Node(BaseModel):
    weight: float | None = None
    children: list["Node"] = []


@dataclasses.dataclass
class Branch:
    weight: float | None = None
    children: list["Branch"] = dataclasses.field(default_factory=list)


class Kind(NamedTuple):
    annotation: Any
    make: Callable[[], Any]


NAN, BERLIN = float("nan"), ZoneInfo("Europe/Berlin")
NOON = datetime.fromisoformat("2030-01-02T12:00:00.000500")
#: The values of each annotation. The first three are common.
SCALARS = {
    int: [0, 7, -3, 2**53, 2**63, 2**64],
    float: [0.5, 0.0, 3, -0.0, 1e16, 1e-7, 2**53 + 1, NAN, float("-inf")],
    str: ["", "ok", "null", 'é😀\n"\\', "nan", "1e999", "[{" * 40, "2030-01-02", Name("ok"), "\ud800"],
    bool: [True, False, True],
    Decimal: [*map(Decimal, ("19.90", "0", "-1.5", "1E+3", "1E-9", "0.12345678901234567890", "NaN"))],
    UUID: [UUID(int=1), UUID(int=2), UUID(int=2**100)],
    date: [date(2030, 1, 2), date.min, date.max, NOON],
    datetime: [
        *(NOON, NOON.replace(tzinfo=UTC), NOON.replace(microsecond=0, tzinfo=BERLIN), NOON.replace(fold=1)),
        NOON.replace(tzinfo=timezone(timedelta(seconds=3661))),
        datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    ],
    time: [time(9), time(9, 0, 1, 5), time(9, tzinfo=UTC), time(9, tzinfo=BERLIN), time(9, fold=1)],
    timedelta: [timedelta(0), timedelta(days=2), timedelta(seconds=-1.5), timedelta(days=200_000, microseconds=1)],
    Path: [Path("a/b"), Path("/"), Path()],
    Lane: [*Lane, Lane.HIGH, "high"],
    Rank: [Rank.FIRST] * 3 + [1],
    Colour: [*Colour, Colour.RED],
    Name: [Name("ok")] * 3 + ["ok"],
    Literal["a", "b"]: ["a", "b", "a", "c"],
    Literal[1, None]: [1, None, 1, True],
    Any: [None, 1, {"a": [None, 0.5]}, (1, 2), {3, 1}, {1: "a"}, [NAN], NOON, Decimal("1.5"), Node(), Branch()],
    Annotated[int, Field(ge=0)]: [0, 1, 2, -1],
    Annotated[str, Field(max_length=2), AfterValidator(str.lower)]: ["a", "ab", "", "A", "abc"],
    Annotated[int, AfterValidator(lambda number: number + 1)]: [0, 1, 2],
    Annotated[float, PlainSerializer(round)]: [1.0, 2.0, 0.5, NAN],
}
#: Annotations that only Pydantic can serialize, or nothing can.
FIELD_SCALARS = {bytes: [b"", b"ok", b"\xff"], SecretStr: [SecretStr("secret")], pydantic.Json[list[int]]: ["[1]"]}
WRONG = [None, "1", 1, 1.0, True, [], {}, (), b"x", NAN, Decimal(1), Lane.HIGH, NOON, Node(weight=1), Branch(1.0)]
CONFIGS = [
    *({"extra": "allow"}, {"extra": "forbid"}, {"frozen": True}, {"strict": True}, {"use_enum_values": True}),
    *({"alias_generator": to_camel}, {"validate_default": True}, {"str_strip_whitespace": True}),
    *({"ser_json_inf_nan": "strings"}, {"ser_json_timedelta": "float"}, {"revalidate_instances": "always"}),
]
FIELDS = ["id", "unit_price", "note", "lines", "due_at"]


class TypedValues(Random):
    """``faults`` is the share of values that are rare, of a wrong class, or changed after their validation."""

    def __init__(self, seed, faults=None):
        super().__init__(seed)
        self.faults = self.choice([0, 0, 0.03, 0.15]) if faults is None else faults
        # Most fast paths are for classes without special features.
        self.features = self.choice([0, 0.1, 0.3])
        self.classes = 0

    def is_faulty(self):
        return self.random() < self.faults

    def is_special(self):
        return self.random() < self.features

    def kind(self, depth=3, in_model=False):
        makers = [self.scalar] * (3 - depth) * 3 + [self.model] * 4 + [self.dataclass] * 3 + [self.array] * 3
        makers += [self.optional, self.optional, self.mapping, self.union, self.tagged, self.other_class]
        annotation, make = (self.choice(makers) if depth else self.scalar)(depth - 1, in_model)
        return Kind(annotation, lambda: self.choice(WRONG) if self.is_faulty() and self.random() < 0.4 else make())

    def scalar(self, depth, in_model):
        scalars = [*(SCALARS | FIELD_SCALARS if in_model else SCALARS).items()]
        annotation, values = self.choice(scalars if self.is_special() else scalars[: self.choice([4, 8, 18])])
        return Kind(annotation, lambda: self.choice(values if self.is_faulty() or self.is_faulty() else values[:3]))

    def optional(self, depth, in_model):
        annotation, make = self.kind(depth, in_model)
        return Kind(Optional[annotation], lambda: None if self.random() < 0.4 else make())  # noqa: UP045

    def union(self, depth, in_model):
        return self.one_of([self.kind(depth, in_model) for _ in range(2)])

    def one_of(self, members):
        return Kind(Union[*(member.annotation for member in members)], lambda: self.choice(members).make())

    def tagged(self, depth, in_model):
        maker = self.choice([self.model, self.dataclass])
        annotation, make = self.one_of([maker(depth, in_model, tag) for tag in ("card", "bank")])
        by_tag = maker == self.model and self.random() < 0.5
        return Kind(Annotated[annotation, Field(discriminator="kind")] if by_tag else annotation, make)

    def array(self, depth, in_model):
        item, make = self.kind(depth, in_model)
        if self.is_special():
            item, wrap = self.choice([int, str, UUID, date, Lane]), self.choice([set, frozenset])
            return Kind(wrap[item], lambda: wrap(self.sample(SCALARS[item][:3], 2)))
        annotation, wrap = self.choice([(list[item], list)] * 4 + [(tuple[item, ...], tuple), (Sequence[item], list)])
        # Some checks sample only the first five items.
        return Kind(annotation, lambda: wrap(make() for _ in range(self.choice([0, 1, 2, 2, 7]))))

    def mapping(self, depth, in_model):
        item, make = self.kind(depth, in_model)
        key = self.choice([str, str, str, int, UUID, Lane])
        origin, wrap = self.choice([(dict, dict)] * 3 + [(Mapping, dict), (OrderedDict, OrderedDict)])
        return Kind(origin[key, item], lambda: wrap((name, make()) for name in self.sample(SCALARS[key][:3], 2)))

    def other_class(self, depth, in_model):
        first, second = self.kind(depth, in_model), self.kind(depth, in_model)
        fields = {"first": first.annotation, "second": second.annotation}
        pair, tree = NamedTuple(self.name("Pair"), [*fields.items()]), self.choice([Node, Branch])

        def grown(levels=2):
            return tree(weight=self.choice(SCALARS[float][:3]), children=[grown(levels - 1) for _ in range(levels)])

        if self.random() < 0.2:
            root = RootModel[first.annotation]
            return Kind(root, lambda: self.validated(root, {"root": first.make()}))
        return self.choice(
            [
                Kind(pair, lambda: pair(first.make(), second.make())),
                Kind(tuple[*fields.values()], lambda: (first.make(), second.make())),
                Kind(TypedDict(self.name("Row"), fields), lambda: {"first": first.make(), "second": second.make()}),
                Kind(tree, grown),
            ]
        )

    def name(self, stem):
        self.classes += 1
        return f"{stem}{self.classes}"

    def fields(self, depth, in_model):
        """Return the kind and the default options of each field."""
        found = {}
        for name in self.sample(FIELDS, self.randint(1, 4)):
            kind = self.kind(depth if self.random() < 0.4 else 0, in_model)
            found[name] = self.choice(
                [
                    *[(kind, {})] * 3,
                    (Kind(Optional[kind.annotation], kind.make), {"default": None}),  # noqa: UP045
                    (kind, {"default": kind.make()}),
                    (Kind(list[kind.annotation], lambda make=kind.make: [make()]), {"default_factory": list}),
                ]
            )
        if self.is_special():
            found["serial"] = Kind(UUID, lambda: UUID(int=9)), {"default_factory": lambda: UUID(int=7)}
        return found

    def arguments(self, fields):
        return {name: kind.make() for name, (kind, default) in fields.items() if not default or self.random() < 0.5}

    def dataclass(self, depth, in_model, tag=""):
        fields, namespace = self.fields(depth, in_model), {"__module__": __name__}
        specs = []
        for name, (kind, default) in fields.items():
            options = {"default_factory": lambda value=default["default"]: value} if is_mutable(default) else default
            specs.append((name, kind.annotation, dataclasses.field(**options)))
        specs += [("kind", Literal[tag], tag)] if tag else []
        if self.is_special():
            specs.append(("_total", int, dataclasses.field(init=False, default=0)))
        if self.is_special():
            specs.append(("count", int, 1))
            step = self.choice([0, 0, 1])
            namespace["__post_init__"] = lambda item: object.__setattr__(item, "count", item.count + step)
        options = {"slots": self.random() < 0.3, "frozen": self.random() < 0.3, "kw_only": True}
        if self.is_special():
            namespace |= {"__annotations__": {name: annotation for name, annotation, _ in specs}}
            plain = type(self.name("Checked"), (), namespace | {name: default for name, _, default in specs})
            made = pydantic.dataclasses.dataclass(plain, **options)
        else:
            made = dataclasses.make_dataclass(self.name("Record"), specs, namespace=namespace, **options)
        more = [("more", int, 1)] * self.randrange(2)
        child = dataclasses.make_dataclass(self.name("Child"), more, bases=(made,), frozen=options["frozen"])
        return Kind(made, lambda: self.instance(made, child, fields))

    def model(self, depth, in_model, tag=""):
        fields, validators, specs = self.fields(depth, True), {}, {}
        for name, (kind, default) in fields.items():
            aliases = [{"alias": name.upper()}, {"serialization_alias": name.upper()}, {"validation_alias": f"{name}2"}]
            special = self.choice([*aliases, aliases[0], {"exclude": True}]) if self.is_special() else {}
            specs[name] = kind.annotation, Field(**default, **special)
        specs |= {"kind": (Literal[tag], tag)} if tag else {}
        if self.is_special():
            mode, first = self.choice(["before", "after"]), next(iter(fields))
            validators["check"] = self.choice(
                [
                    pydantic.field_validator(first, mode=mode)(lambda value: value),
                    pydantic.model_validator(mode="after")(lambda model: model),
                    pydantic.field_serializer(first, mode="wrap")(lambda model, value, write: write(value)),
                    pydantic.computed_field(property(lambda model: 1), return_type=int),
                ]
            )
        config = self.choice(CONFIGS) if self.is_special() else {}
        made = create_model(self.name("Model"), __config__=config, __validators__=validators, **specs)
        child = create_model(self.name("Child"), __base__=made, **self.choice([{}, {"more": (int, 1)}]))
        return Kind(made, lambda: self.instance(made, child, fields))

    def instance(self, made, child, fields):
        arguments = self.arguments(fields)
        if self.is_faulty() and self.random() < 0.3:
            return arguments
        if getattr(made, "model_config", {}).get("extra") == "allow":
            arguments["surplus"] = self.choice(SCALARS[Any] if self.is_faulty() else [1, None])
        value = self.validated(child if self.is_faulty() else made, arguments)
        if "serial" in fields and type(value) is not dict:
            # Like a generated ID, the value differs from what its factory returns next.
            object.__setattr__(value, "serial", UUID(int=8))
        name, (kind, _) = self.choice([*fields.items()])
        if type(value) is not dict and self.is_faulty():
            object.__setattr__(value, name, self.choice([kind.make(), self.choice(WRONG)]))
        elif name not in arguments and getattr(value, name, None) == [] and "default_factory" in fields[name][1]:
            getattr(value, name).extend(kind.make() * self.randrange(2))
        return value

    def validated(self, made, arguments):
        if not issubclass(made, BaseModel):
            with suppress(Exception):
                return made(**arguments)
            return arguments
        if not self.is_faulty():
            with suppress(Exception):
                given = arguments["root"] if issubclass(made, RootModel) else arguments
                return made.model_validate(given, by_name=True)
        return made.model_construct(**arguments)

    def damaged(self, value):
        """Change one part of a JSON value, as a caller in another language might."""
        if not value or not isinstance(value, dict | list) or self.random() < 0.15:
            return self.choice([None, "1", "NaN", 1, 1.0, True, [], {}, "2030-01-02", 2**63])
        copy, key = value.copy(), self.choice([*value] if isinstance(value, dict) else range(len(value)))
        if (change := self.random()) < 0.2:
            del copy[key]
        elif change < 0.3 and isinstance(value, dict):
            copy["unknown"] = 1
        else:
            copy[key] = self.damaged(value[key])
        return copy


def is_mutable(default):
    return "default" in default and type(default["default"]).__hash__ is None


def described(value, fields_set=True):
    """Describe a value with all its classes, in a form that is the same in every process."""
    kind = type(value).__name__
    if isinstance(value, BaseModel):
        parts = described(vars(value) | (value.model_extra or {}), fields_set)
        return f"{kind}{parts}{sorted(value.model_fields_set) if fields_set else ''}"
    if dataclasses.is_dataclass(value):
        parts = {field.name: getattr(value, field.name, "missing") for field in dataclasses.fields(value)}
        return f"{kind}{described(parts, fields_set)}"
    if isinstance(value, dict):
        return f"({kind} {', '.join(f'{key!a}: {described(item, fields_set)}' for key, item in value.items())})"
    if isinstance(value, list | tuple | set | frozenset):
        items = [described(item, fields_set) for item in value]
        return f"({kind} {', '.join(sorted(items) if isinstance(value, set | frozenset) else items)})"
    return f"{kind} {value!a}"
