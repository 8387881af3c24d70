"""Retries, permits, fallbacks and credentials, with the real OpenAI client on an in-process transport."""

import contextlib
import logging

import pytest

from streammesh import Agent
from streammesh.errors import RunFailed
from tests.integrations.both_ways import both_ways, effects

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("short_backoff")]
KEY = "key-in-no-known-format"


@pytest.fixture
def provider(apps, monkeypatch):
    """Returns a model that answers with the given HTTP statuses, and repeats the last one."""
    import httpx2
    import openai
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    monkeypatch.setattr(apps.pydantic_ai.models, "ALLOW_MODEL_REQUESTS", True)

    def model(name, *statuses, headers=None):
        def respond(request):
            status = statuses[min(effects.count(name), len(statuses) - 1)]
            effects.append(name)
            choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": name}}
            answer = {"id": "1", "created": 1, "model": name, "object": "chat.completion", "choices": [choice]}
            body = answer if status == 200 else {"error": {"message": f"not with {KEY}"}}
            return httpx2.Response(status, json=body, headers={"retry-after-ms": "1", **(headers or {})})

        http = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
        return OpenAIChatModel(
            name, provider=OpenAIProvider(openai_client=openai.AsyncOpenAI(api_key=KEY, http_client=http))
        )

    return model


@pytest.fixture
def permits():
    agent = Agent("permits")

    @agent.capability("permit")
    async def permit():
        effects.append("permit")

    return agent


@pytest.mark.parametrize(
    ("case", "requests"),
    [
        ("alone", ["main"] * 3),
        ("told not to retry", ["main"]),
        ("fallback", ["main", "backup", "backup"]),
        ("fallback for other errors", ["main"] * 3),
        ("retry capability", ["main"] * 2),
    ],
)
async def test_each_http_request_has_a_permit_and_only_one_layer_retries(apps, mesh, provider, permits, case, requests):
    from pydantic_ai.capabilities import ModelFallback, RetryOnModelErrors

    main = provider("main", 429, headers={"x-should-retry": "false"} if case == "told not to retry" else {})
    backup = provider("backup", 503, 200)
    capabilities = {
        "fallback": [ModelFallback(backup)],
        "fallback for other errors": [ModelFallback(backup, fallback_on=(KeyError,))],
        "retry capability": [RetryOnModelErrors(max_attempts=2)],
    }.get(case, [])
    durability = apps.MeshDurability(retries=2, permit="permit", models={"backup": backup})
    llm = apps.pydantic_ai.Agent(main, name="a", capabilities=[*capabilities, durability])

    async def flow(run):
        with contextlib.suppress(apps.pydantic_ai.ModelHTTPError):
            return apps.serialized(await llm.run("x"))

    assert bool(await both_ways(mesh, flow, permits)) == (case == "fallback")
    assert effects == [effect for request in requests for effect in ("permit", request)]


@pytest.mark.parametrize("case", ["fails", "streams", "falls back", "all fail", "sub-agent"])
async def test_api_key_in_a_provider_error_is_neither_stored_nor_logged(
    apps, mesh, serve, provider, caplog, replayed, case, monkeypatch
):
    from pydantic_ai.models.fallback import FallbackModel

    if case == "sub-agent":
        monkeypatch.setenv("PROVIDER_API_KEY", KEY)
    caplog.set_level(logging.DEBUG, "streammesh")
    model = provider("main", 401)

    async def consult() -> None:
        await apps.pydantic_ai.Agent(model).run("x")

    chosen = {
        "falls back": FallbackModel(model, provider("backup", 200)),
        "all fail": FallbackModel(model, provider("backup", 401)),
        "sub-agent": apps.scripted([("consult", {})]),
    }.get(case, model)
    await serve(apps.hosting(apps.durable(chosen, consult, stream=case == "streams")))
    handle = await mesh.start("ticket")
    with contextlib.suppress(RunFailed):
        await handle.result(60)
    written = f"{await handle.history()} {(await handle.head()).fields} {caplog.text}"
    assert "not with [redacted]" in written
    assert KEY not in written
