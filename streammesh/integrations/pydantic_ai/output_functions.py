"""Runs an agent's output functions as steps, so that a replay does not repeat their effects."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai import ModelRetry, RunContext, durable_exec

from streammesh import Run, current_run
from streammesh.errors import StepFailed
from streammesh.integrations.llm.versions import has_feature
from streammesh.integrations.llm.warn_once import warn_once
from streammesh.integrations.pydantic_ai.application_errors import rebuilt
from streammesh.integrations.pydantic_ai.conversation import Conversation
from streammesh.integrations.pydantic_ai.errors import raise_original
from streammesh.integrations.pydantic_ai.shown_inputs import plain
from streammesh.integrations.pydantic_ai.steps import AgentStep


class NeedsWorkflow(BaseException):
    """An output function has started a durable agent. The function's own error handling must not catch this."""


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
        output: dict[str, Any] = {"types": [*map(type, arguments.values())]}
        step = AgentStep(run, f"output.{self._name}", lambda: self._execute(step, arguments, ctx), ctx, output=output)
        step.shown_input = lambda: {"tool": self._name, "arguments": plain(arguments)}
        try:
            recorded = await step.result()
        except StepFailed as failure:
            raise_original(failure)
            if (error := rebuilt(failure)) is None:
                raise
            raise error from failure
        match recorded:
            case {"retry": message}:
                raise ModelRetry(message)
            case {"value": value}:
                # A new answer from the model would run the function again.
                Conversation.current().latest_requests.clear()
                return self._annotation.validate_json(value)
            case {"class": name} if "value" in output and type(output["value"]).__name__ == name:
                Conversation.current().latest_requests.clear()
                return output["value"]
        # The function needs the workflow, or its result could not be journaled.
        return await self._call(arguments, ctx)

    @cached_property
    def _annotation(self) -> TypeAdapter[Any]:
        return TypeAdapter(typing.get_type_hints(self._function).get("return", Any))

    async def _execute(self, step: AgentStep, arguments: dict[str, Any], ctx: RunContext[Any]) -> Any:
        if "current_run" in getattr(getattr(inspect.unwrap(self._function), "__code__", None), "co_names", ()):
            return NotImplemented
        try:
            with durable_exec.durable_unit_scope():
                value = await self._call(arguments, step.context(ctx))
        except ModelRetry as retry:
            return {"retry": retry.message}
        except BaseException as error:
            if not _needs_workflow(error):
                raise
            warn_once(
                f"the output function {self._name} uses the run or a durable agent, so it runs again in each replay; "
                "put its other side effects in current_run().step(…)"
            )
            return NotImplemented
        with suppress(Exception):
            text = self._annotation.dump_json(value, warnings="error")
            if type(again := self._annotation.validate_json(text)) is type(value) and again == value:
                return {"value": text.decode()}
        # The annotation is missing or does not describe the value, so journal the value with its classes.
        assert step.output is not None
        step.output["value"] = value
        return {"class": type(value).__name__}


def _needs_workflow(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(map(_needs_workflow, error.exceptions))
    if isinstance(error, AttributeError):
        # `current_run()` returned None.
        return error.obj is None and hasattr(Run, error.name or "")
    return isinstance(error, NeedsWorkflow) or (type(error) is RuntimeError and "a thread or a finalizer" in str(error))
