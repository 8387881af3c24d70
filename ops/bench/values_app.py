"""The agent and the client of the `values` group: ``python -m ops.bench.values_app ROLE URL OPTIONS``.

It may run with the package of an older commit, so it uses only the released API. For each `Work` on its input, the
client works for a moment, checks the results, and prints the number of tasks.
"""

from __future__ import annotations

import json
import logging
import sys
from typing import Any

import uvloop

import streammesh
from ops.bench.value_shapes import SHAPES, Shape
from ops.bench.value_turns import AWAITED, Work, take_turns
from streammesh import Agent, Mesh

HEADERS = {"tenant": "acme", "request": "r-17", "source": "web"}
TIMEOUT = 120.0

agent = Agent("values")


def _declare(name: str, shape: Shape) -> Any:
    async def handler(value: Any) -> int:
        return int(type(value) is type(shape.value))

    handler.__annotations__ = {"value": shape.annotation, "return": int}
    return agent.capability(name)(handler)


HANDLERS = {name: _declare(name, shape) for name, shape in SHAPES.items()}


async def client(url: str) -> None:
    async def batch(work: Work) -> tuple[int, Any]:
        shape = SHAPES[work.shape]
        payloads = [{"value": shape.value} for _ in range(shape.batch)]
        tasks = await mesh.enqueue_many(HANDLERS[work.shape], payloads, headers=HEADERS if work.headers else None)
        return len(tasks), (await mesh.results(tasks[-AWAITED:], timeout=TIMEOUT))[-1]

    async with Mesh.connect(url) as mesh:
        print(json.dumps(streammesh.__file__), flush=True)
        await take_turns(batch)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    role, url = sys.argv[1:3]
    if role == "agent":
        agent.run(url)
    else:
        uvloop.run(client(url))
