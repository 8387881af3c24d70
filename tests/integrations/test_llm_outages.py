"""A model request outlasts a provider's outage. The frameworks use their real clients, against a mock on loopback."""

import asyncio
import copy
import json
import re
import socket
import threading
import time
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from types import SimpleNamespace

import pytest

from streammesh import Agent, Ballot, Run
from streammesh.errors import RunFailed
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.integrations.llm.outages import is_transient, retry_decision
from streammesh.testing import run_until_idle

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("dropped_runs")]

KEY = "a-key-of-no-known-format"
TEXT = {
    "type": "message",
    "id": "m",
    "role": "assistant",
    "status": "completed",
    "content": [{"type": "output_text", "text": "yes", "annotations": []}],
}
COMPLETION = {"id": "c", "object": "chat.completion", "created": 1, "model": "mock"}


def failure(status, code="busy", **headers):
    body = {"error": {"message": f"No answer for {KEY}", "code": code}}
    return status, {name.replace("_", "-"): value for name, value in headers.items()}, body


class Provider(BaseHTTPRequestHandler):
    """Sends the replies in the server's ``script``, and then answers "yes". None closes the connection."""

    def do_POST(self):
        self.server.requests.append(request := json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        if (reply := self.server.script.pop(0) if self.server.script else self.answer(request)) is None:
            return
        status, headers, body = reply
        events = isinstance(body, list)
        text = "".join(f"data: {json.dumps(event)}\n\n" for event in body) if events else json.dumps(body)
        self.send_response(status)
        for name, value in {"Content-Type": "text/event-stream" if events else "application/json", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def answer(self, request):
        if request.get("stream"):
            return 200, {}, [chunk("yes", "stop")]
        if "input" in request:
            return 200, {}, {"id": "r", "output": [TEXT]}
        choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "yes"}}
        return 200, {}, COMPLETION | {"choices": [choice]}

    def log_message(self, *_):
        pass


def chunk(text, finish_reason=None):
    choice = {"index": 0, "finish_reason": finish_reason, "delta": {"role": "assistant", "content": text}}
    return COMPLETION | {"object": "chat.completion.chunk", "choices": [choice]}


@pytest.fixture
def provider(monkeypatch):
    # Other tests forbid real clients for the whole process.
    monkeypatch.setattr("pydantic_ai.models.ALLOW_MODEL_REQUESTS", True)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        server.script, server.requests, server.url = [], [], f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def pydantic_ai(url, model=None, **options):
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from streammesh.integrations.pydantic_ai import MeshDurability

    model = model or OpenAIChatModel("mock", provider=OpenAIProvider(base_url=url, api_key=KEY))
    llm = Agent(model, name="a", capabilities=[MeshDurability(**options)])

    async def ask(run):
        return (await llm.run("Sign?")).output

    return ask


def sdk_agent(url, tools=(), **settings):
    kit = import_module("tests.integrations.openai_support")
    model = kit.agents.OpenAIResponsesModel("mock", kit.openai.AsyncOpenAI(base_url=url, api_key=KEY))
    return kit.agents.Agent("a", model=model, tools=[*tools], model_settings=kit.agents.ModelSettings(**settings))


def openai_agents(url, retries=None, options=(), **settings):
    from streammesh.integrations.openai_agents import run_agent

    llm = sdk_agent(url, **{"retry": None if retries is None else {"max_retries": retries}} | settings)

    async def ask(run):
        return (await run_agent(run, llm, "Sign?", **dict(options))).final_output

    return ask


def langgraph(url, stream=False):
    from langchain_openai import ChatOpenAI
    from langgraph.graph import START, MessagesState, StateGraph

    from streammesh.integrations.langgraph import run_graph

    # This adapter cannot turn off the client's retries.
    model = ChatOpenAI(model="mock", base_url=url, api_key=KEY, max_retries=0)

    async def chat(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    graph = StateGraph(MessagesState).add_node(chat).add_edge(START, "chat").compile()

    async def ask(run):
        return (await run_graph(run, graph, {"messages": ["Sign?"]}, stream=stream))["messages"][-1].content

    return ask


FRAMEWORKS = [pydantic_ai, openai_agents, langgraph]
each_framework = pytest.mark.parametrize("framework", FRAMEWORKS)


async def start(mesh, ask, timers=True):
    """Run ``ask`` as far as it gets, with a replay after every step. Return its handle and its agent."""
    host = Agent("host")

    @host.workflow("ask")
    async def flow(run: Run):
        return await ask(run)

    handle = await mesh.start("ask")
    await run_until_idle(mesh, host, replay_every_step=True, timers=timers)
    return handle, host


async def outcome(mesh, ask):
    handle, _ = await start(mesh, ask)
    try:
        return await handle.result(timeout=10)
    except RunFailed as error:
        return error


def waits(caplog):
    """The replay that directly follows a failure logs its wait again."""
    return [args[2] for args in dict.fromkeys(item.args for item in caplog.records if "is retried in" in item.msg)]


@each_framework
async def test_request_outlasts_minutes_of_transient_errors(mesh, provider, framework, caplog):
    statuses = [408, 409, 429, 500, 502, 503, 504, 529]
    provider.script = [None, *(failure(status, retry_after="1") for status in statuses), None]
    assert await outcome(mesh, framework(provider.url)) == "yes"
    assert provider.requests == provider.requests[:1] * 11
    assert len(waits(caplog)) == 10
    assert 500 < sum(waits(caplog)) < 620


@each_framework
async def test_endless_outage_fails_the_run_and_a_retry_starts_over(mesh, provider, framework):
    provider.script = [failure(503)] * 12
    handle, host = await start(mesh, framework(provider.url))
    with pytest.raises(RunFailed, match="503"):
        await handle.result(timeout=10)
    assert len(provider.requests) == 11
    await handle.retry()
    await run_until_idle(mesh, host)
    assert await handle.result(timeout=10) == "yes"
    assert len(provider.requests) == 13


@each_framework
async def test_hopeless_errors_fail_at_once(mesh, provider, framework):
    ask, hopeless = framework(provider.url), [*map(failure, (400, 401, 402, 403, 404, 422))]
    for reply in [*hopeless, failure(429, "insufficient_quota"), failure(503, x_should_retry="false")]:
        provider.script, provider.requests = [reply], []
        assert str(reply[0]) in str(await outcome(mesh, ask))
        assert len(provider.requests) == 1


@each_framework
async def test_retry_after_is_seconds_or_a_date_and_is_capped(mesh, provider, framework, caplog):
    asked = ["70", formatdate(time.time() + 250, usegmt=True), "86400", "soon", formatdate(0, usegmt=True)]
    provider.script = [*(failure(429, retry_after=value) for value in asked), failure(429, retry_after_ms="90000")]
    assert await outcome(mesh, framework(provider.url)) == "yes"
    seconds, date, capped, invalid, past, milliseconds = waits(caplog)
    assert (seconds, capped, milliseconds) == (70, 300, 90)
    assert 100 < date <= 250
    assert 4 <= invalid < 8 <= past < 16


@each_framework
async def test_waiting_run_says_why(mesh, provider, framework, monkeypatch):
    if framework is langgraph:
        monkeypatch.setenv("PROVIDER_API_KEY", KEY)
    provider.script = [failure(503, retry_after="200")]
    handle, host = await start(mesh, framework(provider.url), timers=False)
    cause = await RunExplainer(mesh.store, mesh.keys).explain(handle.id)
    assert cause.word == "timer"
    assert all(part in cause.text for part in ("retries", "attempt 1 of 11", "503", "No answer for [redacted]"))
    await run_until_idle(mesh, host)
    assert "attempt" not in (await RunExplainer(mesh.store, mesh.keys).explain(handle.id)).text


@each_framework
async def test_each_concurrent_request_has_its_own_explanation(mesh, provider, framework):
    ask, provider.script = framework(provider.url), [failure(status, retry_after="200") for status in (502, 503)]
    handle, _ = await start(mesh, lambda run: asyncio.gather(run.sleep(900), *map(ask, [run] * 3)), timers=False)
    text = (await RunExplainer(mesh.store, mesh.keys).explain(handle.id)).text
    assert sorted(re.findall(r"which failed in attempt 1 of 11: .*?code: (\d+)", text)) == ["502", "503"]


async def test_panel_has_no_deadline_that_an_outage_could_miss(mesh, provider):
    roles = [Agent(framework.__name__) for framework in FRAMEWORKS]
    for role, framework in zip(roles, FRAMEWORKS, strict=True):

        def declare(ask, role=role):
            @role.votes()
            async def answer(run: Run, ballot: Ballot) -> str:
                return await ask(run)

        declare(framework(provider.url))

    async def panel(run):
        names = [framework.__name__ for framework in FRAMEWORKS]
        return (await run.vote("Sign?", ["yes", "no"], roles=names, quorum=len(names))).winner

    provider.script = [failure(503, retry_after="130")] * len(roles)
    handle, host = await start(mesh, panel, timers=False)
    await run_until_idle(mesh, host, *roles, timers=False)
    assert "attempt 1 of 11" in (await RunExplainer(mesh.store, mesh.keys).explain(handle.id)).text
    await run_until_idle(mesh, host, *roles)
    assert await handle.result(timeout=10) == "yes"


@pytest.mark.parametrize("framework", [pydantic_ai, openai_agents])
async def test_explicit_number_of_retries_wins(mesh, provider, framework):
    provider.script = [failure(503)] * 3
    assert "503" in str(await outcome(mesh, framework(provider.url, retries=1)))
    assert len(provider.requests) == 2


async def test_bug_in_a_pydantic_ai_model_gets_three_retries(mesh, caplog):
    from pydantic_ai.models.function import FunctionModel

    assert "KeyError" in str(await outcome(mesh, pydantic_ai("", FunctionModel(lambda *_: {}["bug"]))))
    assert len(waits(caplog)) == 3


@pytest.mark.parametrize("framework", [pydantic_ai, langgraph])
async def test_errors_inside_a_stream_are_retried(mesh, provider, framework):
    provider.script = [(200, {}, [chunk("n"), failure(500, "server_error")[2]])] * 5
    assert await outcome(mesh, framework(provider.url, stream=True)) == "yes"
    assert len(provider.requests) == 6


async def test_policy_of_the_sdk_wins_and_replays_after_its_date(mesh, provider, sdk, monkeypatch):
    provider.script = [failure(429, retry_after=formatdate(time.time() + 3600, usegmt=True)), failure(503)]
    policy = sdk.ModelRetrySettings(max_retries=3, policy=sdk.retry_policies.retry_after())
    handle, host = await start(mesh, openai_agents(provider.url, retry=policy), timers=False)
    assert "which failed: RateLimitError" in (await RunExplainer(mesh.store, mesh.keys).explain(handle.id)).text
    monkeypatch.setattr("agents.models._retry_runtime.time", SimpleNamespace(time=lambda: time.time() + 7200))
    await run_until_idle(mesh, host)
    with pytest.raises(RunFailed, match="503"):
        await handle.result(timeout=10)
    assert len(provider.requests) == 2


async def test_run_that_the_timeout_of_the_sdk_has_ended_can_be_retried(mesh, provider):
    provider.script = [failure(503, retry_after="200")]
    handle, host = await start(mesh, openai_agents(provider.url, timeout=100))
    with pytest.raises(RunFailed, match="ModelTimeoutError"):
        await handle.result(timeout=10)
    await handle.retry()
    await run_until_idle(mesh, host)
    assert await handle.result(timeout=10) == "yes"


@pytest.mark.costly
async def test_request_that_the_provider_may_have_acted_on_is_not_repeated_more_than_by_the_sdk(
    mesh, provider, sdk, caplog
):
    hosted = [sdk.HostedMCPTool({"type": "mcp", "server_label": "shop", "server_url": provider.url})]
    conversation = {"conversation_id": "c"}
    for options, reply, requests in [
        ({"tools": hosted}, failure(503), 1),
        ({"tools": hosted}, failure(503, x_should_retry="true"), 5),
        ({"options": conversation}, None, 3),
        ({"options": conversation}, failure(503), 5),
    ]:
        provider.script, provider.requests = [reply] * 4, []
        await outcome(mesh, openai_agents(provider.url, **options))
        assert len(provider.requests) == requests
    caplog.clear()
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        await outcome(mesh, openai_agents(f"http://127.0.0.1:{refusing.getsockname()[1]}", tools=hosted))
    assert len(waits(caplog)) == 10


async def test_agent_inside_a_tool_keeps_the_retries_of_its_client(mesh, provider, kit, caplog):
    provider.script = [failure(503, retry_after_ms="1")] * 2
    outer = kit.Provider([[kit.call("inner", "c", input="Sign?")], [kit.say("done")]])
    # With a model name, the inner run uses the journaled provider.
    inner = kit.agents.Agent("inner", model="inner").as_tool("inner", "Asks")
    llm = kit.agents.Agent("outer", model=kit.agents.OpenAIResponsesModel("outer", outer.client), tools=[inner])
    config = kit.agents.RunConfig(model_provider=kit.agents.OpenAIProvider(base_url=provider.url, api_key=KEY))

    async def ask(run):
        return (await kit.run_agent(run, llm, "x", run_config=config)).final_output

    assert await outcome(mesh, ask) == "done"
    assert kit.outputs(outer.requests[1]) == ["yes"]
    assert not waits(caplog)


def damaged(value):
    """Yield copies of a JSON value in which one field is missing, null, or of an unknown kind."""
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        if isinstance(value, dict):
            yield {name: item for name, item in value.items() if name != key}
        for other in (None, "unheard_of", *damaged(value[key])):
            changed = copy.copy(value)
            changed[key] = other
            yield changed


@pytest.mark.slow
async def test_every_response_that_the_sdk_accepts_gives_its_result_and_its_next_request(mesh, provider, kit):
    citation = {"type": "url_citation", "url": "u", "title": "t", "start_index": 0, "end_index": 1}
    output = [
        {"type": "reasoning", "id": "rs", "summary": [{"type": "summary_text", "text": "hm"}]},
        TEXT | {"content": [{"type": "output_text", "text": "wait", "annotations": [citation]}], "extra": 1},
        {"type": "web_search_call", "id": "w", "status": "completed", "action": {"type": "search", "query": "q"}},
        kit.call("lookup", "c", kind="text") | {"id": "f", "status": "completed"},
    ]
    details = {"input_tokens_details": {"cached_tokens": 1}, "output_tokens_details": {"reasoning_tokens": 1}}
    usage = {"input_tokens": 3, "output_tokens": 2, "total_tokens": 5, **details}
    llm, accepted = sdk_agent(provider.url, [kit.lookup]), 0

    async def ask(run):
        return kit.serialized(await kit.run_agent(run, llm, "x"))

    for body in damaged({"id": "r", "output": output, "usage": usage}):
        provider.script, provider.requests = [(200, {}, body)], []
        try:
            expected = kit.serialized(await kit.agents.Runner.run(llm, "x"))
        except Exception:
            continue
        sent, provider.script, provider.requests = provider.requests, [(200, {}, body)], []
        assert await outcome(mesh, ask) == expected, body
        assert provider.requests == sent
        accepted += 1
    assert accepted > 60


def error(name, *arguments, cause=None, **attributes):
    """Imitate the error of a library that is not installed."""
    made = type(name, (Exception,), attributes)(*arguments)
    made.__cause__ = cause
    return made


def test_errors_of_other_clients_are_recognized_by_shape():
    import httpx
    from google.api_core import exceptions as google
    from langchain_core import exceptions as langchain

    def http(status):
        return httpx.HTTPStatusError("", request=None, response=httpx.Response(status))

    def boto(status):
        return error("ClientError", response={"ResponseMetadata": {"HTTPStatusCode": status}})

    overloaded = error("APIStatusError", status_code=200, body={"error": {"type": "overloaded_error"}})
    transient = [
        httpx.ConnectError(""),
        httpx.ReadTimeout(""),
        ConnectionResetError(),
        http(502),
        boto(429),
        overloaded,
    ]
    transient += [google.ServiceUnavailable(""), langchain.ModelRateLimitError(), error("ServerError", code=503)]
    hopeless = [http(401), boto(403), google.PermissionDenied(""), langchain.ModelAuthenticationError()]
    hopeless += [error("ClientError", "quotaId: GenerateRequestsPerDayPerProject", code=429)]
    hopeless += [error("APIConnectionError", cause=httpx.UnsupportedProtocol(""))]
    unknown = [KeyError("Timeout"), error("Odd", code="E42", headers=3, response="text", retry_after="later")]
    for errors, verdict in ((transient, True), (hopeless, False), (unknown, None)):
        for found in errors:
            assert is_transient(found) is verdict, found
            assert is_transient(error("Wrapper", cause=found)) is verdict, found
            assert is_transient(ExceptionGroup("", [http(401), found])) is verdict, found
            assert retry_decision(found, 0, 1)["again"] is (verdict is not False), found
