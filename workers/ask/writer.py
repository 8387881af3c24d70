"""The writer agent, which streams an answer from the OpenAI-compatible server at `ASK_WRITER_URL`."""

import os
from collections.abc import AsyncIterator
from typing import Any

import openai

from streammesh import Agent, Reject

agent = Agent("writer", slots=4)


@agent.capability("write-answer", retries=2, timeout=600, result="".join)
async def write_answer(question: str, passages: list[dict[str, Any]]) -> AsyncIterator[str]:
    # The address and the key come from the environment, because payloads are untrusted and are stored in Redis.
    url, key, model = (os.environ.get(name) for name in ("ASK_WRITER_URL", "ASK_WRITER_KEY", "ASK_WRITER_MODEL"))
    if not url:
        raise Reject("the writer has no server; set ASK_WRITER_URL")
    sources = "\n\n".join(f"From {passage['path']}:\n{passage['text']}" for passage in passages)
    prompt = f"{sources}\n\nAnswer briefly, from these passages alone. If they have no answer, say so.\n{question}"
    try:
        async with openai.AsyncOpenAI(base_url=url, api_key=key or "none", max_retries=0) as client:
            models = [model] if model else [item.id async for item in client.models.list()]
            if len(models) != 1:
                raise Reject(f"the server has {len(models)} models; choose one with --model or ASK_WRITER_MODEL")
            chunks = await client.chat.completions.create(
                model=models[0], messages=[{"role": "user", "content": prompt}], max_completion_tokens=2000, stream=True
            )
            async for chunk in chunks:
                if chunk.choices and (text := chunk.choices[0].delta.content):
                    yield text
    except openai.APIStatusError as error:
        # The server's own message can quote the key.
        raise ConnectionError(f"the server answered with HTTP status {error.status_code}") from None
