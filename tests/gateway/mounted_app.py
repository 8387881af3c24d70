"""An application for uvicorn that mounts a gateway as the docs show, and also has a stream of its own."""

import asyncio
from contextlib import asynccontextmanager

from sse_starlette import EventSourceResponse
from starlette.applications import Starlette
from starlette.routing import Mount, Route

from streammesh import Mesh
from streammesh.gateway import Gateway

mesh = Mesh.connect()
gateway = Gateway(mesh, expose=["*"], identify=lambda request: "ada", protocols=["http", "mcp", "a2a"])


@asynccontextmanager
async def lifespan(app):
    async with mesh, gateway:
        yield


async def news(request):
    async def endless():
        yield "hello"
        await asyncio.Event().wait()

    return EventSourceResponse(endless())


app = Starlette(routes=[*gateway.well_known, Route("/news", news), Mount("/mesh", gateway)], lifespan=lifespan)
