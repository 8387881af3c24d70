"""Uses `mcp` 1.x for calls, a form and a cancellation, and prints what it saw."""

import asyncio
import json
import sys

import httpx
from mcp import ClientSession, types
from mcp.client.streamable_http import streamable_http_client


async def main(url, token):
    seen, sent = [], []

    async def fill_in(context, form):
        seen.append(form.message)
        return types.ElicitResult(action="accept", content={"answer": "no"})

    async def record(request):
        sent.append(request.content)

    async def stop(*progress):
        # This version sends no notification when its task is cancelled.
        params = types.CancelledNotificationParams(requestId=next(json.loads(b)["id"] for b in sent if b'"hold"' in b))
        await session.send_notification(types.ClientNotification(types.CancelledNotification(params=params)))

    headers = {"authorization": f"Bearer {token}"}
    async with (
        httpx.AsyncClient(headers=headers, timeout=60, trust_env=False, event_hooks={"request": [record]}) as http,
        streamable_http_client(url, http_client=http) as (read, write, _),
        ClientSession(read, write, elicitation_callback=fill_in) as session,
    ):
        await session.initialize()
        for name in ("ticket", "mistyped", "refund"):
            seen.append((await session.call_tool(name)).structuredContent)
        await session.call_tool("hold", progress_callback=stop)
    sys.stdout.write(json.dumps(seen))


asyncio.run(main(*sys.argv[1:]))
