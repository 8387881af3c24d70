"""Sessions, usage, contexts, credentials and attachments in the OpenAI Agents adapter."""

import hashlib
import logging

import pytest

from streammesh import Agent
from streammesh.errors import RunFailed
from tests.integrations.both_ways import both_ways, finish

pytestmark = pytest.mark.full


async def test_in_memory_session_has_the_whole_conversation_after_a_replay(kit, sdk, mesh):
    config = kit.Provider(lambda request: [kit.say(str(len(request["input"])))]).config

    async def flow(run):
        llm, session = sdk.Agent("a"), sdk.SQLiteSession("chat")
        return [
            (await kit.run_agent(run, llm, text, session=session, run_config=config)).final_output for text in "abc"
        ]

    assert await both_ways(mesh, flow) == ["1", "3", "5"]


async def test_usage_of_agents_as_tools_equals_that_without_the_adapter(kit, sdk, mesh):
    def respond(request):
        asks = request["tools"] and not kit.outputs(request)
        return [kit.call("expert", id, input="?") for id in "12"] if asks else [kit.say("done")]

    llm, config = sdk.Agent("a", tools=[sdk.Agent("b").as_tool("expert", "")]), kit.Provider(respond).config

    async def flow(run):
        return kit.serialized(await kit.run_agent(run, llm, "x", run_config=config))

    assert await both_ways(mesh, flow) == kit.serialized(await sdk.Runner.run(llm, "x", run_config=config))


async def test_context_of_a_plain_class_keeps_its_changes(kit, sdk, mesh):
    class Cart:
        def __init__(self):
            self._items = []

    async def add(context, arguments):
        context.context._items.append("pen")

    config = kit.Provider(lambda request: [kit.say("") if kit.outputs(request) else kit.call("add", "1")]).config

    async def flow(run):
        llm, cart = sdk.Agent("a", tools=[sdk.FunctionTool("add", "", {}, add)]), Cart()
        await kit.run_agent(run, llm, "x", context=cart, run_config=config)
        return cart._items

    assert await both_ways(mesh, flow) == ["pen"]


async def test_retry_policy_replaces_the_clients_retries_and_the_key_is_redacted(
    kit, sdk, mesh, serve, replayed, caplog
):
    caplog.set_level(logging.INFO)
    provider = kit.Provider(lambda request: 429)
    # The provider's error message is "overloaded".
    model = sdk.OpenAIResponsesModel("gpt-5", provider.client.with_options(api_key="overloaded", max_retries=2))
    retry = sdk.ModelRetrySettings(max_retries=1, policy=lambda context: True)
    await serve(kit.worker(sdk.Agent("a", model=model, model_settings=sdk.ModelSettings(retry=retry)), provider))
    handle = await mesh.start("ticket")
    with pytest.raises(RunFailed, match="redacted"):
        await handle.result(60)
    assert len(provider.requests) == 2
    assert "overloaded" not in f"{await handle.history()} {(await handle.head()).fields} {caplog.text}"


async def test_attachment_is_digested_once_per_execution_and_stays_out_of_the_journal(
    kit, sdk, mesh, serve, replayed, monkeypatch
):
    hashed, host, image = [], Agent("host"), "data:image/png;base64," + "AAAA" * 50_000
    for module in ("integrations.llm.retry_keys", "runs.engine.call_digest"):
        monkeypatch.setattr(
            f"streammesh.{module}.sha256", lambda text: hashed.append(hashed.pop() + len(text)) or hashlib.sha256(text)
        )
    provider = kit.Provider([*([kit.call("lookup", id, kind="none")] for id in "123"), [kit.say("done")]])

    @host.workflow("ticket")
    async def ticket(run):
        hashed.append(0)
        prompt = [{"role": "user", "content": [{"type": "input_image", "image_url": image}]}]
        await kit.run_agent(run, sdk.Agent("a", tools=[kit.lookup]), prompt, run_config=provider.config)

    await serve(host)
    await finish(mesh, handle := await mesh.start("ticket"))
    assert len(image) <= max(hashed) < 1.2 * len(image)
    assert (len(hashed) > 1) == replayed
    assert len(str(await handle.history())) < len(image) / 5
