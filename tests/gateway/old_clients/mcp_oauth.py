"""Signs in with `mcp` 1.x, which knows only the gateway's URL. It makes a call, fills in a form and cancels."""

import asyncio
import json
import sys

import httpx
from mcp import ClientSession
from mcp.client.auth import OAuthClientProvider
from mcp.client.streamable_http import streamable_http_client
from mcp.shared.auth import OAuthClientMetadata
from mcp.types import CancelledNotification, ClientNotification, ElicitResult


class User:
    """The token storage and the browser."""

    tokens = client = redirect = None

    async def get_tokens(self):
        return self.tokens

    async def set_tokens(self, tokens):
        self.tokens = tokens

    async def get_client_info(self):
        return self.client

    async def set_client_info(self, client):
        self.client = client

    async def visit(self, url):
        async with httpx.AsyncClient(trust_env=False, timeout=60) as browser:
            self.redirect = httpx.URL((await browser.get(url)).headers["location"]).params

    async def callback(self):
        return self.redirect["code"], self.redirect["state"]

    async def agree(self, context, params):
        return ElicitResult(action="accept", content={"answer": "yes"})


async def main(url):
    user, about = User(), OAuthClientMetadata(redirect_uris=["http://127.0.0.1/callback"])
    auth = OAuthClientProvider(url, about, user, user.visit, user.callback)
    async with (
        httpx.AsyncClient(auth=auth, trust_env=False, timeout=60) as http,
        streamable_http_client(url, http_client=http) as (read, write, _),
        ClientSession(read, write, elicitation_callback=user.agree) as session,
    ):
        await session.initialize()
        results = [await session.call_tool("add", {"a": 1, "b": 2}), await session.call_tool("approve", {"amount": 5})]
        running = asyncio.Queue()
        slow = asyncio.create_task(session.call_tool("slow", progress_callback=lambda *update: running.put(update)))
        id = session._request_id
        await running.get()
        await session.send_notification(ClientNotification(CancelledNotification(params={"requestId": id})))
        # This client sends in order, so the notification has arrived when the ping returns.
        await session.send_ping()
        slow.cancel()
    sys.stdout.write(json.dumps([json.loads(result.content[0].text) for result in results]))


asyncio.run(main(sys.argv[1]))
