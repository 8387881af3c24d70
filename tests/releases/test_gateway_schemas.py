"""Gateways use the input schemas that agents of other releases have published."""

import asyncio
import json
import subprocess

import pytest

from streammesh.gateway import Caller
from streammesh.gateway.calls import Calls
from streammesh.gateway.offers import read_offers
from streammesh.gateway.problems import InvalidInput
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release

pytestmark = pytest.mark.full

APP = """
from streammesh import Agent
from tests.gateway.coercing_types import Line, Order
agent = Agent("shop")

@agent.capability("order")
async def order(first: Order, lines: dict[str, Line] = None, count: int = 1, **more: Line): ...

@agent.batch("order-many")
async def order_many(lines: list[Line]): ...
"""
READ_AND_REPLACE = """
import json, sys
from streammesh.gateway.offers import read_offers
from streammesh.sync import Mesh
mesh = Mesh.connect(sys.argv[1], namespace=sys.argv[2])
before = [offer.input for offer in mesh.wait(read_offers)]
mesh.wait(lambda inner: agent.serve(inner, burst=True))
print(json.dumps([before, [offer.input for offer in mesh.wait(read_offers)]]))
mesh.close()
"""
#: Release 0.3 did not check the values of `lines`.
INVALID_LINES = {"first": {}, "lines": {"a": 1}}


async def publish(mesh):
    exec(APP, app := {})  # noqa: S102
    await app["agent"].serve(mesh, burst=True)


async def read_and_replace(mesh, release, tmp_path):
    """Return the schemas that ``release`` reads before and after its own agent has published them."""
    command = release_python("-c", APP + READ_AND_REPLACE, mesh.url, mesh.namespace)
    env = unpack_release(release, tmp_path / "release")
    return json.loads(await asyncio.to_thread(subprocess.check_output, command, env=env, cwd=tmp_path, timeout=60))


async def test_previous_release_reads_the_schemas_of_a_current_agent(mesh, tmp_path):
    await publish(mesh)
    published = [offer.input for offer in await read_offers(mesh)]
    assert "lines" in published[0]["properties"]
    assert (await read_and_replace(mesh, PREVIOUS_RELEASE, tmp_path))[0] == published


@pytest.mark.costly
async def test_schemas_stored_by_release_0_3_apply_until_a_current_agent_starts(mesh, tmp_path):
    ada = Caller("ada")
    await publish(mesh)
    _, stored = await read_and_replace(mesh, "a1d1212c", tmp_path)
    calls = Calls(mesh, "*")
    assert [offer.input for offer in await calls.offers(ada)] == stored
    await calls.submit(ada, "order", INVALID_LINES)
    with pytest.raises(InvalidInput, match="count"):
        await calls.submit(ada, "order", {"first": {}, "count": "x"})

    await publish(mesh)
    with pytest.raises(InvalidInput, match=r"lines\.a"):
        await Calls(mesh, "*").submit(ada, "order", INVALID_LINES)
