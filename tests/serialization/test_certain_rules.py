"""Without Pydantic's rules, as for a question of 0.7, no answer is refused for its text if the workflow accepts it."""

import json
from dataclasses import dataclass
from datetime import date
from typing import Annotated

import pytest
from pydantic import BaseModel, BeforeValidator, Field, StringConstraints

from streammesh.errors import InvalidPayload
from streammesh.runs.inbox import parse_question
from streammesh.serialization.json_schema import schema_of


class Payee(BaseModel):
    name: str = Field("x", pattern=r"^[[:alpha:]]+$")
    title: str = Field("x", pattern=r"^\w+$")
    currency: Annotated[str, StringConstraints(strip_whitespace=True, max_length=3)] = "EUR"
    day: Annotated[date, BeforeValidator(lambda text: "-".join(text.split(".")[::-1]))] | None = None
    counts: dict[str, int] = {}
    amount: int = Field(1, le=500)


@dataclass
class Payment:
    payee: Payee
    due: date | None = None


def check(answer):
    body = json.dumps({"question": "?", "to": "", "schema": schema_of(Payment)})
    parse_question("run", "ask.0", f"ask 0 0 {body}", 0).check(answer)


@pytest.mark.parametrize(
    "payee", [{"name": "abc"}, {"title": "हिन्दी"}, {"currency": "EUR "}, {"day": "31.12.2027"}, {"counts": {"a": "1"}}]
)
def test_what_pydantic_accepts_passes(payee):
    Payee(**payee)
    check({"payee": payee})


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        ({"payee": {"amount": 900}}, "maximum 500"),
        ({"payee": {"name": 7}}, "expected a string"),
        ({"payee": {}, "due": "31.12.2027"}, "expected a date"),
        ({"payee": {}, "other": 1}, "no field 'other'"),
    ],
)
def test_types_bounds_and_the_formats_of_other_types_are_still_checked(answer, problem):
    with pytest.raises(InvalidPayload, match=problem):
        check(answer)
