"""Deps, usage, outputs, errors, concurrency limits and overrides of Pydantic AI agents across replays."""

import asyncio
import contextvars
import dataclasses
import hashlib
import json
from fractions import Fraction

import pydantic
import pytest

from streammesh import Agent
from streammesh.errors import RunFailed, StepFailed
from streammesh.testing import run_until_idle, sync_working, working
from tests.integrations.both_ways import State, both_ways, effects, finish
from tests.support.eventually import eventually

pytestmark = pytest.mark.full


class OutOfStock(Exception):
    def __init__(self, item):
        super().__init__(f"no {item}")
        self.item = item


@pytest.fixture
def ai(apps):
    return apps.pydantic_ai


async def test_parallel_tools_lose_no_change_to_deps_and_shared_objects_change_once(apps, ai, mesh):
    async def add(ctx: ai.RunContext, n: int) -> None:
        ctx.deps["state"].notes.append(n)
        await asyncio.sleep(0.001 * n)
        ctx.deps["state"].count += 1
        ctx.deps["module-level"].append(str(n))
        ctx.metadata["added"] = True

    llm = apps.durable(apps.scripted(*[[("add", {"n": n}) for n in (9, 0, 4)]] * 2), add)

    async def flow(run):
        deps = {"state": State(), "module-level": effects}
        result = await llm.run("x", deps=deps, metadata={"added": False})
        return deps["state"].notes, deps["state"].count, result.metadata

    assert await both_ways(mesh, flow) == [[9, 0, 4] * 2, 6, {"added": True}]
    assert len(effects) == 6


@pytest.mark.parametrize("ending", ["returns", "raises", "exceeds the limit"])
async def test_usage_of_sub_agents_inside_steps_equals_that_without_the_adapter(apps, ai, mesh, caplog, ending):
    expert = apps.durable(apps.scripted(), name=f"expert that {ending}")

    async def consult(ctx: ai.RunContext) -> str:
        output = (await expert.run("Why?", usage=ctx.usage)).output
        if ending == "raises":
            raise OSError
        return output

    llm = apps.durable(apps.scripted([("consult", {})] * (2 if ending == "returns" else 1)), consult)

    async def flow(run):
        usage, limit = ai.RunUsage(), 2 if ending == "exceeds the limit" else 9
        try:
            await llm.run("x", usage=usage, usage_limits=ai.UsageLimits(request_limit=limit))
        except (OSError, ai.UsageLimitExceeded):
            return ["failed", usage.requests, usage.total_tokens]
        return ["ok", usage.requests, usage.total_tokens]

    assert await both_ways(mesh, flow) == await flow(None)
    assert caplog.text.count("durable=False") == 1


async def test_sub_agent_of_a_tool_with_durable_false_can_ask_for_approval(apps, ai, mesh, caplog):
    def charge() -> str:
        effects.append("charge")
        return "charged"

    tool = ai.Tool(charge, requires_approval=True)
    expert = apps.durable(apps.scripted([("charge", {})]), tool, name="billing", capabilities=[apps.ask_people()])

    async def delegate(ctx: ai.RunContext) -> str:
        return (await expert.run("Pay", usage=ctx.usage)).output

    result = await both_ways(
        mesh, apps.flow_of(apps.durable(apps.scripted([("delegate", {})]), ai.Tool(delegate, durable=False)))
    )
    assert (result["output"], result["usage"]["requests"], effects) == ("charged", 4, ["charge"])
    assert "durable=False" not in caplog.text


@pytest.mark.parametrize("kind", ["annotated", "unannotated", "retried", "invalid", "raising", "opaque"])
async def test_output_function_of_one_run_runs_once_and_keeps_its_result_or_error(apps, ai, mesh, kind):
    @dataclasses.dataclass
    class Receipt:
        item: str

    def annotated(item: str) -> Receipt:
        effects.append(item)
        return Receipt(item)

    async def unannotated(item: str):
        effects.append(item)
        await asyncio.sleep(0.001)
        return State(item, [(1, 2)])

    def retried(ctx: ai.RunContext, item: str) -> int:
        effects.append(item)
        if not ctx.retry:
            raise ai.ModelRetry("again")
        return ctx.retry

    def invalid(ctx: ai.RunContext, item: str) -> int:
        effects.append(item)
        return pydantic.TypeAdapter(int).validate_python(ctx.retry or item)

    def raising(item: str) -> str:
        effects.append(item)
        raise OutOfStock(item)

    def opaque(item: str):
        return [Fraction(len(item), 3)]

    llm, function = apps.durable("test"), locals()[kind]

    async def flow(run):
        try:
            return repr((await llm.run("x", output_type=function)).output)
        except OutOfStock as error:
            return [str(error), error.item]

    effects.clear()
    expected = await flow(None), [*effects]
    assert (await both_ways(mesh, flow), effects) == expected


async def test_output_function_keeps_context_variables_closures_and_the_identity_of_its_result(apps, ai, mesh):
    llm, tenant = apps.durable("test"), contextvars.ContextVar("tenant", default="public")

    async def flow(run):
        accounts, seen, total = [State()], [], 0

        def choose(ctx: ai.RunContext) -> State:
            effects.append("chosen")
            seen.append(tenant.get())
            return ctx.deps[0]

        def count() -> int:
            nonlocal total
            return (total := total + 1)

        tenant.set("acme")
        chosen = (await llm.run("x", deps=accounts, output_type=choose)).output
        await llm.run("x", output_type=count)
        return chosen is accounts[0], seen, total

    assert (await both_ways(mesh, flow), effects) == ([True, ["acme"], 1], ["chosen"])


async def test_error_hook_recognizes_the_class_of_a_tool_error_that_is_still_step_failed(apps, ai, mesh):
    def reserve(ctx: ai.RunContext, item: str) -> None:
        ctx.deps.notes.append(item)
        raise OutOfStock(item) if item == "pen" else ConnectionResetError(104, "reset")

    def on_error(ctx, error, **_):
        if not isinstance(error, OutOfStock):
            raise error
        return ctx.deps.notes.append(f"no {error.item}")

    model = apps.scripted([("reserve", {"item": "pen"})], [("reserve", {"item": "ink"})])
    llm = apps.durable(model, reserve, capabilities=[ai.capabilities.Hooks(tool_execute_error=on_error)])

    async def flow(run):
        state = State()
        try:
            await llm.run("x", deps=state)
        except StepFailed as error:
            return state.notes, str(error), error.path, isinstance(error, ConnectionError)

    text = "ConnectionResetError: [Errno 104] reset"
    assert await both_ways(mesh, flow) == [["pen", "no pen", "ink"], text, "support:tool.reserve.1", True]


@pytest.mark.parametrize("method", ["run_stream", "run_stream_events", "iter"])
async def test_streamed_and_iterated_runs_have_the_same_messages_in_a_replay(apps, ai, mesh, method):
    def look(ctx: ai.RunContext) -> None:
        ctx.deps.count += 1

    async def down(*_):
        raise ai.ModelHTTPError(503, "down")

    async def stream_down(*_):
        yield await down()

    model = apps.FunctionModel(down, stream_function=stream_down)
    llm = apps.durable(model, look, capabilities=[ai.capabilities.ModelFallback("test")])

    async def flow(run):
        state = State()
        async with getattr(llm, method)("x", deps=state) as result:
            items = [
                item async for item in (result.stream_text(debounce_by=None) if method == "run_stream" else result)
            ]
        result = items[-1].result if method == "run_stream_events" else result
        return state.count, json.loads(result.all_messages_json())

    assert (await both_ways(mesh, flow))[0] == 1


@pytest.mark.parametrize("option", ["max_concurrency", "max_tool_concurrency"])
async def test_runs_that_share_a_concurrency_limiter_obey_it_and_all_finish(apps, ai, mesh, serve, replayed, option):
    limiter, gate, running = ai.ConcurrencyLimiter(2), asyncio.Event(), []

    async def work() -> str:
        running.append(1)
        await gate.wait()
        return "done"

    llm = ai.Agent(
        apps.scripted([("work", {})]), name="a", tools=[work], capabilities=[apps.MeshDurability()], **{option: limiter}
    )
    await serve(apps.hosting(llm))
    handles = [await mesh.start("ticket") for _ in range(6)]
    await eventually(lambda: limiter.waiting_count == 4 and len(running) >= 2, 60)
    assert len(running) == 2
    gate.set()
    assert await mesh.results(handles, timeout=60) == ["done"] * 6
    assert ((await llm.run("outside a workflow")).output, limiter.running_count) == ("done", 0)


async def test_attachment_is_digested_once_per_execution_and_stays_out_of_the_journal(
    apps, ai, mesh, serve, replayed, monkeypatch
):
    hashed, host, data = [], Agent("host"), b"%PDF" * 50_000
    for module in ("integrations.llm.retry_keys", "runs.engine.call_digest"):
        monkeypatch.setattr(
            f"streammesh.{module}.sha256", lambda text: hashed.append(hashed.pop() + len(text)) or hashlib.sha256(text)
        )
    llm = apps.durable(apps.scripted(*[[("look", {})] * 2] * 3), ai.Tool(lambda: "", name="look"))

    @host.workflow("ticket")
    async def ticket(run):
        hashed.append(0)
        await llm.run(["See the file.", ai.BinaryContent(data, media_type="application/pdf")])

    await serve(host)
    await finish(mesh, handle := await mesh.start("ticket"))
    assert len(data) <= max(hashed) < 1.2 * len(data)
    assert (len(hashed) > 1) == replayed
    assert len(str(await handle.history())) < len(data) / 5


@pytest.mark.parametrize("where", ["around the worker", "inside the worker's block", "in the workflow"])
async def test_override_of_the_model_never_reaches_the_real_model(apps, ai, mesh, replayed, where):
    from pydantic_ai.models.test import TestModel

    real = []
    llm, host = apps.durable(apps.scripted(on_request=lambda *_: real.append(1))), Agent("host")
    fake = TestModel(custom_output_text="fake")

    @host.workflow("ticket")
    async def ticket(run):
        with llm.override(**{"model": fake} if where == "in the workflow" else {}):
            return (await llm.run("x")).output

    if where == "inside the worker's block":
        async with working(mesh, host):
            with llm.override(model=fake):
                await finish(mesh, handle := await mesh.start("ticket"))
    else:
        handle = await mesh.start("ticket")
        with llm.override(**{"model": fake} if where == "around the worker" else {}):
            await run_until_idle(mesh, host)
    assert (await handle.result(), real) == ("fake", [])
    assert (await llm.run("x")).output == "hello"


@pytest.mark.parametrize("replayed", [False, True], ids=["live", "replayed"])
def test_override_reaches_the_worker_of_a_synchronous_test(apps, url, namespace, replayed):
    from streammesh.sync import Mesh

    llm = apps.durable("openai:never-called")
    with (
        Mesh.connect(url, namespace=namespace) as mesh,
        sync_working(mesh, apps.hosting(llm), replay_every_step=replayed),
        llm.override(model=apps.scripted()),
    ):
        assert mesh.start("ticket").result(60) == "hello"


async def test_override_in_another_task_does_not_reach_a_production_worker(apps, mesh, serve, replayed):
    llm = apps.durable(apps.scripted())
    await serve(apps.hosting(llm))
    with llm.override(model="test"):
        assert await finish(mesh, await mesh.start("ticket")) == "hello"


async def test_failure_points_to_the_application_and_not_into_the_framework(apps, mesh, serve, replayed):
    await serve(apps.hosting(apps.durable(apps.scripted(*[[("unknown", {})]] * 5))))
    handle = await mesh.start("ticket")
    with pytest.raises(RunFailed):
        await handle.result(60)
    assert any(value.startswith(f"{apps.__file__}:") for value in (await handle.head()).fields.values())


async def test_change_that_the_framework_guards_with_a_patch_skips_runs_that_have_passed_it(apps, ai, mesh, replayed):
    from pydantic_ai.durable_exec import _patches

    answers = {}

    async def upgraded(ctx):
        # The function became a method in Pydantic AI 2.86.
        ask = getattr(_patches, "replay_patched", lambda ctx, id: ctx.durability.replay_patched(id))
        answers[ctx.prompt] = await ask(ctx, "pydantic_ai:later_change")

    def release(*hooks):
        tool = ai.Tool(lambda: "", name="pay", requires_approval=True)
        return apps.hosting(apps.durable(apps.scripted([("pay", {})]), tool, capabilities=[*hooks, apps.ask_people()]))

    old = await mesh.start("ticket", text="old")
    await run_until_idle(mesh, release())
    async with working(mesh, release(ai.capabilities.Hooks(before_run=upgraded))):
        await finish(mesh, old)
        await finish(mesh, await mesh.start("ticket", text="new"))
    assert answers == {"old": False, "new": True}
