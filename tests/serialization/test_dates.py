"""Dates and times in unions and models, and JSON numbers as input for a Decimal."""

from __future__ import annotations

from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import ValueMismatch


@pytest.mark.parametrize("annotation", [datetime | date, date | datetime, datetime | date | str | None])
def test_date_stays_a_date_in_a_union_with_datetime(annotation: Any) -> None:
    shape = shape_of(annotation)
    assert shape is not None
    for value in (date(2024, 1, 1), datetime(2024, 1, 1, tzinfo=UTC)):
        found = shape.build(codec.decode(codec.encode(value)))
        assert (type(found), found) == (type(value), value)


class Receipt(BaseModel):
    at: datetime
    earlier: set[datetime]


@pytest.mark.parametrize(("month", "day", "fold"), [(10, 25, 0), (10, 25, 1), (3, 29, 0)])
def test_model_with_an_ambiguous_dst_time_is_serialized(month: int, day: int, fold: int) -> None:
    at = datetime(2026, month, day, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin"))
    assert codec.decode(codec.encode(Receipt(at=at, earlier={at})))["at"] == at.isoformat()


@pytest.mark.parametrize("last", ["NaN", "-Infinity", "", "1,5", None, True, [0, [1], 0], 1.123456789012345678])
def test_invalid_decimal_in_a_list_is_named_by_its_index(last: object) -> None:
    shape = shape_of(list[Decimal])
    assert shape is not None
    assert [*map(str, shape.build(["1.50", "-0", 2]) + shape.build(["1.50", "-0"]))] == [
        "1.50",
        "-0",
        "2",
        "1.50",
        "-0",
    ]
    with pytest.raises(ValueMismatch) as caught:
        shape.build(["1.50", "2", last])
    assert "[2]" in str(caught.value)


def test_decimal_is_not_built_from_a_possibly_rounded_float() -> None:
    shape = shape_of(Decimal)
    assert shape is not None
    assert shape.build(codec.decode("1234567890123.45")) == Decimal("1234567890123.45")
    for text in ("1.123456789012345678", "12345678901234567.89"):
        assert shape.build(text) == Decimal(text)
        with pytest.raises(ValueMismatch, match="pass the Decimal as a string"):
            shape.build(codec.decode(text))
