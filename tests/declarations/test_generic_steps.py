"""A step with a generic result type returns the class that the call passes."""

from __future__ import annotations

from typing import Any, Generic, TypeVar, cast

import pytest
from pydantic import BaseModel

from streammesh import Agent, Mesh, Run
from streammesh.errors import ConfigError, RunFailed
from streammesh.testing import working
from streammesh.testing.replay import assert_replays

pytestmark = pytest.mark.sharded


class Document(BaseModel):
    pass


class Invoice(Document):
    total: int


M = TypeVar("M", bound=BaseModel)
D = TypeVar("D", bound=Document)
T = TypeVar("T")


def ask(schema: type[M]) -> M:
    return schema.model_validate({"total": 1})


async def ask_many(*, schema: type[D]) -> list[D]:
    return [schema.model_validate({"total": 2})]


class Repo(Generic[T]):
    def get(self) -> T | None:
        found: Any = Invoice(total=3)
        return found


class Invoices(Repo[Invoice]):
    pass


async def test_generic_step_result_has_the_requested_class_on_first_execution_and_on_replay(mesh: Mesh) -> None:
    agent, seen = Agent("clerk"), []

    @agent.workflow("read")
    async def read(run: Run) -> None:
        one, many = await run.step(ask, Invoice), await run.step(ask_many, schema=Invoice)
        seen.append([one, *many, await run.step(Invoices().get), await run.step(Repo[Invoice]().get)])

    async with working(mesh, agent):
        run = await mesh.start(read)
        await run.result(10)
    live = len(seen)
    assert_replays(read, await run.history(), id=run.id)
    assert 0 < live < len(seen)
    assert all(one == [Invoice(total=total) for total in (1, 2, 3, 3)] for one in seen)


async def test_run_fails_if_a_generic_step_returns_a_subclass_of_the_requested_class(mesh: Mesh) -> None:
    agent = Agent("clerk")

    def load(kind: type[D]) -> D:
        found: Any = Invoice(total=1)
        return cast(D, found)

    @agent.workflow("read")
    async def read(run: Run) -> None:
        await run.step(load, Document)

    async with working(mesh, agent):
        with pytest.raises(RunFailed, match="Invoice would be deserialized as Document"):
            await (await mesh.start(read)).result(10)


def test_bare_base_model_parameter_raises_config_error() -> None:
    async def keep(model: BaseModel) -> None: ...

    with pytest.raises(ConfigError, match="BaseModel has no fields"):
        Agent("clerk").capability("keep")(keep)
