"""An operator can see and lift a throttle."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Throttled
from streammesh.errors import ConfigError, InvalidName
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.limits.limit import Limit
from tests.cli.conftest import Cli, Outcome
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

DAY = 86400


async def cli(mesh: Mesh, words: str) -> Outcome:
    return await asyncio.to_thread(Cli(mesh.url, mesh.namespace), *words.split())


@pytest.mark.parametrize("per_key", [False, True])
async def test_commands_show_a_throttle_and_advise_the_command_that_lifts_it(
    mesh: Mesh, serve: Serve, per_key: bool
) -> None:
    agent = Agent("weather")
    agent.limit("api", concurrency=2, each="key" if per_key else None)

    @agent.capability("forecast", limits=["api"])
    async def forecast(throttle: bool) -> None:
        if throttle:
            raise Throttled("api", after=DAY)

    async def is_delayed() -> bool:
        return (await first.record()).state == "delayed"

    await serve(agent)
    first = await mesh.enqueue("forecast", throttle=True, key="acme")
    await eventually(is_delayed)
    second = await mesh.enqueue("forecast", throttle=False, key="acme")
    lift = "limits open api" + " --key acme" * per_key
    assert f"streammesh {lift})" in (await TaskExplainer(mesh.store, mesh.keys).explain(second.id)).text
    assert f"to lift the throttle: streammesh {lift} -N {mesh.namespace}\n" in (await cli(mesh, "limits show api")).out
    (throttle,) = (await cli(mesh, "limits show api --json")).json["throttled"]
    assert throttle["key"] == ("acme" if per_key else None)
    assert throttle["until"] > (await second.record()).fields["enqueued_at"]

    assert (await cli(mesh, f"{lift} --json")).json == {"limit": "api", "key": throttle["key"], "opened": True}
    await second.result(30)
    assert await is_delayed(), "the task that raised keeps its delay"
    await first.cancel()
    assert (await cli(mesh, "limits show api --json")).json["throttled"] == []
    again = await cli(mesh, lift)
    assert (again.code, again.out, "is not throttled" in again.err) == (0, "", True)


async def test_per_key_limit_opens_for_one_key(mesh: Mesh) -> None:
    await mesh.limits.declare([Limit.make("host", concurrency=1, each="key")], {"fetch": "line host"})
    for key in ("7", "8"):
        await mesh.limits.close("host", DAY, key)
    assert "pass --key" in (await cli(mesh, "limits open host")).err
    assert [await mesh.limits.open("host", 7) for _ in range(2)] == [True, False]
    assert "throttled" not in (await cli(mesh, "limits show host --key 7")).out
    assert "key 8 is throttled" in (await cli(mesh, "limits show host --key 8")).out


async def test_unknown_limit_or_unsuitable_key_opens_nothing(mesh: Mesh) -> None:
    await mesh.limits.declare([Limit.make("api", concurrency=1)], {"fetch": "line api"})
    await mesh.limits.close("api", DAY)
    for name, key, error in [("apy", None, ConfigError), ("api", "acme", ConfigError), ("api", "a b", InvalidName)]:
        with pytest.raises(error):
            await mesh.limits.open(name, key)
    assert (await cli(mesh, "limits open apy")).code == 4
    assert (await cli(mesh, "limits open api --key acme")).code == 2
    assert await mesh.limits.open("api")
