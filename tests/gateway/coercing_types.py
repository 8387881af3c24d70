"""Types that accept more than their published schemas describe, each with one valid JSON value."""

import re
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, EnumType, Flag, IntEnum, IntFlag, StrEnum
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, NotRequired, TypeVar
from uuid import UUID

import pydantic
from pydantic import AliasChoices, AliasPath, BaseModel, Field
from typing_extensions import TypeAliasType, TypedDict

Label, Size = TypeAliasType("Label", str), StrEnum("Size", {"SEVEN": "7", "RED": "red"})


class Line(BaseModel, extra="forbid"):
    unit_count: int = Field(alias="unitCount", gt=0)
    gift: bool = False


@dataclass
class Order:
    line: Line | None = None
    parent: "Order | None" = None


class Folder(BaseModel):
    size: int
    children: list["Folder"] = []


class Cat(BaseModel):
    lives: int
    kind: Literal["cat"]


class Dog(BaseModel):
    born: date
    kind: Literal["dog"]


class Options(TypedDict):
    depth: int
    note: NotRequired[str]


class Point(NamedTuple):
    x: int


@pydantic.dataclasses.dataclass
class Parcel:
    grams: int = Field(alias="x")


@pydantic.with_config(extra="forbid")
@dataclass
class Counted:
    x: int
    total: int = field(init=False)


class Located(BaseModel):
    x: int = Field(validation_alias=AliasChoices("extra", AliasPath("point", 0)))


class Labelled(BaseModel, coerce_numbers_to_str=True):
    first: Label
    second: Label


class Wrapping(BaseModel):
    x: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def wrap(cls, value):
        return value if isinstance(value, dict) else {"x": value}


class Defaulting(BaseModel):
    x: int

    def __init__(self, **fields):
        super().__init__(**{"x": 1, **fields})


class Fallback(Enum):
    OTHER = "other"

    @classmethod
    def _missing_(cls, value):
        return cls.OTHER


class IgnoringCase(EnumType):
    def __call__(cls, value):
        return super().__call__(str(value).lower())


class Shade(Enum, metaclass=IgnoringCase):
    RED = "red"


#: No application code takes part in these, so a gateway can reject whatever an agent rejects.
DECLARATIVE = [
    (int, 7),
    (float, 1.5),
    (bool, True),
    (str, "x"),
    (date, "2030-01-02"),
    (datetime, "2030-01-02T00:00:00"),
    (time, "10:00"),
    (timedelta, 5),
    (UUID, "0" * 32),
    (Size, "7"),
    (pydantic.StrictInt, 7),
    (pydantic.AwareDatetime, "2030-01-02T00:00:00Z"),
    (pydantic.HttpUrl, "https://example.test"),
    (Annotated[Decimal, Field(lt=Decimal("2.5"), decimal_places=1)], "1.5"),
    (Annotated[date, Field(gt=date(2000, 1, 1))], "2030-01-02"),
    (Annotated[str, Field(pattern=r"^\p{L}$", max_length=1)], "x"),
    (Annotated[list[int], Field(min_length=1, max_length=1)], [1]),
    (tuple[int, bool], [1, True]),
    (tuple[int, ...], [1]),
    (dict[str, int | None], {"x": 1}),
    (Line, {"unit_count": "7", "gift": "yes"}),
    (Line, {"unitCount": 7}),
    (dict[str, Order], {"x": {"parent": {"line": {"unitCount": "7"}}}}),
    (tuple[Order, ...], [{"parent": {"line": {"unitCount": "7"}}}]),
    (Folder, {"size": 1, "children": [{"size": "2"}]}),
    (Annotated[Cat | Dog, Field(discriminator="kind")], {"kind": "dog", "born": 0}),
    (Cat | Dog, {"kind": "cat", "lives": "9"}),
    (Options, {"depth": 1, "note": ""}),
    (Parcel, {"grams": "1"}),
    (pydantic.RootModel[list[int]], ["1"]),
]
OTHERS = [
    (dict[TypeVar("Key", bound=int), int], {"x": 1}),
    (dict[Fallback, int], {"other": 1}),
    (Fallback, "x"),
    (Shade, "RED"),
    (IntEnum("Level", "LOW HIGH"), 1),
    (Enum("Rank", "LOW HIGH"), 1),
    (Enum("Rate", {"LOW": Decimal("1.5"), "ALL": True}), 1.5),
    (Flag("Access", "READ WRITE"), -1),
    (IntFlag("Mode", "READ WRITE"), 7),
    (Literal[0, 1], 1),
    (Literal[Size.RED, True, None], "red"),
    (Path, "x"),
    (Point, [1]),
    (Located, {"point": ["1"], "x": 1}),
    (Labelled, {"first": 1, "second": 2}),
    (Wrapping, "7"),
    (Defaulting, {}),
    (pydantic.SecretStr, "x"),
    (pydantic.ByteSize, "1kb"),
    (pydantic.JsonValue, [1]),
    (pydantic.Json[list[int]], '["1"]'),
    (pydantic.SkipValidation[int], "x"),
    (Annotated[Counted, Field()], {"x": "1", "total": 1}),
    (Annotated[set[int], Field(max_length=1)], [1, "1"]),
    (Annotated[list[pydantic.OnErrorOmit[int]], Field(max_length=1)], ["x", 1]),
    (Annotated[str, Field(pattern=re.compile("^red$", re.IGNORECASE))], "RED"),
    (Annotated[int, pydantic.WithJsonSchema({"type": "string"})], 1),
    (Annotated[int, pydantic.AfterValidator(abs), Field(gt=0)], -1),
    (Annotated[list[int], pydantic.BeforeValidator(str.split)], "1 2"),
    (Annotated[int, pydantic.WrapValidator(lambda value, inner: inner(value or 0))], None),
    (Annotated[int, pydantic.PlainValidator(len)], "x"),
]
