"""Pydantic AI agents in workflows. The framework is imported inside the tests, because that takes seconds."""

import asyncio
import gc
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from streammesh import Agent, Chunk, Mesh, Restarted, Run, TaskContext
from streammesh.errors import ConfigError, RunFailed, StepFailed
from streammesh.testing import assert_replays
from tests.runs.retry_bank import Bank, Payee, each
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve, serving

pytestmark = pytest.mark.full

ROOT = Path(__file__).resolve().parents[2]
ORDERS = '{"number":1,"shipped":"2026-01-01"} | {"number":2,"shipped":"2026-01-02"}'
IMPORTS = f"""
import asyncio, sys
from pathlib import Path
sys.path.insert(0, {str(ROOT)!r})
from tests.integrations import pydantic_ai_apps as apps
"""

Script = Callable[[str], subprocess.Popen[str]]


@pytest.fixture
def serve(serve: Serve, replayed: bool) -> Serve:
    """Makes each test that starts an agent run both ways."""
    return serve


async def steps(mesh: Mesh, id: str) -> list[str]:
    return [record["path"] for record in await mesh.run(id).history() if record["what"] in ("step", "call", "timer")]


@pytest.mark.slow
def test_the_conformance_suite_passes_without_skips() -> None:
    suite = Path(__file__).with_name("pydantic_ai_conformance.py")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(suite)],
        cwd=ROOT,
        env={**os.environ, "PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS": "1"},
        capture_output=True,
        text=True,
    )
    summary = re.search(r"^(\d+) passed in ", done.stdout, re.MULTILINE)
    assert summary, done.stdout + done.stderr
    assert int(summary[1]) >= 28


def test_importing_streammesh_does_not_import_llm_frameworks_or_django() -> None:
    code = "import sys, streammesh; streammesh.Agent, streammesh.Mesh, streammesh.current_run; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert {"pydantic_ai", "agents", "langgraph", "django", "streammesh.integrations"}.isdisjoint(loaded)


@pytest.mark.costly
async def test_completed_model_and_tool_calls_are_not_repeated_after_three_agent_kills(
    apps: Any, mesh: Mesh, script: Script, tmp_path: Path
) -> None:
    handles = [await mesh.start("ticket", text=f"run{number}", id=f"run{number}") for number in range(10)]
    logs = [tmp_path / f"calls{number}" for number in range(4)]
    journaled: list[set[str]] = [set()]
    for log in logs[:3]:
        process = script(f"{IMPORTS}apps.serve_forever(apps.researcher(Path({str(log)!r}), 100), URL, SPACE)")
        assert await asyncio.to_thread(process.wait, 120) == -signal.SIGKILL, process.communicate()[1]
        paths = [f"{handle.id} {path}" for handle in handles for path in await steps(mesh, handle.id)]
        journaled.append({path.replace("research:", "") for path in paths})
    expected = " | ".join(str(page * page) for page in range(36))
    async with serving(mesh, apps.researcher(logs[3], 0)):
        assert [await handle.result(120) for handle in handles] == [expected] * 10
    calls = [set(log.read_text().splitlines()) for log in logs]
    assert journaled[3]
    assert journaled[3] <= calls[0] | calls[1] | calls[2]
    assert [made & known for made, known in zip(calls, journaled, strict=True)] == [set()] * 4


@pytest.mark.parametrize(("answer", "result"), [("approve", "refunded 2"), ("deny", "The tool call was denied.")])
async def test_pending_approval_survives_an_agent_restart_with_a_changed_toolset(
    apps: Any, mesh: Mesh, serve: Serve, answer: str, result: str
) -> None:
    handle = await mesh.start("ticket")
    async with serving(mesh, apps.refunds()):
        [question] = await eventually(lambda: mesh.inbox.questions("finance"))
    assert question.text == 'Allow the tool call refund {"number": 2}?'
    await mesh.inbox.answer(question.id, answer)
    await serve(apps.refunds(extra_toolset=True))
    assert await handle.result(30) == f"{ORDERS} | {result}"


async def test_an_unanswered_approval_is_denied(apps: Any, mesh: Mesh, serve: Serve) -> None:
    await serve(apps.refunds(timeout=0.01))
    assert await (await mesh.start("ticket")).result(30) == f"{ORDERS} | The tool call was not approved in time."


def test_previously_recorded_journal_still_replays(apps: Any) -> None:
    """Never record this journal again: it stands for the open runs of users who upgrade either package."""
    assert_replays(apps.refunds(), Path(__file__).with_name("journals") / "pydantic_ai_refund.jsonl", id="refund")


async def test_the_model_gets_the_same_requests_as_without_the_adapter(apps: Any, mesh: Mesh, serve: Serve) -> None:
    import pydantic_ai
    from pydantic_ai.messages import ModelMessagesTypeAdapter

    requests: list[Any] = []

    def record(messages: list[Any], info: Any) -> None:
        text = ModelMessagesTypeAdapter.dump_json(messages).decode()
        text = re.sub(r'"(\w*timestamp|duration|run_id|conversation_id)":"[^"]*"', "", text)
        requests.append(
            (text, apps.tool_results(messages), [tool.parameters_json_schema for tool in info.function_tools])
        )

    def find_order(number: int) -> Any:
        if number > 9:
            raise pydantic_ai.ModelRetry("no such order")
        return apps.Order(number=number, shipped="2026-01-01")

    model = apps.scripted([("find_order", {"number": 10})], [("find_order", {"number": 1})], on_request=record)
    plain = await pydantic_ai.Agent(model, name="support", tools=[find_order]).run("help")
    durable = apps.durable(model, find_order)
    assert (await durable.run("help")).output == plain.output
    await serve(apps.hosting(durable))
    assert await (await mesh.start("ticket")).result(30) == plain.output
    assert requests[:3] == requests[3:6] == requests[6:]


async def test_model_output_is_streamed_live_and_an_agent_kill_causes_exactly_one_stream_restart(
    apps: Any, mesh: Mesh, serve: Serve, script: Script
) -> None:
    process = script(f"{IMPORTS}apps.serve_forever(apps.writer(asyncio.Event().wait), URL, SPACE)")
    handle = await mesh.start("ticket")
    items: list[Any] = []
    async for item in handle.stream():
        assert item.step == "writer:model.request_stream.0"
        items.append(item.value if isinstance(item, Chunk) else Restarted)
        if len(items) == 1:
            process.kill()
            await serve(apps.writer(lambda: asyncio.sleep(0)))
        elif items[-1] == "lo":
            await reaches(handle, "parked")
            await handle.signal("go")
    assert items == ["Hel", Restarted, "Hel", "lo"]
    assert await handle.result(30) == "Hello"
    assert await steps(mesh, handle.id) == ["writer:model.request_stream.0"]


@pytest.mark.parametrize(("status", "attempts"), [(503, 2), (400, 1)])
async def test_workflow_catches_the_same_model_http_error_on_first_execution_and_on_replay(
    apps: Any, mesh: Mesh, serve: Serve, status: int, attempts: int
) -> None:
    from pydantic_ai.exceptions import ModelHTTPError

    requests, caught = [], []

    def fail(*_: object) -> None:
        requests.append(status)
        raise ModelHTTPError(status, "scripted", {"reason": "busy"}, headers={"retry-after": "0.01"})

    llm, agent = apps.durable(apps.scripted(on_request=fail), retries=1), Agent("host")

    @agent.workflow("ticket")
    async def ticket(run: Run) -> None:
        try:
            await llm.run("help")
        except ModelHTTPError as error:
            caught.append((error.status_code, error.body))
        await run.ask("Continue?")

    handle = await mesh.start("ticket")
    await serve(agent)
    [question] = await eventually(mesh.inbox.questions)
    await reaches(handle, "parked")
    await mesh.inbox.answer(question.id, True)
    await handle.result(30)
    assert caught == [(status, {"reason": "busy"})] * max(2, len(caught))
    assert len(requests) == attempts


def test_cookies_of_a_model_error_are_not_journaled() -> None:
    from pydantic_ai.exceptions import ModelHTTPError

    from streammesh.integrations.pydantic_ai.errors import _decoded, _encoded

    encoded = _encoded(ModelHTTPError(429, "scripted", headers={"Set-Cookie": "secret", "Retry-After": "2"}))
    assert "secret" not in str(encoded)
    assert _decoded(encoded).headers == {"retry-after": "2"}


async def test_run_retry_reuses_a_model_response_only_if_the_prompt_is_unchanged(
    apps: Any, mesh: Mesh, serve: Serve
) -> None:
    from pydantic_ai import RunContext

    host, effects = Agent("host"), []

    @host.capability("charge", retries=0)
    async def charge() -> None:
        if not effects:
            raise ConnectionError

    async def send(ctx: RunContext[None]) -> str:
        effects.append(ctx.prompt)
        return str(ctx.prompt)

    llm = apps.durable(apps.scripted([("send", {})]), send)

    async def say(prompt: str) -> str:
        return (await llm.run(prompt)).output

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


async def test_run_retry_after_an_outage_has_a_fresh_retry_budget_and_obeys_rate_limits(
    apps: Any, mesh: Mesh, serve: Serve, short_backoff: None
) -> None:
    from pydantic_ai.exceptions import ModelHTTPError

    host, statuses, permits = Agent("host"), [500] * 3, []

    @host.capability("permit")
    async def permit() -> None:
        permits.append(1)

    def fail(*_: Any) -> None:
        if statuses:
            raise ModelHTTPError(statuses.pop(), "scripted")

    await serve(apps.hosting(apps.durable(apps.scripted(on_request=fail), retries=2, permit="permit"), host))
    handle = await mesh.start("ticket")
    await reaches(handle, "failed")
    statuses += [429, 429]
    await handle.retry()
    assert (await handle.result(30), len(permits)) == ("hello", 6)


async def test_run_retry_replaces_invalid_model_output_without_repeating_tool_calls(
    apps: Any, mesh: Mesh, serve: Serve
) -> None:
    import pydantic_ai

    charged, answers = [], ["bad", "bad", "bad", "good"]

    async def charge() -> None:
        charged.append(1)

    async def respond(messages: list[Any], info: Any) -> Any:
        part = pydantic_ai.ToolCallPart("charge", {}) if len(messages) == 1 else pydantic_ai.TextPart(answers.pop(0))
        return pydantic_ai.ModelResponse(parts=[part])

    llm = apps.durable(apps.FunctionModel(respond), charge)

    @llm.output_validator
    async def validate(answer: str) -> str:
        if answer == "bad":
            raise pydantic_ai.ModelRetry("try again")
        return answer

    await serve(apps.hosting(llm))
    handle = await mesh.start("ticket")
    await reaches(handle, "failed")
    assert answers == ["bad", "good"]
    await handle.retry()
    assert (await handle.result(30), charged) == ("good", [1])


@pytest.mark.parametrize("concurrent", [False, True], ids=["loop", "gather"])
async def test_retried_run_does_not_repeat_requests_or_tool_calls_of_concurrent_llm_agents(
    apps: Any, mesh: Mesh, serve: Serve, concurrent: bool
) -> None:
    from pydantic_ai import RunContext
    from pydantic_ai.exceptions import ModelHTTPError

    host, requests, sent, outage, flaky = Agent("host"), [], [], {"0"}, {"3"}

    def request(messages: list[Any], info: Any) -> None:
        if (prompt := messages[0].parts[0].content) in outage:
            raise ModelHTTPError(400, "scripted")
        if prompt in flaky:
            flaky.clear()
            raise ModelHTTPError(500, "scripted")
        requests.append(prompt)

    async def send(ctx: RunContext[None]) -> str:
        sent.append(ctx.prompt)
        return str(ctx.prompt)

    llm = apps.durable(apps.scripted([("send", {})], on_request=request), send)

    async def answer(prompt: str) -> Any:
        try:
            return (await llm.run(prompt)).output
        except ModelHTTPError as error:
            return error

    @host.workflow("ticket")
    async def ticket(run: Run) -> list[str]:
        work = map(answer, "012345")
        results = await asyncio.gather(*work) if concurrent else [await one for one in work]
        if errors := [result for result in results if isinstance(result, Exception)]:
            raise ExceptionGroup("some tickets failed", errors)
        return results

    await serve(host)
    handle = await mesh.start("ticket")
    await reaches(handle, "failed")
    outage.clear()
    await handle.retry()
    assert await handle.result(30) == sorted(sent) == list("012345")
    assert sorted(requests) == list("001122334455")


async def test_run_retry_does_not_mix_up_llm_agents_with_different_deps(apps: Any, mesh: Mesh, serve: Serve) -> None:
    from pydantic_ai import RunContext

    bank = Bank("b")

    async def refund(ctx: RunContext[Any]) -> str:
        return await ctx.deps.bank.pay(Payee(ctx.deps.customer))

    llm = apps.durable(apps.scripted([("refund", {})]), refund)

    async def flow(run: Run) -> list[str]:
        async def process(customer: str) -> str:
            await run.call("verify", name=customer)
            return (await llm.run("Refund the last order", deps=SimpleNamespace(bank=bank, customer=customer))).output

        return await each("abc", process)

    handle = await bank.fail(mesh, serve, flow)
    await bank.retry(handle)
    assert (await handle.result(), bank.effects) == ([f"receipt for {name}" for name in "abc"], ["a", "c", "b"])


def test_pydantic_ai_errors_keep_their_type_and_message_when_serialized_for_the_journal() -> None:
    """This also pins the framework's private codec for model errors."""
    import json

    from pydantic_ai import exceptions

    from streammesh.integrations.pydantic_ai.errors import _decoded, _encoded

    errors = [
        exceptions.ModelHTTPError(503, "scripted", "busy"),
        exceptions.ModelRateLimitError("scripted", "slow down"),
        exceptions.ModelTimeoutError("scripted", "too slow"),
        exceptions.ContentFilterError("filtered"),
        exceptions.UnexpectedModelBehavior("odd"),
        exceptions.UsageLimitExceeded("too many tokens"),
        exceptions.UserError("wrong setting"),
    ]
    for error in [*errors, exceptions.FallbackExceptionGroup("all failed", errors[:2])]:
        rebuilt = _decoded(json.loads(json.dumps(_encoded(error))))
        assert (type(rebuilt), str(rebuilt)) == (type(error), str(error))


async def test_a_failing_tool_is_not_retried_and_fails_the_run(apps: Any, mesh: Mesh, serve: Serve) -> None:
    def charge() -> None:
        raise OSError("the card reader is offline")

    await serve(apps.hosting(apps.durable(apps.scripted([("charge", {})]), charge)))
    handle = await mesh.start("ticket")
    with pytest.raises(RunFailed, match="OSError: the card reader is offline"):
        await handle.result(30)
    assert await steps(mesh, handle.id) == ["support:model.request.0", "support:tool.charge.0"]


async def test_capability_works_as_an_llm_tool_and_each_model_request_passes_a_rate_limit_step(
    apps: Any, mesh: Mesh, serve: Serve
) -> None:
    from pydantic_ai.exceptions import UserError

    from streammesh.integrations.pydantic_ai import as_tool

    tools, definitions = Agent("tools"), []
    tools.limit("provider", rate=(1000, 1))

    @tools.capability("permit", limits=["provider"])
    async def permit() -> None: ...

    @tools.capability("count-words")
    async def count_words(ctx: TaskContext, text: str, to: str = " ") -> int:
        """Count the words of a text."""
        return len(text.split(to))

    call = ("count_words", {"text": "a-b-c", "to": "-"})
    model = apps.scripted([call], on_request=lambda _, info: definitions.extend(info.function_tools))
    llm = apps.durable(model, as_tool(count_words), permit=permit)
    await serve(tools)
    await serve(apps.hosting(llm))
    handle = await mesh.start("ticket")
    assert await handle.result(30) == "3"
    assert definitions[0].description == "Count the words of a text."
    assert list(definitions[0].parameters_json_schema["properties"]) == ["text", "to"]
    paths = ["permit.0", "model.request.0", "count-words.0", "permit.1", "model.request.1"]
    assert await steps(mesh, handle.id) == [f"support:{path}" for path in paths]
    with pytest.raises(UserError, match="works only in a workflow"):
        await llm.run("help")
    with pytest.raises(ConfigError, match="takes a function declared with"):
        as_tool(len)


async def test_deferred_tool_call_can_be_approved_by_a_signal_addressed_with_its_resume_token(
    apps: Any, mesh: Mesh, serve: Serve
) -> None:
    from pydantic_ai import Tool
    from pydantic_ai.capabilities import HandleDeferredToolCalls

    tokens: list[str] = []

    async def post_to_chat(ctx: Any, requests: Any, token: str) -> None:
        tokens.append(token)

    tool = Tool(lambda: "deleted", name="delete", requires_approval=True)
    handler = HandleDeferredToolCalls(handler=post_to_chat)
    await serve(apps.hosting(apps.durable(apps.scripted([("delete", {})]), tool, capabilities=(handler,))))
    handle = await mesh.start("ticket")
    await reaches(handle, "parked")
    id, _, name = tokens[0].rpartition("/")
    await mesh.run(id).signal(name, {"approvals": {"call-0-0": True}})
    assert await handle.result(30) == "deleted"
    assert len(tokens) == 1


async def test_parked_runs_leave_nothing_in_the_agents_memory(apps: Any, mesh: Mesh, serve: Serve) -> None:
    from pydantic_ai import RunContext

    await serve(apps.refunds())
    ids = {(await mesh.start("ticket", text="park me")).id for _ in range(3)}
    for id in ids:
        await reaches(mesh.run(id), "parked")

    def freed() -> bool:
        gc.collect()
        return not any(type(found) is RunContext and found.prompt == "park me" for found in gc.get_objects())

    await eventually(freed, 10)
