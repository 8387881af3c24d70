"""Uses `a2a-sdk` 0.3 for a question and a cancellation, blocking and streaming, and prints what it saw."""

import asyncio
import json
import sys
from uuid import uuid4

import httpx
from a2a.client import A2ACardResolver, ClientConfig, ClientFactory
from a2a.types import Message, TaskIdParams


async def send(client, text, **fields):
    message = Message(message_id=str(uuid4()), role="user", parts=[{"kind": "text", "text": text}], **fields)
    return [task async for task, _ in client.send_message(message)][-1]


async def main(url, token):
    seen = []
    async with httpx.AsyncClient(headers={"authorization": f"Bearer {token}"}, timeout=60, trust_env=False) as http:
        card = await A2ACardResolver(http, url).get_agent_card()
        for streaming in (False, True):
            client = ClientFactory(ClientConfig(httpx_client=http, streaming=streaming)).create(card)
            first, second = [await send(client, "{}", metadata={"skill": "refund"}) for _ in range(2)]
            done = await send(client, "no", task_id=first.id)
            await client.cancel_task(TaskIdParams(id=second.id))
            seen += [first.status.message.parts[0].root.text, done.artifacts[0].parts[0].root.text]
        seen.append(len((await client.get_card()).skills))
    sys.stdout.write(json.dumps(seen))


asyncio.run(main(*sys.argv[1:]))
