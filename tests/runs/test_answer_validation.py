"""An answer is checked against the whole schema, and nothing that the workflow's type accepts is refused."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, BeforeValidator, Field, StringConstraints

from streammesh import Agent, Mesh, Run, sync
from streammesh.errors import InvalidPayload
from streammesh.serialization.json_schema import check_value, schema_of
from streammesh.serialization.value_errors import ValueMismatch
from tests.runs.test_question_cases import work


@dataclass
class Shipment:
    day: date | None = None
    at: datetime | None = None
    price: Decimal = Decimal(0)


class Payment(BaseModel):
    amount: int = Field(1, gt=0, le=500)
    fee: Decimal = Field(Decimal(0), le=10)
    step: float = Field(0, multiple_of=0.1)
    code: Annotated[str, StringConstraints(strip_whitespace=True, max_length=3, pattern=r"^\p{L}*$")] = ""
    due: Annotated[date, BeforeValidator(lambda text: "-".join(text.split(".")[::-1]))] = date.min
    day: date = date.min
    lines: list[int] = Field([], max_length=2)


CASES = {
    Shipment: (
        [({"day": "31/12/2027"}, "day: expected a date, such as 2027-12-31"), ({"price": "a lot"}, "price: .*9.99")],
        {"day": "20271231", "at": "2027-12-31 09:30", "price": "1e3"},
    ),
    Payment: (
        [
            ({"amount": 900}, "amount: .*500"),
            ({"fee": "10.01"}, "fee: .*10"),
            ({"code": "a1"}, "code: .*pattern"),
            ({"day": "31/12/2027"}, "day: .*date"),
            ({"lines": [1, "x"]}, r"lines\[1\]: "),
            ({"lines": [1, 2, 3]}, "lines: expected a value with max items 2"),
        ],
        {"fee": "1e1", "step": 0.3, "code": " äöü ", "due": "31.12.2027", "day": "2027-12-31T00:00:00"},
    ),
}


@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
@pytest.mark.parametrize("schema", CASES)
async def test_invalid_answer_leaves_the_question_open(mesh: Mesh, schema: Any) -> None:
    agent, (invalid, valid) = Agent("desk", gossip=False), CASES[schema]

    @agent.workflow("typed")
    async def typed(run: Run) -> str:
        return str((await run.ask("Details?", schema=schema)).day)

    def blocking(answer: Any) -> None:
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            client.inbox.answer("r/ask.0", answer)

    run = await mesh.start("typed", id="r")
    await work(mesh, agent)
    for answer, why in invalid:
        with pytest.raises(InvalidPayload, match=why):
            await mesh.inbox.answer("r/ask.0", answer)
    with pytest.raises(InvalidPayload, match=invalid[0][1]):
        await asyncio.to_thread(blocking, invalid[0][0])
    await mesh.inbox.answer("r/ask.0", valid)
    await work(mesh, agent)
    assert await run.result(0) == "2027-12-31"


@pytest.mark.parametrize(
    ("value", "why"),
    [
        ({"amount": 900}, "amount: expected a value with maximum 500"),
        ({"code": "secret"}, "code: expected a value with max length 3"),
        ({"code": "abc", "step": 0.3, "day": "secret"}, "day: expected a date, such as 2027-12-31"),
        ({"fee": []}, "fee: expected a number, got an array; or expected a string, got an array"),
    ],
)
def test_published_schema_is_enforced_without_quoting_the_value(value: Any, why: str) -> None:
    with pytest.raises(ValueMismatch) as caught:
        check_value(value, schema_of(Payment))
    assert str(caught.value) == why


def test_remote_reference_is_not_fetched_and_other_fields_are_still_checked() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        remote = {"$ref": f"http://127.0.0.1:{server.getsockname()[1]}/schema"}
        with pytest.raises(ValueMismatch, match="b: expected an integer"):
            check_value({"a": 1, "b": "x"}, {"properties": {"a": remote, "b": {"type": "integer"}}})
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
