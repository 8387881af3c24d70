"""A gateway and an agent of different releases validate input as release 0.3 did."""

import asyncio
import json
import subprocess

import pytest

from streammesh.gateway import Caller
from streammesh.gateway.calls import Calls
from streammesh.gateway.problems import InvalidInput
from tests.releases.release_code import release_python, unpack_release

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
ROLL_BACK = """
import json, sys
from streammesh.gateway.offers import read_offers
from streammesh.sync import Mesh
mesh = Mesh.connect(sys.argv[1], namespace=sys.argv[2])
before = [offer.input for offer in mesh.wait(read_offers)]
mesh.wait(lambda inner: agent.serve(inner, burst=True))
print(json.dumps([before, [offer.input for offer in mesh.wait(read_offers)]]))
mesh.close()
"""


async def test_old_gateway_reads_unchanged_schemas_and_a_rollback_outdates_the_new_schemas(mesh, tmp_path):
    env, app, ada = unpack_release("a1d1212c", tmp_path / "release"), {}, Caller("ada")
    exec(APP, app)  # noqa: S102
    await app["agent"].serve(mesh, burst=True)
    unchecked_by_old = {"first": {}, "lines": {"a": 1}}
    with pytest.raises(InvalidInput, match=r"lines\.a"):
        await Calls(mesh, "*").submit(ada, "order", unchecked_by_old)

    command = release_python("-c", APP + ROLL_BACK, mesh.url, mesh.namespace)
    output = await asyncio.to_thread(subprocess.check_output, command, env=env, cwd=tmp_path, timeout=60)
    of_new_agent, of_old_agent = json.loads(output)
    assert of_new_agent == of_old_agent

    calls = Calls(mesh, "*")
    assert [offer.input for offer in await calls.offers(ada)] == of_old_agent
    await calls.submit(ada, "order", unchecked_by_old)
    with pytest.raises(InvalidInput, match="count"):
        await calls.submit(ada, "order", {"first": {}, "count": "x"})
