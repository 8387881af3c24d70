"""`run_graph` gives the results of `ainvoke`, with and without replays, or says what it cannot do."""

import asyncio
import math
import operator
import runpy
import sys
import threading
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import httpx
import numpy as np
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ModelCallLimitMiddleware
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, HumanMessage, RemoveMessage
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.tools import tool
from langgraph.cache.memory import InMemoryCache
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph, add_messages
from langgraph.managed import RemainingSteps
from langgraph.prebuilt import ToolNode
from langgraph.pregel.remote import RemoteGraph
from langgraph.types import Command, RetryPolicy, Send, TimeoutPolicy, interrupt
from pydantic import BaseModel, HttpUrl, PrivateAttr, field_validator

from streammesh import Agent, Reject, Restarted, idempotency_key
from streammesh.errors import ConfigError, Declined, RunFailed
from streammesh.inspection.runs.conversation import conversation, turn_of
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.integrations import langgraph as adapter
from streammesh.integrations.langgraph import run_graph
from streammesh.testing import run_until_idle
from tests.integrations.both_ways import PER_RUN, both_ways, effects
from tests.integrations.kills import results_despite_kills

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("dropped_runs")]


class Notes(TypedDict, total=False):
    value: Any
    log: Annotated[list, operator.add]
    left: RemainingSteps


class Point(NamedTuple):
    x: int


class Page(BaseModel):
    url: HttpUrl
    tags: list[str] = []
    _score: int = PrivateAttr(0)


@dataclass
class Tally:
    seen: list = field(default_factory=list)


class Model(BaseChatModel):
    """Gives its ``replies`` in order, or raises them. A stream is cut off by an error after its first word."""

    replies: list

    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, *_, **__):
        return self

    def _generate(self, messages, *_, **__):
        effects.append(f"model got {len(messages)}")
        if isinstance(reply := self.replies.pop(0), Exception):
            raise reply
        reply = AIMessage(reply) if isinstance(reply, str) else AIMessage("", tool_calls=reply)
        reply.usage_metadata = {"input_tokens": 10, "output_tokens": 2, "total_tokens": 12}
        return ChatResult(generations=[ChatGeneration(message=reply)])


class StreamingModel(Model):
    def _stream(self, *_, **__):
        yield ChatGenerationChunk(message=AIMessageChunk("Hello "))
        if isinstance(reply := self.replies.pop(0), Exception):
            raise reply
        yield ChatGenerationChunk(message=AIMessageChunk(reply))


def http_error(status):
    response = httpx.Response(status, request=httpx.Request("GET", "http://127.0.0.1"))
    return httpx.HTTPStatusError(f"status {status}", request=response.request, response=response)


def chain(schema, *nodes, **options):
    builder, previous = StateGraph(schema), START
    for number, node in enumerate(nodes):
        builder.add_node(f"n{number}", node, **options).add_edge(previous, previous := f"n{number}")
    return builder


def chat(model):
    return lambda state: {"messages": [model.invoke(state["messages"])]}


def calls(*names):
    return [{"name": name, "args": {}, "id": f"call-{name}"} for name in names]


def remove_last(state):
    return {"messages": [RemoveMessage(id=state["messages"][-1].id)]}


async def started(mesh, flow, **options):
    """Run ``flow(run)`` until it ends or asks, with a replay after every step. Return its handle and its agent."""
    effects.clear()
    host = Agent("host")

    @host.workflow("flow")
    async def workflow(run):
        return await flow(run)

    handle = await mesh.start("flow")
    await run_until_idle(mesh, host, replay_every_step=True, **options)
    return handle, host


async def outcome(mesh, graph, input, key=None, **options):
    async def flow(run):
        state = await run_graph(run, graph, input, **options)
        return [message.text for message in state["messages"]] if key is None else state[key]

    handle, _ = await started(mesh, flow)
    try:
        return await handle.result(10)
    except RunFailed as failure:
        return str(failure)


async def answer(mesh, host, value):
    [question] = await mesh.inbox.questions()
    await mesh.inbox.answer(question, value)
    await run_until_idle(mesh, host, replay_every_step=True)
    return question


# -- the same results as ainvoke


def values(_):
    page = Page(url="https://example.com")
    page._score = 3
    when = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Oslo"))
    return {"value": [math.inf, 2**70, when, Point(1), {7: (1,)}, {"$": 1}, deque([1], 2), Counter("aa"), page]}


def append_message(state):
    state["messages"].append(AIMessage("in place"))
    state["messages"][0].additional_kwargs["seen"] = True


def append_and_fail(state, runtime):
    state["log"].append("attempt")
    if runtime.execution_info.node_attempt == 1:
        raise ConnectionError


class Wrapped(TypedDict):
    messages: Annotated[list, lambda left, right: add_messages(left, right)]


class Deltas(TypedDict):
    messages: Annotated[list, DeltaChannel(lambda left, writes: add_messages(left, [m for w in writes for m in w]))]


class Validated(BaseModel):
    messages: Annotated[list, add_messages] = []


class CountingTools(ToolNode):
    async def ainvoke(self, *arguments, **options):
        output = await super().ainvoke(*arguments, **options)
        return {"messages": [*output["messages"], AIMessage(f"{len(output['messages'])} calls")]}


@tool
def search() -> str:
    """Search."""
    effects.append("search")
    return "found"


def local_classes():
    @dataclass
    class Local:
        number: int

    schema = TypedDict("schema", {"value": list[Local]})  # noqa: UP013
    return chain(schema, lambda _: {"value": [Local(1)]}), {"value": []}


def in_workflow(node):
    return chain(MessagesState).add_node("w", node, metadata={"runs_in": "workflow"}).add_edge(START, "w")


def say(_):
    return {"messages": [("ai", "one"), AIMessage("two")]}


class Plan(TypedDict, total=False):
    tasks: list
    current: Any
    log: Annotated[list, operator.add]


class Job(BaseModel):
    done: bool = False


class Jobs(BaseModel):
    tasks: list[Job] = []
    current: Job | None = None


def plan(_):
    return {"tasks": [{"n": 1}, {"n": 2}]}


def pick(state):
    return {"current": state["tasks"][-1]}


def finish(state):
    state["current"]["done"] = True


def add_task(state):
    state["tasks"].insert(0, task := {"n": 3})
    return {"current": task}


def plan_loop():
    def pick_job(state):
        return {"current": next(job for job in state.tasks if not job.done)}

    builder = chain(Jobs, lambda _: {"tasks": [Job(), Job()]}, pick_job, lambda s: setattr(s.current, "done", True))
    return builder.add_conditional_edges("n2", lambda s: END if all(job.done for job in s.tasks) else "n1"), {}


def sent_tasks():
    builder = chain(Plan, plan).add_node("work", lambda task: task.update(done=True))
    return builder.add_conditional_edges("n0", lambda s: [Send("work", task) for task in s["tasks"]]), {}


def concurrent(*nodes):
    """The nodes start together, and each takes the given time before it returns."""
    builder = chain(Plan, plan).add_node(finish)
    for number, (node, delay) in enumerate(nodes):

        async def slow(state, node=node, delay=delay):
            return await asyncio.sleep(delay, node(state))

        builder.add_node(f"c{number}", slow).add_edge("n0", f"c{number}").add_edge(f"c{number}", "finish")
    return builder, {}


class Calling(MessagesState):
    current: Any


class Logged(TypedDict):
    log: Annotated[list, operator.add]


QUICK = RetryPolicy(initial_interval=0.001, jitter=False)
HELLO = {"messages": [("user", "hello")]}
GRAPHS = {
    "object in two fields": lambda: (chain(Plan, plan, pick, finish), {}),
    "object twice in the input": lambda: (chain(Plan, finish), {"tasks": [task := {}], "current": task}),
    "object twice in a result": lambda: (chain(Plan, lambda _: {"tasks": [t := {}], "current": t}, finish), {}),
    "object added in place": lambda: (chain(Plan, plan, add_task, finish), {}),
    "object from a workflow node": lambda: (
        chain(Plan, plan)
        .add_node(pick, metadata={"runs_in": "workflow"})
        .add_node(finish)
        .add_edge("n0", "pick")
        .add_edge("pick", "finish"),
        {},
    ),
    "part of a message": lambda: (
        chain(Calling, say, lambda s: {"current": s["messages"][0].additional_kwargs}, finish),
        HELLO,
    ),
    "plan loop": plan_loop,
    "sent objects": sent_tasks,
    "change by a subgraph": lambda: (
        chain(
            Plan, plan, StateGraph(Plan, output_schema=Logged).add_node(add_task).add_edge(START, "add_task").compile()
        ),
        {},
    ),
    "reader ends first": lambda: concurrent((add_task, 0.05), (lambda _: None, 0)),
    "reader ends last": lambda: concurrent((add_task, 0), (lambda _: None, 0.05)),
    "object moved meanwhile": lambda: concurrent((pick, 0.05), (lambda s: s["tasks"].reverse(), 0)),
    "router that changes a model": lambda: (
        chain(Validated, say).add_conditional_edges("n0", lambda s: append_message(vars(s)) or END),
        HELLO,
    ),
    "NumPy scalars": lambda: (chain(Notes, lambda _: {"value": [np.float32(0.1), np.int64(2), np.bool_(1)]}), {}),
    "values": lambda: (chain(Notes, values, lambda s: {"log": [s["value"][-1]._score, s["left"]]}), {}),
    "local classes": local_classes,
    "text of a message": lambda: (chain(Notes, lambda _: {"value": AIMessage("a").text}), {}),
    "custom reducer": lambda: (chain(Wrapped, say, remove_last), HELLO),
    "delta channel": lambda: (chain(Deltas, say, remove_last), HELLO),
    "change in place": lambda: (chain(MessagesState, append_message, say), HELLO),
    "change in a model": lambda: (chain(Validated, lambda state: append_message(vars(state)), say), HELLO),
    "change by a router": lambda: (
        chain(Notes, lambda _: {"value": []}).add_conditional_edges("n0", lambda s: s["value"].append(1) or END),
        {},
    ),
    "ordered update": lambda: (
        chain(MessagesState, lambda _: Command(update=[("messages", ["b"]), ("messages", ["a"])]), remove_last),
        HELLO,
    ),
    "workflow node": lambda: (in_workflow(say).add_node(remove_last).add_edge("w", "remove_last"), HELLO),
    "ToolNode subclass": lambda: (
        chain(MessagesState, CountingTools([search])),
        {"messages": [AIMessage("", tool_calls=calls("search", "missing"))]},
    ),
    "input with a lock": lambda: (chain(Notes, lambda s: {"value": s["value"].locked()}), {"value": threading.Lock()}),
}


@pytest.mark.parametrize("name", GRAPHS)
async def test_result_equals_that_of_ainvoke(mesh, name):
    builder, input = GRAPHS[name]()
    graph = builder.compile()

    async def flow(run):
        return repr(await run_graph(run, graph, input))

    assert await both_ways(mesh, flow) == PER_RUN.sub("*", repr(await graph.ainvoke(input)))


async def test_messages_that_workflow_code_creates_keep_their_ids(mesh):
    graph = chain(MessagesState, chain(MessagesState, append_message).compile(), remove_last, remove_last).compile()

    async def flow(run):
        return repr(await run_graph(run, graph, {"messages": [HumanMessage("a"), HumanMessage("b")]}))

    assert (await both_ways(mesh, flow)).count("Message(") == 1


async def test_failed_attempt_leaves_the_state_as_it_was(mesh):
    graph = chain(Notes, append_and_fail, retry_policy=QUICK).compile()
    assert await both_ways(mesh, lambda run: run_graph(run, graph, {"log": []})) == {"log": ["attempt"]}


async def test_changes_to_the_context_survive_a_replay(mesh):
    def note(_, runtime):
        runtime.context.seen.append(len(runtime.context.seen))

    async def flow(run):
        await run_graph(run, chain(Notes, note, note).compile(), {}, context=(tally := Tally()))
        return tally.seen

    assert await both_ways(mesh, flow) == [0, 1]


async def test_callbacks_of_the_caller_and_of_a_subgraph_see_each_model_call_once(mesh):
    class Counting(BaseCallbackHandler):
        def on_llm_end(self, *_, **__):
            effects.append("callback")

    inner = chain(MessagesState, chat(Model(replies=["a"]))).compile().with_config(callbacks=[Counting()])
    await outcome(mesh, chain(MessagesState, inner, say).compile(), HELLO, config={"callbacks": [Counting()]})
    assert effects.count("callback") == 2


@pytest.mark.parametrize("change", ["renamed", "new field"])
async def test_run_is_stuck_while_a_recorded_class_does_not_fit(mesh, monkeypatch, change):
    graph = chain(Notes, lambda _: {"value": Tally([1])}, lambda _: {"log": [interrupt("Go?")]}).compile()

    async def flow(run):
        try:
            return (await run_graph(run, graph, {}))["value"].seen
        except Exception:
            return "wrong"

    handle, host = await started(mesh, flow)
    with monkeypatch.context() as patch:
        stricter = dataclass(type("Tally", (), {"__annotations__": {"seen": list, "owner": str}}))
        patch.setattr(sys.modules[__name__], "Tally", None if change == "renamed" else stricter)
        await answer(mesh, host, "yes")
        head = await handle.head()
        assert head.state == "stuck"
        assert "'graph:n0.0' cannot be restored" in head.fields["error"]
        assert "Tally" in head.fields["error"]
    await handle.resume()
    await run_until_idle(mesh, host)
    assert await handle.result(10) == [1]


# -- interrupts


class Amount(BaseModel):
    euros: int

    @field_validator("euros")
    @classmethod
    def is_even(cls, euros):
        assert euros % 2 == 0, "must be even"
        return euros


class Refund(BaseModel):
    amount: Amount


def ask_for_refund(state):
    state["log"].append("asked")
    return {"value": interrupt("How much? " + "x" * 20_000, response_schema=Refund).amount.euros}


async def test_question_has_the_schema_and_is_repeated_after_an_invalid_answer(mesh):
    handle, host = await started(mesh, lambda run: run_graph(run, chain(Notes, ask_for_refund).compile(), {"log": []}))
    first = await answer(mesh, host, {"amount": {"euros": 3}})
    assert first.schema["properties"]["amount"]["properties"]["euros"]["type"] == "integer"
    second = await answer(mesh, host, {"amount": {"euros": 4}})
    assert "must be even" in second.text
    assert await handle.result(10) == {"value": 4, "log": ["asked"]}


async def test_restarts_of_a_node_keep_its_idempotency_key(mesh):
    def charge(state):
        effects.append(idempotency_key())
        state["value"]["draft"].append("line")
        return {"log": [interrupt(state["value"]), interrupt("Sure?")]}

    async def echo(question):
        return question.value

    graph = chain(Notes, charge, charge).compile()
    log = await outcome(mesh, graph, {"value": {"draft": []}}, "log", on_interrupt=echo)
    assert log == [{"draft": ["line"]}, "Sure?", {"draft": ["line"] * 2}, "Sure?"]
    assert [*Counter(effects).values()] == [3, 3]


async def test_on_interrupt_that_repeats_an_invalid_answer_fails_the_run(mesh):
    async def always_odd(_):
        return {"amount": {"euros": 3}}

    graph = chain(Notes, ask_for_refund).compile()
    assert "invalid answer twice" in await outcome(mesh, graph, {"log": []}, "value", on_interrupt=always_odd)


@pytest.mark.parametrize("error", [Declined, TimeoutError])
async def test_unanswered_question_raises_in_the_workflow_and_is_not_retried(mesh, error):
    graph = chain(Notes, lambda _: interrupt({"question": "Go?", "timeout": 3600}), retry_policy=QUICK).compile()

    async def flow(run):
        with pytest.raises(error):
            await run_graph(run, graph, {})

    handle, host = await started(mesh, flow, timers=False)
    if error is Declined:
        await mesh.inbox.decline((await mesh.inbox.questions())[0])
    await run_until_idle(mesh, host)
    await handle.result(10)
    assert [record["what"] for record in await handle.history()].count("ask") == 1


async def test_agent_with_middleware_is_counted_and_shown_as_a_conversation(mesh):
    middleware = [HumanInTheLoopMiddleware({"search": True}), ModelCallLimitMiddleware(run_limit=5)]
    agent = create_agent(Model(replies=[calls("search"), "done"]), [search], middleware=middleware)

    async def flow(run):
        return [message.text for message in (await run_graph(run, agent, HELLO))["messages"]]

    handle, host = await started(mesh, flow)
    await answer(mesh, host, "approve")
    assert await handle.result(10) == ["hello", "", "found", "done"]
    assert effects == ["model got 1", "search", "model got 3"]
    usage = await handle.usage()
    assert (usage.requests, usage.input_tokens, usage.output_tokens) == (2, 20, 4)
    steps = await RunHistory(mesh.store, mesh.keys).read(handle.id)
    first, question, call, last = (turn_of(step, steps.records[step.index]) for step in conversation(steps))
    assert (first.prompt, first.reply.summary) == ([("user", "hello")], "calls search")
    assert (question.step.what, call.tool, call.step.output) == ("ask", "search", "found")
    assert (last.prompt, last.reply.summary) == ([("tool search", "found")], "done")


# -- errors


def adding_a_prompt(model):
    def node(state):
        effects.append(idempotency_key())
        state["messages"].append(HumanMessage("be brief"))
        return chat(model)(state)

    return node


async def test_outage_is_waited_out_with_the_same_state_and_idempotency_key(mesh):
    model = Model(replies=[http_error(503), httpx.ConnectError("down"), "hi"])
    assert await outcome(mesh, chain(MessagesState, adding_a_prompt(model)).compile(), HELLO) == [
        *("hello", "be brief", "hi")
    ]
    assert effects == [effects[0], "model got 2"] * 3


def giving_up(model):
    def node(state):
        try:
            return chat(model)(state)
        except httpx.HTTPError as error:
            raise Reject("gave up") from error

    return node


def charging(model):
    def node(state):
        chat(model)(state)
        raise http_error(503)

    return node


def as_tool(model, **options):
    @tool
    def consult() -> str:
        """Ask another model."""
        return model.invoke("hello").text

    asked = chain(MessagesState, lambda _: {"messages": [AIMessage("", tool_calls=calls("search", "consult"))]})
    return asked.add_node(ToolNode([search, consult], **options)).add_edge("n0", "tools")


class Flaky(Exception):
    """A default `RetryPolicy` retries this, although it is not an outage."""


TWICE = RetryPolicy(max_attempts=2)
#: The graph for a model, the model's replies, and how many of them are used.
FAILURES = {
    "wrong key": (lambda model: chain(MessagesState, chat(model)), [http_error(401)], 1),
    "other service": (lambda model: chain(MessagesState, charging(model)), ["hi"], 1),
    "own policy": (lambda model: chain(MessagesState, chat(model), retry_policy=TWICE), [Flaky()] * 2, 2),
    "outage after a policy": (lambda m: chain(MessagesState, chat(m), retry_policy=TWICE), [http_error(503)] * 3, 4),
    "policy of a subgraph": (
        lambda model: chain(MessagesState, chain(MessagesState, chat(model)).compile(), retry_policy=TWICE),
        [Flaky()] * 2,
        2,
    ),
    "rejection": (lambda model: chain(MessagesState, chat(model), retry_policy=TWICE), [Reject("no")], 1),
    "rejected outage": (lambda model: chain(MessagesState, giving_up(model)), [http_error(503)], 1),
    "after a tool": (
        lambda model: chain(MessagesState, lambda state: search.invoke({}) and chat(model)(state)),
        [http_error(503)],
        1,
    ),
    "fallbacks": (lambda model: chain(MessagesState, chat(model.with_fallbacks([model]))), [http_error(503)] * 2, 3),
    "router": (
        lambda model: chain(MessagesState).add_conditional_edges(START, lambda _: model.invoke("hello") and END),
        [http_error(429)],
        2,
    ),
    "tool": (as_tool, [http_error(503)], 2),
    "handled in a tool": (lambda model: as_tool(model, handle_tool_errors=True), [http_error(503)], 1),
}


@pytest.mark.parametrize("name", FAILURES)
async def test_only_a_transient_error_of_a_model_is_retried_by_default(mesh, name):
    build, replies, used = FAILURES[name]
    await outcome(mesh, build(Model(replies=[*replies, "hi"])).compile(), HELLO)
    assert sum(effect.startswith("model") for effect in effects) == used
    assert effects.count("search") <= 1


async def test_retry_of_the_run_starts_with_the_first_attempt_and_keeps_a_finished_branch(mesh):
    model = Model(replies=[*[Flaky()] * 3, "hi"])
    builder = chain(MessagesState, chat(model), retry_policy=TWICE)
    graph = builder.add_node("other", lambda _: search.invoke({}) and None).add_edge(START, "other").compile()

    async def flow(run):
        return (await run_graph(run, graph, HELLO))["messages"][-1].content

    handle, host = await started(mesh, flow)
    await handle.retry()
    await run_until_idle(mesh, host)
    assert await handle.result(10) == "hi"
    assert effects.count("search") == 1


async def test_timeout_fails_the_step(mesh):
    async def hang(_):
        await asyncio.Event().wait()

    assert "NodeTimeoutError" in await outcome(mesh, chain(Notes, hang, timeout=0.01).compile(), {})


async def test_readers_can_discard_the_text_of_a_failed_attempt(mesh):
    nodes = chat(StreamingModel(replies=[http_error(503), "world"])), chat(Model(replies=["whole"]))
    graph = chain(MessagesState, *nodes, lambda _, writer: writer({"done": 1})).compile()

    async def flow(run):
        await run_graph(run, graph, HELLO, stream=True)

    handle, _ = await started(mesh, flow)
    items = ["restarted" if isinstance(item, Restarted) else item.value async for item in handle.stream()]
    assert items == ["Hello ", "restarted", "Hello ", "world", "whole", {"done": 1}]


def with_late_router():
    graph = (builder := chain(Notes, values)).compile()
    builder.add_conditional_edges("n0", lambda _: END)
    return graph


def sending(**options):
    return chain(Notes, values).add_conditional_edges(START, lambda _: Send("n0", {}, **options)).compile()


ASKING = chain(Notes, lambda _: interrupt("Go?")).compile()
REFUSED = {
    "load the earlier state": lambda: chain(Notes, values).compile(InMemorySaver()),
    "checkpointer=True": lambda: chain(Notes, chain(Notes, values).compile(True)).compile(),
    "static breakpoints": lambda: chain(Notes, values).compile(interrupt_before=["n0"]),
    "node cache": lambda: chain(Notes, values).compile(cache=InMemoryCache()),
    "idle_timeout": lambda: chain(Notes, asyncio.sleep, timeout=TimeoutPolicy(idle_timeout=1)).compile(),
    "a RemoteGraph": lambda: chain(Notes, RemoteGraph("remote")).compile(),
    "a Pregel": lambda: entrypoint()(values),
    "@task": lambda: chain(Notes, lambda state: task(values)(state).result()).compile(),
    "add that graph as a node": lambda: chain(Notes, lambda state: ASKING.with_retry().bound.invoke(state)).compile(),
    "current_run().ask": lambda: in_workflow(lambda _: interrupt("Go?")).compile(),
    "the routers of node 'n0'": with_late_router,
    "<locals>.Local cannot be journaled": lambda: chain(
        Notes, lambda _: local_classes()[0].compile().invoke({})
    ).compile(),
    "a lock cannot be journaled": lambda: chain(Notes, lambda _: {"value": threading.Lock()}).compile(),
    "a Send cannot be journaled": lambda: sending(timeout=1),
}


@pytest.mark.parametrize("reason", REFUSED)
async def test_unsupported_feature_is_named(mesh, reason):
    assert reason in await outcome(mesh, REFUSED[reason](), {}, config={"configurable": {"thread_id": "t"}})


async def test_change_to_an_object_without_a_json_form_is_named(mesh):
    graph = chain(Notes, lambda state: state["value"].fill(1)).compile()
    assert "a change to a ndarray cannot be journaled" in await outcome(mesh, graph, {"value": np.zeros(2)})


async def test_run_graph_is_refused_outside_workflow_code():
    with pytest.raises(ConfigError, match="must be called from workflow code"):
        await run_graph(object(), ASKING, {})


@pytest.mark.parametrize("name", ["langgraph.graph._branch.BranchSpec._aroute", "langgraph.prebuilt.ToolNode._afunc"])
def test_import_names_a_missing_private_api(name, monkeypatch):
    monkeypatch.delattr(name)
    with pytest.raises(ConfigError, match=f"needs {name}, which langgraph 1"):
        runpy.run_path(adapter.__file__)


@pytest.mark.costly
async def test_copy_of_the_earlier_recipe_repeats_no_finished_node_after_a_kill(mesh, tmp_path: Path):
    results = await results_despite_kills(mesh, "tests.integrations.langgraph_counter:agent", tmp_path / "calls")
    assert results == [[n * n for n in range(36)]] * 10
