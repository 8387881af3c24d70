"""Runs an agent's output functions as steps, so that a replay does not repeat their effects."""

from __future__ import annotations

import dis
import inspect
import json
import typing
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cached_property
from types import CodeType, FunctionType
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai import Agent, ModelRetry, RunContext, durable_exec

from streammesh import Run, current_run
from streammesh.errors import StepFailed
from streammesh.integrations.llm.versions import has_feature
from streammesh.integrations.llm.warn_once import warn_once
from streammesh.integrations.pydantic_ai.application_errors import rebuilt
from streammesh.integrations.pydantic_ai.conversation import Conversation
from streammesh.integrations.pydantic_ai.errors import raise_original
from streammesh.integrations.pydantic_ai.private_api import context_variables
from streammesh.integrations.pydantic_ai.shown_inputs import plain
from streammesh.integrations.pydantic_ai.steps import AgentStep


class OutputFunction:
    """Wraps the framework's ``call(arguments, ctx)`` of ``function``.

    A function that uses the run or hands off to a durable agent stays workflow code, because a step can do neither.
    """

    def __init__(self, function: Any, call: Callable[[dict[str, Any], RunContext[Any]], Awaitable[Any]]) -> None:
        self._function, self._call = function, call
        self._name = getattr(function, "__name__", "function")

    async def __call__(self, arguments: dict[str, Any], ctx: RunContext[Any]) -> Any:
        run = current_run()
        if run is None or ctx.partial_output or not has_feature(run, "output-steps"):
            return await self._call(arguments, ctx)
        # The types let a replay find the classes of the result.
        types = [self._hint, *map(type, arguments.values())]
        output: dict[str, Any] = {"types": types, "captured": _captured(self._function)}
        context = copy_context()
        step: AgentStep = AgentStep(
            run, f"output.{self._name}", lambda: self._execute(step, arguments, ctx, context), ctx, output=output
        )
        step.shown_input = lambda: {"tool": self._name, "arguments": plain(arguments)}
        try:
            recorded = await step.result()
        except StepFailed as failure:
            raise_original(failure)
            if (error := rebuilt(failure)) is None:
                raise
            raise error from failure
        if "retry" in recorded:
            raise ModelRetry(recorded["retry"])
        if "value" not in output and "value" not in recorded:
            # The function needs the workflow, or its result could not be journaled.
            return await self._call(arguments, ctx)
        # A new answer from the model would run the function again.
        Conversation.current().latest_requests.clear()
        return (
            output["value"] if "value" in output else self._annotation.validate_python(recorded["value"], strict=False)
        )

    @cached_property
    def _hint(self) -> Any:
        with suppress(Exception):
            return typing.get_type_hints(self._function)["return"]
        return Any

    @cached_property
    def _annotation(self) -> TypeAdapter[Any]:
        return TypeAdapter(self._hint)

    async def _execute(
        self, step: AgentStep, arguments: dict[str, Any], ctx: RunContext[Any], context: Context
    ) -> dict[str, Any]:
        if _needs_workflow(self._function, ctx.deps):
            return self._left_to_the_workflow()
        for variable in {*context} - context_variables():
            if not variable.name.startswith("streammesh_"):
                variable.set(context[variable])
        try:
            with durable_exec.durable_unit_scope():
                value = await self._call(arguments, step.context(ctx))
        except ModelRetry as retry:
            return {"retry": retry.message}
        except (AttributeError, RuntimeError) as error:
            if not _lacks_the_run(error):
                raise
            return self._left_to_the_workflow()
        # As part of the step's state, the value keeps its classes and its references to the deps.
        assert step.output is not None
        step.output["value"] = value
        # Pydantic knows more types, and the console shows this form.
        with suppress(Exception):
            data = self._annotation.dump_python(value, mode="json", warnings="error")
            json.dumps(data, allow_nan=False)
            if self._annotation.validate_python(data, strict=False) == value:
                return {"value": data}
        return {"class": type(value).__name__}

    def _left_to_the_workflow(self) -> dict[str, Any]:
        warn_once(
            f"the output function {self._name} uses the run, a durable agent or nonlocal, so it runs again in each "
            "replay; put its other side effects in current_run().step(…)"
        )
        return {"workflow_code": True}


def _captured(function: Any) -> dict[str, Any]:
    """Return the closure variables of a function, and the object of a method."""
    found = {"self": function.__self__} if inspect.ismethod(function) else {}
    with suppress(TypeError, ValueError):
        found |= inspect.getclosurevars(inspect.unwrap(function)).nonlocals
    return found


def _needs_workflow(function: Any, deps: Any) -> bool:
    """Return whether a function's code shows that it cannot work in a step."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None:
        return False
    rebinds = any(op.opname == "STORE_DEREF" and op.argval in code.co_freevars for op in dis.Bytecode(code))
    return rebinds or "current_run" in _names_in(code) or _reaches_the_run(function, deps)


def _reaches_the_run(function: Any, deps: Any, depth: int = 2) -> bool:
    """Return whether a function, or one that it calls, refers to a run or a durable agent."""
    inner = inspect.unwrap(getattr(function, "__func__", function))
    if not isinstance(inner, FunctionType):
        return False
    names = _names_in(inner.__code__)
    values = [*_captured(function).values(), *map(inner.__globals__.get, names)]
    owners = [owner for owner in (*values, deps) if owner is not None]
    values += [inspect.getattr_static(owner, name, None) for owner in owners for name in names]
    values += [item for owner in owners if type(owner) is dict and len(owner) < 100 for item in owner.values()]
    if any(isinstance(value, Run) or _is_durable_agent(value) for value in values):
        return True
    package = str(inner.__module__).partition(".")[0]
    callees = [value for value in values if type(value) is FunctionType and str(value.__module__).startswith(package)]
    return depth > 0 and any(_reaches_the_run(callee, deps, depth - 1) for callee in callees)


def _names_in(code: CodeType) -> set[str]:
    return {*code.co_names}.union(*(_names_in(inner) for inner in code.co_consts if isinstance(inner, CodeType)))


def _is_durable_agent(value: object) -> bool:
    return isinstance(value, Agent) and durable_exec.BaseDurabilityCapability.from_agent(value) is not None


def _lacks_the_run(error: Exception) -> bool:
    """Return whether a function has failed because it reaches the run in a way that its names do not show."""
    if isinstance(error, AttributeError):
        # `current_run()` returned None. Other objects have attributes such as `id` too, so only these count.
        return error.obj is None and error.name in ("step", "call", "child", "ask", "now", "uuid", "emit", "set_status")
    return "a thread or a finalizer" in str(error)
