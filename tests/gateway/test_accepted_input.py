"""A gateway accepts all input that an agent can bind, and names the field and the reason when it rejects input."""

import json
import sys
from copy import deepcopy
from typing import Annotated

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from streammesh import Agent
from streammesh.declarations.input_schema import accepted_schema
from streammesh.declarations.signature import Arguments
from streammesh.errors import InvalidPayload
from streammesh.gateway import Caller
from streammesh.gateway.problems import InvalidInput
from streammesh.gateway.validation import validate
from streammesh.serialization import pydantic_rules
from streammesh.serialization.value_errors import caller_text
from tests.gateway.coercing_types import DECLARATIVE, OTHERS, Cat, Dog, Line, Order
from tests.gateway.protocols import PROTOCOLS, start_by
from tests.gateway.test_a2a import message, send
from tests.gateway.test_schemas import MODELS, PLAIN, altered, generated, nested
from tests.gateway.test_webhooks import SECRET, deliver

SPELLINGS = [None, True, 0, 1, -1, 7, 1.0, 1.5, "", "1", " 7 ", "1.5", "yes", " x ", "RED", "PT1S", "2030-01-02"]
SPELLINGS += [[], ["1"], {}, {"x": "1"}]
CONFIGS = [{}, {"strict": True}, {"coerce_numbers_to_str": True, "str_strip_whitespace": True, "extra": "forbid"}]


class Parameter:
    """Gives values of one parameter to both an agent's binder and a gateway's validation."""

    def __init__(self, annotation):
        def handler(value: annotation): ...

        self.annotation, self.takes = annotation, Arguments.of("test", handler)
        self.schema = json.loads(json.dumps(accepted_schema(handler, self.takes)))

    def problems(self, value):
        by_agent = by_gateway = None
        try:
            self.takes.bind({"value": deepcopy(value)}, "payload", "test")
        except InvalidPayload as error:
            by_agent = caller_text(error)
        try:
            validate({"value": value}, self.schema, "input")
        except InvalidInput as error:
            by_gateway = str(error)
        return by_agent, by_gateway

    def check(self, value, *, exact):
        by_agent, by_gateway = self.problems(value)
        if by_agent is None:
            assert by_gateway is None, (self.annotation, value)
        else:
            assert by_gateway or not exact, (self.annotation, value)
            place, _, reason = (by_gateway or by_agent).partition(": ")
            assert place.startswith("invalid input at $.value")
            assert reason


def variants(value):
    """Yield the value, and each value that differs from it in one place."""
    yield from [value, *SPELLINGS]
    if isinstance(value, dict):
        for name, item in value.items():
            yield {other: value[other] for other in value if other != name}
            yield value | {"extra": item}
            yield from (value | {name: changed} for changed in variants(item))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield [*value, item]
            yield from ([*value[:index], changed, *value[index + 1 :]] for changed in variants(item))


@pytest.mark.parametrize("case", DECLARATIVE + OTHERS)
def test_gateway_agrees_with_the_agent_on_every_spelling_of_a_parameter_or_a_models_field(case):
    kind, valid = case
    parameter = Parameter(kind)
    assert parameter.problems(valid) == (None, None)
    for value in variants(valid):
        parameter.check(value, exact=case in DECLARATIVE)
    for config in CONFIGS:
        parameter = Parameter(pydantic.create_model("Form", __config__=config, field=(kind, ...)))
        for value in variants(valid):
            parameter.check({"field": value}, exact=case in DECLARATIVE)


@pytest.mark.full
@pytest.mark.parametrize("case", PLAIN + MODELS + [(kind, st.just(valid)) for kind, valid in DECLARATIVE + OTHERS])
@settings(generated, max_examples=6)
@given(data=st.data())
def test_gateway_accepts_whatever_the_agent_accepts_in_any_container(case, data):
    annotation, valid = nested(data, case, PLAIN)
    parameter = Parameter(annotation)
    assert parameter.problems(valid) == (None, None)
    for _ in range(4):
        parameter.check(altered(data, valid, st.sampled_from(SPELLINGS)), exact=False)


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Line | None, {"unit_count": "0"}, ".unit_count: Input should be greater than 0"),
        (Line, {"unitCount": "7", "gift": []}, ".gift: Input should be a valid boolean"),
        (Line, {}, ": 'unitCount' is a required property"),
        (Cat | Dog, {"kind": "dog", "lives": [], "born": []}, ".born: Input should be a valid date"),
    ],
)
def test_error_names_the_invalid_field_and_not_a_coerced_field_or_another_union_member(kind, value, problem):
    assert Parameter(kind).problems(value)[1] == f"invalid input at $.value{problem}"


def test_gateway_without_pydantic_checks_the_structure_and_leaves_scalars_to_the_agent(monkeypatch):
    schema = Parameter(Line).schema
    monkeypatch.setitem(sys.modules, "pydantic_core", None)
    monkeypatch.setattr(pydantic_rules, "_validator", pydantic_rules._validator.__wrapped__)
    validate({"value": {"unitCount": "x"}}, schema, "input")
    with pytest.raises(InvalidInput, match="unitCount"):
        validate({"value": {}}, schema, "input")


def test_class_that_is_defined_after_its_handler_is_not_enforced(monkeypatch):
    def handler(value: "Later"): ...  # noqa: F821

    takes = Arguments.of("test", handler)
    monkeypatch.setitem(globals(), "Later", Order)
    validate(takes.bind({"value": 1}, "payload", "test"), accepted_schema(handler, takes), "input")


async def test_every_protocol_accepts_coerced_input_and_rejects_invalid_input_before_it_is_enqueued(gateways):
    agent = Agent("shop")

    @agent.capability("order")
    async def order(line: Line, tags: Annotated[list[str], pydantic.BeforeValidator(str.split)] = ()) -> str:
        return f"{line.unit_count + len(tags)} units"

    @agent.batch("order-many")
    async def order_many(lines: list[Line]) -> list[str]:
        return [f"{line.unit_count} units" for line in lines]

    @agent.capability("reserve")
    async def reserve(count: pydantic.PositiveInt) -> str:
        return f"{count} units"

    @agent.capability("on_event")
    async def on_event(event: Line) -> int:
        return event.unit_count

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(protocols=PROTOCOLS, expose=["*"], hooks={"on_event": SECRET}))
    good, bad, reason = {"unit_count": "7"}, {"unit_count": "x"}, "unit_count: Input should be a valid integer"
    for protocol in PROTOCOLS:
        assert f"$.line.{reason}" in str(await start_by(protocol, http, "order", {"line": bad}))
        assert f"$.{reason}" in str(await start_by(protocol, http, "order-many", bad))
    assert (await http.get("/v1/calls")).json()["calls"] == []
    for protocol in PROTOCOLS:
        assert "9 units" in str(await start_by(protocol, http, "order", {"line": good, "tags": "a b"}))
        assert "7 units" in str(await start_by(protocol, http, "order-many", good))
        late = await start_by(protocol, http, "order", {"line": good, "tags": 1})
        assert "invalid input at $.tags: " in str(late)
    assert "7 units" in str(await send(http, message("reserve", text="7")))

    rejected, started = [await deliver(http, "hmac", "1", json.dumps(event)) for event in (bad, good)]
    assert (rejected.status_code, f"$.event.{reason}" in rejected.text) == (422, True)
    assert (await gateways.last.calls.wait(Caller("hook:on_event"), started.json()["id"], 60)).result == 7

    published = (await http.get("/openapi.json")).json()["components"]["schemas"]
    for line in (published["order.input"]["properties"]["line"], published["order-many.input"]):
        assert line["properties"]["unitCount"]["type"] == "integer"
