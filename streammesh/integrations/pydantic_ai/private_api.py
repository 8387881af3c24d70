"""Everything that the adapter reads or replaces in Pydantic AI for lack of a public hook.

Any release of the framework may remove one of these names, so the import of this module checks them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from pydantic_ai import Agent, ConcurrencyLimiter, RunContext
from pydantic_ai.capabilities import ModelFallback, RetryOnModelErrors
from pydantic_ai.models import Model

from streammesh.integrations.library_api import require_api

TESTED_VERSION = "2.85.0"
#: By module or class: the private attributes that this module uses.
PRIVATE_NAMES = {
    "pydantic_ai._utils": "override_now_utc",
    "pydantic_ai.durable_exec._model_error_codec": "decode_model_error encode_model_error",
    "pydantic_ai:Agent": "_concurrency_limiter _max_tool_concurrency _prepare_output_schema",
    "pydantic_ai:RunContext": "_tool_call",
    "pydantic_ai.models:Model": "_unsupported_settings",
    "pydantic_ai.capabilities:ModelFallback": "_already_attempted _predicates _remaining",
    "pydantic_ai.capabilities:RetryOnModelErrors": "_predicates",
    "pydantic_ai._output:ObjectOutputProcessor": "_function_schema",
    "pydantic_ai._output:TextFunctionOutputProcessor": "_function_schema",
    "pydantic_ai._output:UnionOutputProcessor": "_processors",
}


def check_private_names() -> None:
    """Raise ConfigError if the installed framework lacks a private name."""
    # Only instances have these two attributes.
    missing = [
        f"pydantic_ai.{type(instance).__name__}.{name}"
        for instance, name in ((Agent(), "_override_model"), (ConcurrencyLimiter(1), "_max_queued"))
        if not hasattr(instance, name)
    ]
    require_api("pydantic-ai-slim", TESTED_VERSION, PRIVATE_NAMES, missing)


check_private_names()

from pydantic_ai import _utils  # noqa: E402 (after the check)
from pydantic_ai.durable_exec import _model_error_codec  # noqa: E402

decode_model_error = _model_error_codec.decode_model_error
encode_model_error = _model_error_codec.encode_model_error
override_now_utc = _utils.override_now_utc

#: The agent's attributes for ``max_concurrency`` and ``max_tool_concurrency``.
RUN_LIMITER, TOOL_LIMITER = "_concurrency_limiter", "_max_tool_concurrency"


def max_queued(limiter: Any) -> int | None:
    """Return the queue limit of a ``ConcurrencyLimiter``."""
    return getattr(limiter, "_max_queued", None)


def override_variables(agent: Any) -> dict[str, ContextVar[Any]]:
    """Return the variables that ``agent.override`` sets, by attribute name."""
    attributes = vars(agent).items()
    return {name: value for name, value in attributes if name.startswith("_override_") and type(value) is ContextVar}


def context_variables() -> set[ContextVar[Any]]:
    """Return the framework's own context variables."""
    modules = [module for name, module in [*sys.modules.items()] if name.startswith(("pydantic_ai", "pydantic_graph"))]
    return {value for module in modules for value in [*vars(module).values()] if type(value) is ContextVar}


def overriding_model(agent: Any) -> Any:
    """Return the model of the active ``agent.override``, or None."""
    return override.value if agent is not None and (override := agent._override_model.get()) else None


def sent_arguments(ctx: RunContext[Any]) -> dict[str, Any]:
    """Return the arguments of the current tool call as the model has sent them."""
    return ctx._tool_call.args_as_dict() if ctx._tool_call is not None else {}


def can_turn_off_retries(model: Model) -> bool:
    """Return whether the model accepts the setting ``max_retries``."""
    return "max_retries" not in model._unsupported_settings()


async def handles_model_error(capability: Any, error: Exception) -> bool:
    """Return whether a capability is responsible for the next attempt after ``error``."""
    if isinstance(capability, ModelFallback):
        has_more = capability.passes > 1 or not all(map(capability._already_attempted, capability._remaining))
        return has_more and await capability._predicates.matches(error)
    return isinstance(capability, RetryOnModelErrors) and await capability._predicates.matches(error)


def wrap_output_functions(agent: Any, wrap: Callable[[Any, Any], Any]) -> None:
    """Replace each call of an output function, even of one for a single run, by ``wrap(function, call)``."""
    if "_prepare_output_schema" in vars(agent):
        return
    prepare = agent._prepare_output_schema

    def prepare_wrapped(*args: Any, **kwargs: Any) -> Any:
        output = prepare(*args, **kwargs)
        tools = output.toolset.processors.values() if output.toolset else ()
        for schema in _function_schemas([output.text_processor, *tools]):
            if "call" not in vars(schema):
                schema.call = wrap(schema.function, schema.call)
        return output

    agent._prepare_output_schema = prepare_wrapped


def _function_schemas(processors: list[Any]) -> Iterator[Any]:
    for processor in processors:
        if (schema := getattr(processor, "_function_schema", None)) is not None:
            yield schema
        yield from _function_schemas([*getattr(processor, "_processors", {}).values()])
