"""The adapter for the OpenAI Agents SDK, compared with Runner.run."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Question, Run, current_run
from streammesh.errors import ConfigError, RunCancelled, RunFailed, StepFailed
from streammesh.testing import assert_replays
from tests.integrations.kills import results_despite_kills
from tests.runs.retry_bank import Bank, Payee, each
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.full
JOURNAL = Path(__file__).with_name("journals") / "openai_agents.jsonl"
Execute = Callable[[Callable[[Run], Awaitable[Any]]], Awaitable[Any]]


@pytest.fixture
def serve(serve: Serve, replayed: bool) -> Serve:
    """Makes each test that starts an agent run both ways."""
    return serve


@pytest.fixture
def execute(mesh: Mesh, serve: Serve) -> Execute:
    """Runs a workflow, checks that a replay has the same result, and returns the result."""

    async def execute(workflow: Callable[[Run], Awaitable[Any]]) -> Any:
        host = Agent("host")
        host.workflow("flow")(workflow)
        await serve(host)
        handle = await mesh.start("flow", id="flow")
        result = await handle.result(timeout=60)
        await asyncio.to_thread(assert_replays, host, await handle.history(), id="flow")
        return result

    return execute


async def questions(mesh: Mesh, count: int) -> list[Question]:
    async def asked() -> list[Question]:
        found = await mesh.inbox.questions()
        return found if len(found) == count else []

    return await eventually(asked, what=f"{count} questions are open")


async def test_durable_run_sends_the_same_model_requests_as_the_plain_sdk(
    kit: Any, sdk: Any, mesh: Mesh, serve: Serve
) -> None:
    plain, durable = kit.Provider(kit.TICKET), kit.Provider(kit.TICKET)
    triage = kit.support_agents()
    result = await sdk.Runner.run(triage, "help", run_config=plain.config)
    state = result.to_state()
    state.approve(result.interruptions[0])
    state.reject(result.interruptions[1])
    result = await sdk.Runner.run(triage, state, run_config=plain.config)
    ran = sorted(kit.ran)
    kit.ran.clear()

    first = kit.worker(triage, durable, approvals_to="finance")
    await serve(first)
    handle = await mesh.start("ticket", id="ticket")
    asked = await questions(mesh, 2)
    first.stop()

    async def gone() -> bool:
        return not await mesh.agents()

    await eventually(gone)
    assert sorted((question.to, question.text) for question in asked) == [
        ("finance", f'Allow Billing to call refund?\n{{"amount": {amount}}}') for amount in (5, 900)
    ]
    for question in asked:
        await mesh.inbox.answer(question.id, "reject" if "900" in question.text else "approve")
    added = sdk.function_tool(lambda: "new", name_override="added")
    await serve(kit.worker(kit.support_agents(added), durable, approvals_to="finance"))

    assert await handle.result(timeout=60) == [{"refunded": True}, "Billing", result.context_wrapper.usage.total_tokens]
    assert durable.requests[-1]["tools"].pop(1)["name"] == "added"
    assert durable.requests == plain.requests
    assert sorted(kit.ran) == ran


def test_previously_recorded_journal_replays_without_model_or_tool_calls(kit: Any) -> None:
    """Never record this journal again: it stands for the open runs of users who upgrade."""
    provider = kit.Provider([])
    assert_replays(kit.worker(kit.support_agents(), provider, approvals_to="finance"), JOURNAL, id="ticket")
    assert provider.requests == kit.ran == []


async def test_an_unanswered_approval_is_rejected(kit: Any, sdk: Any, execute: Execute) -> None:
    provider = kit.Provider([[kit.call("refund", "r", amount=1, note="\x01" * 9000)], [kit.say("sorry")]])

    async def flow(run: Run) -> str:
        agent = sdk.Agent("a", tools=[kit.refund])
        return (await kit.run_agent(run, agent, "x", run_config=provider.config, approval_timeout=0.05)).final_output

    assert await execute(flow) == "sorry"
    assert (kit.outputs(provider.requests[1]), kit.ran) == (["The tool call was not approved in time."], [])


async def test_tool_argument_sent_as_a_string_instead_of_an_int_does_not_bypass_approval(
    kit: Any, sdk: Any, execute: Execute
) -> None:
    async def is_large(context: Any, arguments: dict[str, Any], call_id: str) -> bool:
        return arguments["amount"] == 900

    @sdk.function_tool(needs_approval=is_large)
    def pay(amount: int) -> str:
        return "paid"

    calls = [kit.call("pay", f"p{n}", amount=amount) for n, amount in enumerate((5, 900, "900"))]
    provider = kit.Provider([calls, [kit.say("done")]])

    async def flow(run: Run) -> None:
        await kit.run_agent(run, sdk.Agent("a", tools=[pay]), "x", run_config=provider.config, approval_timeout=0.05)

    await execute(flow)
    assert [output == "paid" for output in kit.outputs(provider.requests[1])] == [True, False, False]


async def test_errors_keep_their_types_in_a_replay(kit: Any, sdk: Any, mesh: Mesh, execute: Execute) -> None:
    @sdk.function_tool(timeout=0.01, timeout_behavior="raise_exception")
    async def hang() -> None:
        await asyncio.Event().wait()

    provider = kit.Provider([503, kit.httpx2.ReadTimeout("slow"), [kit.call("hang", "h")]])
    provider.config.model_settings = sdk.ModelSettings(retry=sdk.ModelRetrySettings(max_retries=0))

    async def flow(run: Run) -> list[Any]:
        seen: list[Any] = []
        for _ in range(3):
            try:
                await kit.run_agent(run, sdk.Agent("a", tools=[hang]), "x", run_config=provider.config)
            except kit.openai.InternalServerError as error:
                seen.append([error.status_code, error.code, dict(error.response.headers)])
            except kit.openai.APITimeoutError:
                seen.append("model timeout")
            except sdk.ToolTimeoutError as error:
                seen.append(error.tool_name)
        return seen

    assert await execute(flow) == [[503, "busy", {"retry-after-ms": "10"}], "model timeout", "hang"]
    assert "secret" not in str(await mesh.run("flow").history())


async def test_the_retry_and_timeout_settings_of_the_sdk_work(kit: Any, sdk: Any, execute: Execute) -> None:
    provider = kit.Provider([503, kit.httpx2.ConnectError("down"), [kit.say("done")]])
    policy = sdk.retry_policies.any(sdk.retry_policies.http_status([503]), sdk.retry_policies.network_error())
    retry = sdk.ModelRetrySettings(max_retries=2, backoff={"initial_delay": 0.05}, policy=policy)
    model = sdk.OpenAIResponsesModel("gpt-5", provider.client)
    agent = sdk.Agent("a", model=model, model_settings=sdk.ModelSettings(retry=retry, timeout=60))

    async def flow(run: Run) -> str:
        return (await kit.run_agent(run, agent, "x")).final_output

    assert await execute(flow) == "done"
    assert len(provider.requests) == 3


async def test_run_retry_reuses_a_model_response_only_if_the_prompt_is_unchanged(
    kit: Any, sdk: Any, mesh: Mesh, serve: Serve
) -> None:
    host, effects = Agent("host"), []

    @host.capability("charge", retries=0)
    async def charge() -> None:
        if not effects:
            raise ConnectionError

    def echo(request: dict[str, Any]) -> list[Any]:
        effects.append(request["input"][0]["content"])
        return [kit.say(effects[-1])]

    llm, config = sdk.Agent("writer"), kit.Provider(echo).config

    async def say(prompt: str) -> str:
        return (await kit.run_agent(current_run(), llm, prompt, run_config=config)).final_output

    @host.workflow("ticket")
    async def ticket(run: Run) -> list[str]:
        try:
            await run.call("charge")
        except StepFailed:
            await say("audit")
            await say("apologize")
            raise
        return [await say("audit"), await say("confirm")]

    await serve(host)
    handle = await mesh.start("ticket")
    with pytest.raises(RunFailed):
        await handle.result(30)
    await handle.retry()
    assert await handle.result(30) == ["audit", "confirm"]
    assert effects == ["audit", "apologize", "confirm"]


@pytest.mark.parametrize("fault", ["invalid answer", "outage"])
async def test_run_retry_repeats_the_failed_model_request_with_a_fresh_retry_budget(
    kit: Any, sdk: Any, mesh: Mesh, serve: Serve, fault: str
) -> None:
    faults = [[kit.say('{"refunded": ')]] if fault == "invalid answer" else [500, 500]
    provider = kit.Provider(
        [[kit.call("lookup", "c", kind="none")], *faults, 500, [kit.say('{"response": {"refunded": true}}')]]
    )
    settings = sdk.ModelSettings(retry=sdk.ModelRetrySettings(max_retries=1, policy=lambda context: True))
    llm, host = sdk.Agent("a", tools=[kit.lookup], output_type=kit.Verdict, model_settings=settings), Agent("host")

    @host.workflow("ticket")
    async def ticket(run: Run) -> bool:
        return (await kit.run_agent(run, llm, "x", run_config=provider.config)).final_output.refunded

    await serve(host)
    handle = await mesh.start("ticket")
    with pytest.raises(RunFailed):
        await handle.result(30)
    await handle.retry()
    assert (await handle.result(30), kit.ran) == (True, ["none"])


async def test_run_retry_does_not_mix_up_llm_agents_with_different_contexts(
    kit: Any, sdk: Any, mesh: Mesh, serve: Serve
) -> None:
    bank = Bank("b")

    async def refund(context: Any, arguments: str) -> str:
        return await bank.pay(context.context)

    llm = sdk.Agent("a", tools=[sdk.FunctionTool("refund", "", {}, refund)])
    config = kit.Provider(lambda request: [*map(kit.say, kit.outputs(request))] or [kit.call("refund", "c")]).config

    async def flow(run: Run) -> list[str]:
        async def process(name: str) -> str:
            await run.call("verify", name=name)
            return (await kit.run_agent(run, llm, "Refund", run_config=config, context=Payee(name))).final_output

        return await each("abc", process)

    handle = await bank.fail(mesh, serve, flow)
    await bank.retry(handle)
    assert (await handle.result(), bank.effects) == ([f"receipt for {name}" for name in "abc"], ["a", "c", "b"])


async def test_run_retry_does_not_mix_up_equal_tool_calls_from_different_conversations(
    kit: Any, sdk: Any, mesh: Mesh, serve: Serve
) -> None:
    host, outage, sent = Agent("host"), {"a"}, []

    def respond(request: dict[str, Any]) -> Any:
        if request["input"][0]["content"] in outage:
            return 400
        return [kit.say(kit.outputs(request)[0])] if kit.outputs(request) else [kit.call("send", "call_0")]

    async def send(context: Any, arguments: str) -> str:
        sent.append(context.context)
        return context.context

    llm, provider = sdk.Agent("a", tools=[sdk.FunctionTool("send", "", {}, send)]), kit.Provider(respond)

    @host.workflow("ticket")
    async def ticket(run: Run) -> list[str]:
        results, errors = [], []
        for name in "abc":
            try:
                result = await kit.run_agent(run, llm, name, run_config=provider.config, context=name)
                results.append(result.final_output)
            except kit.openai.APIError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("some tickets failed", errors)
        return results

    await serve(host)
    handle = await mesh.start("ticket")
    with pytest.raises(RunFailed):
        await handle.result(30)
    outage.clear()
    await handle.retry()
    assert (await handle.result(30), sent, len(provider.requests)) == (["a", "b", "c"], ["b", "c", "a"], 7)


async def test_replay_does_not_add_duplicate_items_to_the_sdk_session(kit: Any, sdk: Any, execute: Execute) -> None:
    provider, session = kit.Provider([[kit.say("one")], [kit.say("two")]]), sdk.SQLiteSession("chat")

    async def flow(run: Run) -> None:
        agent = sdk.Agent("a", tools=[kit.lookup])
        for text in ("first", "second"):
            agent = (await kit.run_agent(run, agent, text, run_config=provider.config, session=session)).last_agent

    await execute(flow)
    assert (len(provider.requests[1]["input"]), len(await session.get_items())) == (3, 4)
    session.close()


async def test_llm_agent_used_as_a_tool_is_journaled_as_one_step(
    kit: Any, sdk: Any, mesh: Mesh, execute: Execute
) -> None:
    provider = kit.Provider([[kit.call("expert", "e", input="?")], [kit.say("inner")], [kit.say("outer")]])
    agent = sdk.Agent("a", tools=[sdk.Agent("b").as_tool("expert", "Ask an expert.")])

    async def flow(run: Run) -> str:
        return (await kit.run_agent(run, agent, "x", run_config=provider.config)).final_output

    assert await execute(flow) == "outer"
    assert kit.outputs(provider.requests[2]) == ["inner"]
    paths = [record["path"] for record in await mesh.run("flow").history() if record["what"] == "step"]
    assert paths[1:] == ["openai-a:model.0", "openai-a:tool.expert.0", "openai-a:model.1"]


async def test_replay_does_not_export_tracing_spans_again(
    kit: Any, sdk: Any, execute: Execute, replayed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    exported: list[Any] = []
    exporter = type("Exporter", (), {"export": staticmethod(exported.extend)})()
    processor = import_module("agents.tracing.processors").BatchTraceProcessor(exporter)
    provider = kit.Provider([[kit.call("lookup", "l", kind="none")], [kit.say("done")]])

    async def flow(run: Run) -> None:
        await kit.run_agent(run, sdk.Agent("a", tools=[kit.lookup]), "x", run_config=provider.config)

    sdk.set_trace_processors([processor])
    try:
        await execute(flow)
    finally:
        sdk.set_trace_processors([])
        processor.shutdown()
    kinds = [item.span_data.type for item in exported if hasattr(item, "span_data")]
    # A replay does not resume the trace.
    assert (kinds.count("response"), kinds.count("function")) == ((0, 0) if replayed else (2, 1))
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


async def test_unsupported_sdk_feature_fails_the_run_with_an_error_that_names_the_feature(
    kit: Any, sdk: Any, mesh: Mesh, serve: Serve
) -> None:
    provider = kit.Provider([[kit.call("expert", "e", input="?")], [kit.call("refund", "r", amount=1)]])
    shell = sdk.Agent("shell", tools=[sdk.LocalShellTool(executor=print)])
    typed = sdk.FunctionTool("typed", "", {}, print, output_json_schema={"type": "object", "properties": {}})
    session = sdk.OpenAIConversationsSession(openai_client=provider.client)
    cases = {
        "LocalShellTool (agent 'shell')": (sdk.Agent("a", handoffs=[shell]), {}),
        "SandboxAgent": (import_module("agents.sandbox").SandboxAgent("a"), {}),
        "RealtimeAgent": (import_module("agents.realtime").RealtimeAgent("a"), {}),
        "the output schema of tool 'typed'": (sdk.Agent("a", tools=[typed]), {}),
        "OpenAIConversationsSession": (sdk.Agent("a"), {"session": session}),
        "approvals inside Agent.as_tool": (
            sdk.Agent("a", tools=[sdk.Agent("b", tools=[kit.refund]).as_tool("expert", "")]),
            {},
        ),
    }
    host = Agent("host")

    @host.workflow("flow")
    async def flow(run: Run, case: str) -> None:
        await kit.run_agent(run, cases[case][0], "x", run_config=provider.config, **cases[case][1])

    await serve(host)
    for case in cases:
        with pytest.raises(RunFailed) as failure:
            await (await mesh.start("flow", case=case)).result(timeout=60)
        assert f"run_agent does not support {case}" in str(failure.value)
    assert kit.ran == []
    with pytest.raises(ConfigError, match="from workflow code"):
        await kit.run_agent(object(), shell, "x")


async def test_cancelling_the_run_stops_the_llm_agent_during_a_tool_call(
    kit: Any, sdk: Any, mesh: Mesh, serve: Serve
) -> None:
    started = asyncio.Event()

    @sdk.function_tool
    async def hang() -> None:
        started.set()
        await asyncio.Event().wait()

    provider = kit.Provider([[kit.call("hang", "h")]])
    await serve(kit.worker(sdk.Agent("a", tools=[hang]), provider))
    handle = await mesh.start("ticket")
    await started.wait()
    await handle.cancel()
    with pytest.raises(RunCancelled):
        await handle.result(timeout=60)
    assert len(provider.requests) == 1


@pytest.mark.costly
@pytest.mark.parametrize("runs", [3, pytest.param(10, marks=pytest.mark.slow)])
async def test_completed_model_and_tool_calls_are_not_repeated_after_the_agent_is_killed(
    mesh: Mesh, tmp_path: Path, runs: int
) -> None:
    results = await results_despite_kills(mesh, "tests.integrations.openai_support:agent", tmp_path / "calls", runs)
    assert results == [str(sum(n * n for n in range(36)))] * runs
