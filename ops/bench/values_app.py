"""The agent, the gateway and the client of the `values` groups: ``python -m ops.bench.values_app ROLE URL OPTIONS``.

It may run with the package of an older commit, so it uses only the released API. For each `Work` on its input, the
client works for a moment, checks the results, and prints the number of tasks or steps.
"""

from __future__ import annotations

import http.client
import json
import logging
import socket
import sys
from collections.abc import Callable
from typing import Any

import uvloop

import streammesh.sync
from ops.bench.value_shapes import SHAPES, Shape
from ops.bench.value_turns import Work, expect, take_turns
from streammesh import Agent, Mesh, Run

TOKEN = "a-token-that-is-long-enough-for-a-gateway"
HEADERS = {"tenant": "acme", "request": "r-17", "source": "web"}
TIMEOUT = 120.0
STEPS = 5

agent = Agent("values")


def _unchanged(value: Any) -> Any:
    return value


class Handlers:
    """The handlers of one shape. They have annotations if ``typed``, and otherwise convert by hand."""

    def __init__(self, name: str, shape: Shape, typed: bool) -> None:
        self.prefix = f"{name}_{'typed' if typed else 'by_hand'}"
        self.shape = shape
        self.dump = dump = _unchanged if typed else shape.dump
        self.load = load = _unchanged if typed else shape.load
        annotation = shape.annotation if typed else Any

        async def argument(value: Any) -> int:
            return int(type(load(value)) is type(shape.value))

        async def result(value: int) -> Any:
            return dump(shape.value)

        async def both(value: Any) -> Any:
            return dump(load(value))

        async def flow(run: Run, direction: str, local: bool) -> None:
            handler = self.handlers[direction]
            for _ in range(STEPS):
                value = self.argument(direction)
                reply = await (run.step(handler, value) if local else run.call(handler, value=value))
                self.read(direction, reply)

        self.handlers = {
            "argument": self._declare(argument, annotation, int),
            "result": self._declare(result, int, annotation),
            "both": self._declare(both, annotation, annotation),
        }
        self.flow = agent.workflow(f"{self.prefix}_flow")(flow)

    def _declare(self, handler: Callable[..., Any], takes: Any, returns: Any) -> Any:
        handler.__annotations__ = {"value": takes, "return": returns}
        # A local step must be defined in a module.
        handler.__name__ = handler.__qualname__ = f"{self.prefix}_{handler.__name__}"
        globals()[handler.__name__] = handler
        return agent.capability(handler.__name__)(handler)

    def argument(self, direction: str) -> Any:
        return 1 if direction == "result" else self.dump(self.shape.value)

    def read(self, direction: str, reply: Any) -> Any:
        return reply if direction == "argument" else self.load(reply)


HANDLERS = {(name, typed): Handlers(name, shape, typed) for name, shape in SHAPES.items() for typed in (True, False)}


class Client:
    """Does one batch of a `Work` through each interface."""

    def __init__(self, mesh: Mesh, blocking: streammesh.sync.Mesh, port: int) -> None:
        self.mesh: Any = mesh
        self.blocking: Any = blocking
        self.http = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
        # An HTTP caller has JSON, whatever the handler declares.
        self.data = {name: shape.dump(shape.value) for name, shape in SHAPES.items()}

    async def batch(self, work: Work) -> tuple[int, Any]:
        """Return the number of tasks or steps, and the last result."""
        handlers, direction = HANDLERS[work.shape, work.typed], work.direction
        handler = handlers.handlers[direction]
        if work.interface in ("run.call", "run.step"):
            run = await self.mesh.start(handlers.flow, direction=direction, local=work.interface == "run.step")
            return STEPS, await run.result(timeout=TIMEOUT)
        if work.interface == "HTTP call":
            return 1, self.post(f"{handlers.prefix}_{direction}", 1 if direction == "result" else self.data[work.shape])
        if work.interface == "async call":
            return 1, handlers.read(direction, await self.mesh.call(handler, value=handlers.argument(direction)))
        if work.interface == "sync call":
            return 1, handlers.read(direction, self.blocking.call(handler, value=handlers.argument(direction)))
        payloads = [{"value": handlers.argument(direction)} for _ in range(handlers.shape.batch)]
        tasks = await self.mesh.enqueue_many(handler, payloads, headers=HEADERS if work.headers else None)
        replies = await self.mesh.results(work.awaited(tasks), timeout=TIMEOUT)
        return len(tasks), [handlers.read(direction, reply) for reply in replies][-1]

    def post(self, name: str, value: Any) -> Any:
        headers = {"authorization": f"Bearer {TOKEN}", "content-type": "application/json"}
        self.http.request("POST", f"/v1/start/{name}?wait=60", json.dumps({"value": value}).encode(), headers)
        reply = json.load(self.http.getresponse())
        if "result" not in reply:
            raise RuntimeError(f"the gateway replied {reply}")
        return reply["result"]

    def check(self, work: Work, result: Any) -> None:
        if work.interface == "HTTP call" and work.direction != "argument":
            result = SHAPES[work.shape].load(result)
        if not work.interface.startswith("run."):
            expect(work, result)


async def client(url: str, port: int) -> None:
    with streammesh.sync.Mesh.connect(url) as blocking:
        async with Mesh.connect(url) as mesh:
            # The gateway offers only what an agent has published.
            await mesh.call("dict_typed_argument", value={})
            print(json.dumps(streammesh.__file__), flush=True)
            caller = Client(mesh, blocking, port)
            await take_turns(caller.batch, caller.check)


async def gateway(url: str) -> None:
    import uvicorn

    from streammesh.gateway import Gateway

    with socket.create_server(("127.0.0.1", 0)) as listening:
        async with Mesh.connect(url) as mesh, Gateway(mesh, expose=["*"], tokens={TOKEN: "bench"}) as app:
            print(listening.getsockname()[1], flush=True)
            config = uvicorn.Config(app, lifespan="off", access_log=False, timeout_keep_alive=3600)
            await uvicorn.Server(config).serve([listening])


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    role, url, options = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
    if role == "agent":
        agent.run(url)
    else:
        uvloop.run(gateway(url) if role == "gateway" else client(url, **options))
