"""A wide set of argument values. Releases have recorded their digests, so add values freely, but change none."""

import re
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path, PurePosixPath
from types import SimpleNamespace
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic

Color = Enum("Color", {"RED": "red"})
Level = IntEnum("Level", "LOW HIGH")
Speed = StrEnum("Speed", "EXPRESS")
Access = Flag("Access", "READ WRITE")


class Sku(str):
    pass


class Point(NamedTuple):
    x: int
    y: float = 0.5


@dataclass(frozen=True, slots=True)
class Line:
    sku: str
    price: Decimal
    count: int = 1


@dataclass
class Order:
    id: UUID
    lines: list[Line]
    notes: list[str] = field(default_factory=list)


class Address(pydantic.BaseModel, frozen=True):
    street: str = pydantic.Field(alias="line1")
    country: str = "DE"


class Customer(pydantic.BaseModel, extra="allow"):
    name: str
    since: datetime | None = None
    address: Address | None = None
    tags: set[str] = pydantic.Field(default_factory=set)
    _visits: int = 0


class Request(pydantic.BaseModel):
    user: str
    ip: IPv4Address | None = None
    body: bytes | None = None
    pattern: re.Pattern | None = None
    url: pydantic.HttpUrl | None = None


class Account:
    def __init__(self, owner):
        self.owner = owner

    def close(self):
        pass


def nested(depth):
    return {"level": [nested(depth - 1)]} if depth else 0


def sample_values():
    """New objects on each call, because a digest identifies a module-level object by its variable."""
    moment = datetime.fromisoformat("2030-01-31 12:30:05.000250")
    id, line = UUID(int=2**100), Line("book", Decimal("12.90"))
    cycle = [1]
    cycle.append(cycle)
    return {
        "none": None,
        "true": True,
        "zero": 0,
        "negative": -17,
        "int-64": 2**64 - 1,
        "int-128": 2**127,
        "float": 0.1,
        "floats": [1.0, -0.0, 1e-7, 1e21, 5e-324],
        "nan": [float("nan"), float("inf")],
        "empty": ["", [], {}],
        "text": "order-17",
        "unicode": "Grüße, 世界 🙂",
        "escapes": "'\"\\\n\0\u2028",
        "surrogate": "\ud800",
        "text-300": "x" * 300,
        "text-100k": "lorem ipsum\n" * 9_000,
        "text-2m": "ü" * 1_000_000,
        "long-text-in-dict": {"id": 1, "body": "y" * 70_000},
        "str-subclass": Sku("book"),
        "bytes": b"\x00\xff",
        "bytearray": bytearray(b"abc"),
        "list": [1, "two", None, True],
        "tuple": (1, ("two", [3])),
        "named-tuple": Point(1),
        "set": {"b", "a", "c"},
        "frozenset": frozenset({3, 10, 2}),
        "dict": {"b": 1, "a": {"d": 2, "c": 3}},
        "wide-dict": {f"field{n}": n for n in range(40)},
        "other-keys": {2: "int", id: "uuid", moment.date(): "date", Speed.EXPRESS: "enum"},
        "float-beside-none": {"price": 1.5, "discount": None},
        "float-beside-null-text": [1.5, "null"],
        "rows": [{"id": n, "name": f"user {n}", "score": n / 4} for n in range(300)],
        "rows-with-none": [{"id": n, "score": n / 4, "deleted": None} for n in range(300)],
        "rows-with-dates": [(n, moment + timedelta(days=n), Decimal(n)) for n in range(100)],
        "deep": nested(10),
        "cycle": cycle,
        "ordered-dict": OrderedDict(b=1, a=2),
        "default-dict": defaultdict(list, a=[1]),
        "counter": Counter("abb"),
        "deque": deque([1, 2], maxlen=5),
        "range": range(3),
        "naive": moment,
        "utc": moment.replace(tzinfo=UTC),
        "offset": moment.replace(tzinfo=timezone(timedelta(hours=5, minutes=30))),
        "zone": moment.replace(tzinfo=ZoneInfo("Etc/GMT-1")),
        "date": date(2030, 1, 31),
        "time": time(12, 30),
        "timedelta": timedelta(days=1, microseconds=5),
        "decimal": Decimal("19.90"),
        "uuid": id,
        "paths": [Path("/srv/a b.csv"), PurePosixPath("relative")],
        "enum": Color.RED,
        "enums": [Level.HIGH, Speed.EXPRESS, Access.READ | Access.WRITE],
        "ip": IPv4Address("192.0.2.1"),
        "frozen-dataclass": line,
        "dataclass": Order(id, [line, line]),
        "dataclass-without-defaults": Order(id, [Line("pen", Decimal(1), 3)], ["gift"]),
        "model": Customer(name="ACME"),
        "full-model": Customer(name="ACME", since=moment, address={"line1": "Main St"}, tags={"b", "a"}, vip=True),
        "models": [Address(line1=str(n)) for n in range(20)],
        "root-model": pydantic.RootModel[list[int]]([1, 2]),
        "model-with-ip": Request(user="u", ip="192.0.2.1"),
        "model-with-bytes": Request(user="u", body=b"hello"),
        "model-with-pattern": Request(user="u", pattern="a+"),
        "model-with-url": Request(user="u", url="https://example.org/a"),
        "object": Account("ACME"),
        "namespace": SimpleNamespace(a=1),
        "client": Account(threading.Lock()),
        "class": Customer,
        "function": nested,
        "method": Account("ACME").close,
        "partial": partial(nested, depth=2),
    }
