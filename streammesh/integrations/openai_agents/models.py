"""Makes each model request a step."""

from __future__ import annotations

import copy
import dataclasses
import functools
from contextlib import nullcontext
from typing import Any, cast

import agents
from agents import Model, ModelResponse, RunConfig
from agents.models._retry_runtime import provider_managed_retries_disabled
from pydantic import TypeAdapter

from streammesh import current_run
from streammesh.integrations.openai_agents.agent_run import AgentRun
from streammesh.integrations.openai_agents.errors import original_errors, unsupported
from streammesh.integrations.openai_agents.steps import Proxy, step

_RESPONSE = TypeAdapter(ModelResponse)


@Model.register
class _Model(Proxy):
    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        # The SDK passes keywords.
        if notes := AgentRun.current().notes:
            kwargs["input"] = [_with_note(item, notes) for item in kwargs["input"]]
        instructions, input = kwargs.get("system_instructions"), copy.copy(kwargs.get("input", args[:2]))
        retry = getattr(kwargs.get("model_settings"), "retry", None)

        async def request() -> Any:
            # The client's own retries would multiply those of the policy.
            has_policy = retry is not None and retry.policy is not None and retry.max_retries
            with provider_managed_retries_disabled(True) if has_policy else nullcontext():
                response = await self._wrapped.get_response(*args, **kwargs)
            # Without exclude_unset, the next request would gain fields such as "status": null.
            return _RESPONSE.dump_python(response, mode="json", exclude_unset=True, by_alias=True, warnings=False)

        if (run := current_run()) is None:
            return _RESPONSE.validate_python(await step("model", request))
        agent_run = AgentRun.current()
        if agent_run.answered:
            agent_run.paths, agent_run.answered = [], False
        agent_run.key = functools.partial(agent_run.keys.of, instructions, input)
        changed = instructions if instructions != agent_run.instructions else None
        shown = functools.partial(_shown_input, str(getattr(self._wrapped, "model", "")), changed, input)
        try:
            with original_errors():
                response = await step("model", request, retry_key=agent_run.key, shown_input=shown)
        except Exception:
            agent_run.paths.append(run.last_path)
            raise
        agent_run.paths.append(run.last_path)
        agent_run.answered, agent_run.instructions = True, instructions
        return _RESPONSE.validate_python(response)


def _with_note(item: Any, notes: dict[str, str]) -> Any:
    if item.get("type") != "function_call_output" or (note := notes.get(item["call_id"])) is None:
        return item
    if isinstance(item["output"], str):
        return item | {"output": f"{item['output']}\n\n{note}"}
    return item | {"output": [*item["output"], {"type": "input_text", "text": note}]}


def _shown_input(model: str, instructions: str | None, input: Any) -> dict[str, Any]:
    """Describe what is new since the last response, so that the journal does not repeat the conversation."""
    items = agents.ItemHelpers.input_to_new_input_list(input) if isinstance(input, str) else input
    names = {item.get("call_id"): item.get("name") for item in items if item.get("type") == "function_call"}
    messages: list[dict[str, Any]] = []
    for item in reversed(items):
        if item.get("type") == "function_call_output":
            messages.append(
                {"role": "tool", "name": names.get(item.get("call_id")), "content": _text(item.get("output"))}
            )
        elif item.get("role", "assistant") != "assistant":
            messages.append({"role": item.get("role"), "content": _text(item.get("content"))})
        else:
            break
    shown = {"model": model, "instructions": instructions, "messages": messages[::-1]}
    return {name: value for name, value in shown.items() if value}


def _text(content: Any) -> Any:
    """Only name the attachments in a message."""
    if not isinstance(content, list):
        return content
    return "\n".join(part.get("text") or f"({part.get('type')})" for part in content)


@agents.ModelProvider.register
class _Provider(Proxy):
    def get_model(self, model_name: str | None) -> Any:
        return journaled_model(self._wrapped.get_model(model_name))


def journaled_model(model: Any) -> Any:
    """Wrap a model object. A model name is left to the provider."""
    return model if model is None or isinstance(model, str | _Model) else _Model(model)


def journaled_config(given: RunConfig | dict[str, Any] | None) -> RunConfig:
    """Return a copy of the configuration whose models are journaled."""
    config = given if isinstance(given, RunConfig) else RunConfig(**given or {})
    if config.sandbox is not None:
        raise unsupported("RunConfig.sandbox")
    provider = cast(agents.ModelProvider, _Provider(config.model_provider))
    return dataclasses.replace(config, model=journaled_model(config.model), model_provider=provider)
