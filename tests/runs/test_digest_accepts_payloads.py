"""The rule: computing a digest never rejects a valid payload."""

import asyncio
import re
from collections import deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from fractions import Fraction
from ipaddress import IPv4Address
from typing import Annotated, ClassVar

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from streammesh import Agent, Run
from streammesh.runs.engine.call_digest import Match, compare, parts_of, payload_digest
from streammesh.serialization import codec
from streammesh.testing import run_until_idle
from tests.releases.sample_values import Request
from tests.serialization.test_values import NESTED, TYPES

AsText = pydantic.PlainSerializer(str)
#: Annotations that have a JSON form only inside a model, and their inputs.
MODEL_TYPES = {
    "address": (pydantic.IPvAnyAddress, st.ip_addresses()),
    "network": (pydantic.IPvAnyNetwork, st.just("192.0.2.0/24")),
    "interface": (pydantic.IPvAnyInterface, st.just("2001:db8::1/64")),
    "bytes": (bytes, st.text().map(str.encode)),
    "base64": (pydantic.Base64Bytes, st.just("AP8=")),
    "pattern": (re.Pattern, st.sampled_from(["a+", r"\d"])),
    "url": (pydantic.HttpUrl, st.just("https://example.org/a")),
    "deque": (deque[int], st.lists(st.integers(0, 9))),
    "fraction": (Fraction, st.fractions()),
    "complex": (complex, st.just(1 + 2j)),
    "float keys": (dict[float, int], st.just({0.5: 1})),
    "import": (pydantic.ImportString, st.just("math.cos")),
    "huge integer as text": (Annotated[int, AsText], st.integers(2**64, 2**90)),
}
Pair = make_dataclass("Pair", ["id", "value"])


@dataclass
class Coupon:
    FORMAT: ClassVar = re.compile("[A-Z]+")
    user: str


def check(value):
    for argument in (value, Pair(1, value), {"id": 1, "value": value}, [value]):
        for payload in ({"only": argument}, {"id": 1, "second": argument}):
            codec.encode(payload)
            assert compare(payload_digest(payload), payload_digest(payload)) is Match.EQUAL


@pytest.mark.parametrize("name", TYPES)
@settings(max_examples=15)
@given(data=st.data(), container=st.sampled_from(list(NESTED)))
def test_every_supported_type_has_a_digest(name, data, container):
    values = TYPES[name][1]
    check(data.draw(values))
    check(data.draw(NESTED[container][1](values)))


@pytest.mark.parametrize("name", MODEL_TYPES)
def test_every_type_that_only_a_model_can_serialize_has_a_digest(name):
    kind, values = MODEL_TYPES[name]
    fields = {"id": int, "value": kind, "more": list[kind]}
    model, root = pydantic.create_model("Event", **fields), pydantic.RootModel[dict[str, kind]]
    validated = pydantic.dataclasses.dataclass(make_dataclass("Event", fields.items()))

    @settings(max_examples=5)
    @given(values)
    def rule(value):
        check(model(id=1, value=value, more=[value]))
        check(validated(1, value, [value]))
        check(root({"a": value, "b": value}))

    rule()


def test_calls_about_one_item_share_a_part_whichever_field_needs_the_model():
    visit = pydantic.create_model("Visit", at=datetime, ip=IPv4Address | None)

    def parts(day, ip):
        return parts_of(payload_digest({"visit": visit(at=datetime(2030, 1, day, tzinfo=UTC), ip=ip)}))

    assert parts(1, "192.0.2.1") & parts(2, "192.0.2.1")
    assert parts(1, "192.0.2.1") & parts(1, None)
    assert not parts(1, "192.0.2.1") & parts(2, "192.0.2.2")


@pytest.mark.parametrize("way", ["call", "child"])
async def test_retry_recognizes_calls_whose_only_argument_has_a_field_that_is_not_json(mesh, way):
    agent, seen = Agent("events"), []
    events = [Request(user="a", ip="192.0.2.1"), Request(user="b", body=b"hi"), Request(user="c", pattern="a+")]

    @agent.capability("record", retries=0)
    async def record(event: dict) -> str:
        seen.append(event["user"])
        if seen == ["a"]:
            raise ConnectionError
        return event["user"]

    @agent.workflow("record")
    async def inner(run: Run, event: dict) -> str:
        return await run.call("record", event=event)

    @agent.workflow("outer")
    async def outer(run: Run) -> list[str]:
        send = getattr(run, way)
        results, errors = [], []
        for event in (*events, Coupon("d")):
            try:
                results.append(await send("record", event=event))
            except Exception as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return results

    run = await mesh.start("outer")
    await run_until_idle(mesh, agent)
    assert await run.retry() == "ok"
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert (await run.result(0), seen) == ([*"abcd"], [*"abcda"])


async def test_call_accepts_an_integer_key_beyond_64_bits(mesh):
    agent = Agent("events")
    agent.capability("record")(lambda: "recorded")

    @agent.workflow("outer")
    async def outer(run: Run) -> str:
        return await run.call("record", key=2**100)

    run = await mesh.start("outer")
    await run_until_idle(mesh, agent)
    assert await run.result(0) == "recorded"


@pytest.mark.parametrize("failing", range(3))
async def test_retry_and_fork_send_a_model_again_between_recorded_concurrent_calls(mesh, failing):
    agent, down = Agent("events"), {str(failing)}

    @agent.capability("record", retries=0)
    async def record(event: Request) -> str:
        if event.user in down:
            raise ConnectionError
        return event.user

    @agent.workflow("outer")
    async def outer(run: Run) -> list[str]:
        return await asyncio.gather(*(run.call(record, Request(user=user, body=b"hi")) for user in "012"))

    run = await mesh.start("outer")
    await run_until_idle(mesh, agent)
    down.clear()
    fork = await run.fork(f"{failing}:record.0")
    assert await run.retry() == "ok"
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert await mesh.results([run, fork], timeout=0) == [[*"012"]] * 2
