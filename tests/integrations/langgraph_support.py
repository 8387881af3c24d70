"""A scripted chat graph, and LangGraph's idioms for what the other adapters offer as options.

An approval is an `interrupt` in the tool, retries are a `RetryPolicy`, and a mesh tool's node is workflow code.
"""

import inspect
from collections.abc import Callable
from functools import wraps
from types import SimpleNamespace
from typing import Any

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import StructuredTool
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, ToolRuntime
from langgraph.runtime import Runtime, get_runtime
from langgraph.types import RetryPolicy, interrupt

from streammesh import current_run
from streammesh.integrations.langgraph import run_graph
from streammesh.integrations.llm.approvals import Approvers, message_for_model
from streammesh.integrations.llm.mesh_tools import MeshTool
from streammesh.integrations.llm.retries import ToolRetries

__all__ = ["Scripted", "ToolRuntime", "chat_graph", "decide", "local_tool", "mesh_tool", "run_graph"]


class Scripted(BaseChatModel):
    """Makes the tool calls of each turn, and then answers with the tools' results."""

    turns: list
    on_request: Callable[[int], Any] = str

    @property
    def _llm_type(self):
        return "scripted"

    def _generate(self, messages, *_, **__):
        self.on_request(len(messages))
        turn = sum(message.type == "ai" for message in messages)
        usage = {"input_tokens": 10 + turn, "output_tokens": 2, "total_tokens": 12 + turn}
        if turn == len(self.turns):
            results = [message.text for message in messages if message.type == "tool"]
            reply = AIMessage(" | ".join(results), usage_metadata=usage)
        else:
            calls = [
                {"name": name, "args": args, "id": f"{turn}-{n}"} for n, (name, args) in enumerate(self.turns[turn])
            ]
            reply = AIMessage("", tool_calls=calls, usage_metadata=usage)
        return ChatResult(generations=[ChatGeneration(message=reply)])


def chat_graph(model, tools, tool_retries):
    """Each tool has a node, because LangGraph sets retries and metadata by node. A turn calls only one tool."""

    async def respond(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    def route(state):
        return next((call["name"] for call in state["messages"][-1].tool_calls), END)

    graph = StateGraph(MessagesState).add_node("model", respond).add_edge(START, "model")
    for tool in tools:
        attempts = ToolRetries(tool_retries).of(tool.name) + 1
        policy = RetryPolicy(initial_interval=0.001, jitter=False, max_attempts=attempts, retry_on=Exception)
        graph.add_node(
            tool.name, ToolNode([tool]), metadata=tool.metadata, retry_policy=policy if attempts > 1 else None
        )
        graph.add_edge(tool.name, "model")
    return graph.add_conditional_edges("model", route).compile()


def local_tool(function, approval=False):
    @wraps(function)
    def after_approval(**arguments):
        given = {name: value for name, value in arguments.items() if not isinstance(value, ToolRuntime)}
        approved, note = interrupt({"text": f"Allow {function.__name__}?", "args": given})
        results = [function(**arguments) if approved else "denied", note]
        return " ".join(filter(None, results))

    if inspect.iscoroutinefunction(function):
        return StructuredTool.from_function(coroutine=function, description="A tool.")
    return StructuredTool.from_function(after_approval if approval else function, description="A tool.")


async def decide(run, context, interrupt, question=None, on_decision=None, timeout=None):
    """An ``on_interrupt`` function that returns what the `interrupt` in `local_tool` expects."""
    approvers = Approvers("deny", "", timeout, question, on_decision)
    call = SimpleNamespace(**interrupt.value)
    approval = await approvers.decide(run, Runtime(context=context), call, call.text)
    return approval.approved, message_for_model(approval)


def mesh_tool(target, bind=None):
    """Return a tool that calls a capability or workflow. ``bind`` has the arguments that the model cannot set."""
    tool = MeshTool(target, bind)

    async def call(**arguments):
        return await tool.call(current_run(), tool.payload(get_runtime(), arguments, sent=()))

    tool.describe(call, None)
    _, *fields = inspect.signature(call).parameters.values()
    call.__signature__ = inspect.Signature(fields)
    return StructuredTool.from_function(coroutine=call, description="A tool.", metadata={"runs_in": "workflow"})
