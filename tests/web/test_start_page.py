"""Starting runs and tasks from forms that are built from published input schemas."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

import pytest
from pydantic import BaseModel, create_model
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.registry.interfaces import read_interface
from tests.support.serving import Serve
from tests.web.browser import Browser

Wide = create_model("Wide", **{"x" * 400 + str(n): (int, 0) for n in range(400)})  # type: ignore[call-overload]


@dataclass
class Address:
    city: str
    floor: int = 0


class Account(BaseModel):
    dsn: str = "postgres://ada:s3cret@db"


@pytest.fixture
async def shop(serve: Serve) -> None:
    agent = Agent("shop")

    @agent.capability("ship")
    async def ship(ctx: TaskContext, to: Address, way: Literal["air", "sea"] = "sea", gift: bool | None = None) -> Any:
        """Ships <b>one</b> parcel."""
        return [to.city, to.floor, way, gift, dict(ctx.headers)]

    @agent.capability("sync")
    async def sync(account: Account, url: str = "https://s3cret@example.org") -> None: ...

    @agent.capability("wide")
    async def wide(values: Wide) -> None: ...  # type: ignore[valid-type]

    @agent.workflow("order")
    async def order(run: Run, item: str) -> Any:
        return item

    @agent.workflow("order", version=2)
    async def order_2(run: Run, items: list[str], note: str | None, count: int = 3, fast: bool = True) -> Any:
        return [items, note, count, fast]

    await serve(agent)


@pytest.mark.usefixtures("shop")
async def test_start_form_uses_the_schema_of_the_newest_workflow_version(mesh: Mesh, browser: Browser) -> None:
    assert "/start?workflow=order" in (await browser.get("/start")).text
    form = await browser.get("/start?workflow=order")
    assert 'name="field.count" value="3"' in form.text
    assert 'action="/start?workflow=order@2"' in form.text

    url, entered = "/start?workflow=order@2", [("field.items", '["lamp"]'), ("field.note", ""), ("field.fast", "false")]
    rejected = await browser.submit(url, *entered, ("field.count", "many"), id="o-1")
    assert (rejected.status, "count: expected an integer" in rejected.words) == (400, True)
    assert 'value="many"' in rejected.text
    assert "line 1 of the headers" in (await browser.submit(url, *entered, headers="acme")).words
    started = await browser.submit(url, *entered, id="o-1", headers="tenant = acme\r\n")
    assert "tenant=acme" in started.words
    assert await mesh.run("o-1").result(20) == [["lamp"], None, 3, False]

    await browser.get("/start?workflow=order@1&raw=1")
    assert (await browser.submit("/start?workflow=order@1&raw=1", input='{"item": "x"}', id="o-1")).status == 409
    await browser.submit("/start?workflow=order@1&raw=1", input='{"item": "sofa"}', id="o-2")
    assert await mesh.run("o-2").result(20) == "sofa"


@pytest.mark.usefixtures("shop")
async def test_task_form_has_one_input_for_each_field_of_a_nested_parameter(mesh: Mesh, browser: Browser) -> None:
    form = await browser.get("/start?capability=ship")
    assert "Ships &lt;b&gt;one" in form.text
    assert "field.ctx" not in form.text
    fields = [("field.to.city", "007"), ("field.to.floor", "4"), ("field.way", "air")]
    await browser.submit("/start?capability=ship", *fields, id="t-1", headers="tenant=acme")
    assert await mesh.task("t-1").result(20) == ["007", 4, "air", None, {"tenant": "acme"}]


@pytest.mark.usefixtures("shop")
async def test_start_form_falls_back_to_json_without_a_usable_schema(
    mesh: Mesh, redis: Redis, browser: Browser
) -> None:
    await redis.hset(mesh.keys.cap("ship"), "takes", "what, an, older, release, takes")
    await redis.hset(mesh.keys.interface("workflow", "order"), "input", '{"properties": {"a": {"anyOf": [1]}}}')
    for target in ("capability=wide", "capability=ship", "workflow=order@1", "workflow=unknown"):
        assert '<textarea name="input"' in (await browser.get(f"/start?{target}")).text, target
    assert "No live agent has unknown version 1" in browser.page.words
    assert (await browser.get("/start?workflow=order@x")).status == 400


@pytest.mark.usefixtures("shop")
async def test_published_input_schema_omits_string_defaults_and_is_not_sent_in_heartbeats(mesh: Mesh) -> None:
    interface = await read_interface(mesh.store, mesh.keys, "capability", "sync")
    assert "dsn" in str(interface.input)
    assert "s3cret" not in str(interface)
    assert "properties" not in str((await mesh.agents())[0].fields)
